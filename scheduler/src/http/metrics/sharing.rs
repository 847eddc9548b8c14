//! Prometheus metrics of sharing: the leader's queue, and the usage of roles, which every master has.

use tepui_http::prometheus::{MetricType, write_header, write_sample};
use tepui_scheduler_core::authorization::Action;
use tepui_scheduler_core::master::{DemandState, QueueView};
use tepui_scheduler_core::registry::UsageRecord;

use crate::monitor::{DEMAND_STATES, get_state_name};
use crate::view::read_view::ReadView;

const BYTES_PER_MIB: f64 = 1024.0 * 1024.0;

/// Renders the totals of the queue, and the usage of the roles that the client may see.
pub(crate) fn render(view: &ReadView, now_ms: u64) -> String {
    let mut text = String::new();
    write_queue(&mut text, view.local.as_ref().map(|local| &*local.queue), now_ms);

    let visible =
        view.registry.list_usage().filter(|record| view.shows(Action::ViewRoles, Some(&record.role)));
    write_usage(&mut text, &visible.collect::<Vec<_>>());
    text
}

/// A standby has no queue, and writes only the headers.
fn write_queue(text: &mut String, queue: Option<&QueueView>, now_ms: u64) {
    let name = "tepui_master_queue_demands";
    write_header(text, name, MetricType::Gauge, Some("demands in the queue by state; only on the leader."));
    if let Some(queue) = queue {
        for state in DEMAND_STATES {
            let demands = queue.entries.iter().filter(|entry| get_state_name(&entry.state) == state);
            write_sample(text, name, &[("state", state.to_owned())], demands.count() as f64);
        }
    }

    let mut write = |name: &str, help: &str, get_value: &dyn Fn(&QueueView) -> f64| {
        let name = format!("tepui_master_{name}");
        let help = format!("{help}; only on the leader.");
        match name.strip_suffix("_total") {
            Some(family) => write_header(text, family, MetricType::Counter, Some(&help)),
            None => write_header(text, &name, MetricType::Gauge, Some(&help)),
        }
        if let Some(queue) = queue {
            write_sample(text, &name, &[], get_value(queue));
        }
    };

    write("queue_tasks", "tasks that the demands stand for", &|queue| {
        queue.entries.iter().map(|entry| u64::from(entry.count)).sum::<u64>() as f64
    });
    write("queue_longest_wait_seconds", "longest time that a demand has gone without a launch", &|queue| {
        let waits_ms = queue.entries.iter().map(|entry| now_ms.saturating_sub(entry.since_wall_ms));
        waits_ms.max().unwrap_or_default() as f64 / 1000.0
    });
    write("queue_claimed_agents", "agents of all claims and preemptions in progress", &|queue| {
        queue.entries.iter().map(|entry| count_claimed_agents(&entry.state)).sum::<usize>() as f64
    });
    write("preemptions_total", "tasks evicted in this leadership", &|queue| queue.preemptions as f64);
}

fn count_claimed_agents(state: &DemandState) -> usize {
    match state {
        DemandState::Claiming { agents, .. } | DemandState::Preempting { agents, .. } => agents.len(),
        DemandState::Waiting(_) | DemandState::Offered => 0,
    }
}

fn write_usage(text: &mut String, records: &[UsageRecord]) {
    let mut write = |family: &str, help: &str, get_value: fn(&UsageRecord) -> f64| {
        write_header(text, family, MetricType::Counter, Some(help));
        let name = format!("{family}_total");
        for record in records {
            write_sample(text, &name, &[("role", record.role.clone())], get_value(record));
        }
    };

    write("tepui_role_cpu_seconds", "CPUs held, times seconds.", |record| record.cpu_seconds);
    write("tepui_role_memory_byte_seconds", "bytes of memory held, times seconds.", |record| {
        record.mem_mib_seconds * BYTES_PER_MIB
    });
    write("tepui_role_gpu_seconds", "GPUs held, times seconds.", |record| record.gpu_seconds);
}
