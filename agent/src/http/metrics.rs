//! Metrics endpoints: `/metrics` in the Prometheus text format, and `/metrics/snapshot` and GET_METRICS with Mesos'
//! names. Values are computed on request wherever possible.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::Arc;

use axum::response::Response;
use serde_json::{Map, Value, json};
use tepui_agent_core::Agent;
use tepui_proto::v1;

use super::error::HttpError;
use super::query::Query;
use super::snapshot::{self, AgentSnapshot, ExecutorPhase, scalar_sum};
use super::{AppState, json, ok_response};
use crate::runtime::Counter;

const PROMETHEUS_CONTENT_TYPE: &str = "text/plain; version=0.0.4";

struct CoreMetrics {
    registered: bool,
    epoch: u64,
    accepted_launch_seq: u64,
    tasks: BTreeMap<&'static str, u64>,
}

fn read_core_metrics(agent: &Agent) -> CoreMetrics {
    let mut tasks = BTreeMap::new();
    // Emit every state, so that each series starts at zero.
    for number in 0..=i32::from(u8::MAX) {
        let Ok(state) = v1::TaskState::try_from(number) else { break };
        tasks.insert(state.as_str_name(), 0);
    }
    for task in agent.tasks() {
        *tasks.entry(task.state.as_str_name()).or_default() += 1;
    }
    CoreMetrics {
        registered: agent.is_registered(),
        epoch: agent.epoch(),
        accepted_launch_seq: agent.accepted_launch_seq(),
        tasks,
    }
}

pub(super) async fn prometheus(app: &Arc<AppState>) -> Result<Response, HttpError> {
    let metrics = app.handle.query(read_core_metrics).await.ok_or_else(HttpError::unavailable)?;
    let mut text = String::new();
    let mut line = |name: &str, kind: &str, help: &str, values: &[(String, f64)]| {
        // Writing to a string cannot fail.
        let _ = writeln!(text, "# HELP tepui_agent_{name} {help}\n# TYPE tepui_agent_{name} {kind}");
        for (labels, value) in values {
            let _ = writeln!(text, "tepui_agent_{name}{labels} {value}");
        }
    };
    let single = |value: f64| vec![(String::new(), value)];
    line(
        "registered",
        "gauge",
        "1 while this agent is registered with a master",
        &single(f64::from(metrics.registered)),
    );
    line(
        "uptime_seconds",
        "gauge",
        "seconds since the agent started",
        &single(app.stats.uptime().as_secs_f64()),
    );
    line("epoch", "gauge", "highest epoch seen", &single(u64_to_f64(metrics.epoch)));
    line(
        "accepted_launch_seq",
        "counter",
        "highest launch sequence number accepted",
        &single(u64_to_f64(metrics.accepted_launch_seq)),
    );
    let tasks: Vec<(String, f64)> = metrics
        .tasks
        .iter()
        .map(|(state, count)| (format!("{{state=\"{state}\"}}"), u64_to_f64(*count)))
        .collect();
    line(
        "tasks",
        "gauge",
        "tasks by their latest state, including those awaiting an acknowledgement",
        &tasks,
    );
    Ok(ok_response(PROMETHEUS_CONTENT_TYPE, text))
}

pub(super) async fn snapshot(app: &Arc<AppState>, query: &Query) -> Result<Response, HttpError> {
    // Nothing here waits, so the timeout is validated but has no effect.
    if let Some(text) = query.get("timeout") {
        tepui_proto::duration::parse(text)
            .map_err(|error| HttpError::bad_request(format!("'timeout' is not a duration: {error}")))?;
    }
    let object: Map<String, Value> =
        mesos_metrics(app).await?.into_iter().map(|(name, number)| (name, json!(number))).collect();
    Ok(json(&object.into(), query))
}

/// Returns all metrics under their Mesos names.
pub(super) async fn mesos_metrics(app: &Arc<AppState>) -> Result<BTreeMap<String, f64>, HttpError> {
    let agent = snapshot::take(app).await?;
    let mut metrics = BTreeMap::new();
    let mut put = |name: &str, number: f64| metrics.insert(format!("slave/{name}"), number);
    put("registered", f64::from(agent.registered));
    put("uptime_secs", app.stats.uptime().as_secs_f64());
    put("recovery_time_secs", app.stats.recovery_time().as_secs_f64());
    // An agent that fails to recover exits.
    put("recovery_errors", 0.0);
    put("frameworks_active", usize_to_f64(agent.frameworks.len()));
    put("executor_directory_max_allowed_age_secs", app.settings.gc_delay.as_secs_f64());
    add_task_metrics(&agent, &mut put);
    for (name, count) in COUNTERS {
        put(name, u64_to_f64(app.stats.count(count)));
    }
    add_resource_metrics(&agent, &mut put);
    metrics.insert("gc/path_removals_succeeded".to_owned(), count_of(app, Counter::SandboxesRemoved));
    metrics.insert("gc/path_removals_failed".to_owned(), count_of(app, Counter::SandboxRemovalsFailed));
    add_host_metrics(&mut metrics);
    Ok(metrics)
}

fn count_of(app: &AppState, count: Counter) -> f64 {
    u64_to_f64(app.stats.count(count))
}

const COUNTERS: [(&str, Counter); 13] = [
    ("tasks_finished", Counter::TasksFinished),
    ("tasks_failed", Counter::TasksFailed),
    ("tasks_killed", Counter::TasksKilled),
    ("tasks_error", Counter::TasksError),
    ("tasks_lost", Counter::TasksLost),
    ("tasks_dropped", Counter::TasksDropped),
    ("tasks_gone", Counter::TasksGone),
    ("valid_status_updates", Counter::StatusUpdates),
    ("invalid_framework_messages", Counter::DroppedMessages),
    ("container_launch_errors", Counter::LaunchErrors),
    ("executors_terminated", Counter::ExecutorsTerminated),
    ("invalid_status_updates", Counter::InvalidUpdates),
    ("valid_framework_messages", Counter::Messages),
];

fn add_task_metrics(agent: &AgentSnapshot, put: &mut impl FnMut(&str, f64) -> Option<f64>) {
    let in_state = |expected: v1::TaskState| {
        let all = agent.executors().flat_map(|(_, executor)| &executor.tasks);
        usize_to_f64(all.filter(|item| item.task.state() == expected).count())
    };
    for (name, state) in [
        ("tasks_staging", v1::TaskState::TaskStaging),
        ("tasks_starting", v1::TaskState::TaskStarting),
        ("tasks_running", v1::TaskState::TaskRunning),
        ("tasks_killing", v1::TaskState::TaskKilling),
    ] {
        put(name, in_state(state));
    }
    let in_phase = |expected: ExecutorPhase| {
        usize_to_f64(agent.executors().filter(|(_, executor)| executor.phase == expected).count())
    };
    put("executors_registering", in_phase(ExecutorPhase::Registering));
    put("executors_running", in_phase(ExecutorPhase::Running));
    put("executors_terminating", in_phase(ExecutorPhase::Terminating));
    put("executors_preempted", 0.0);
}

fn add_resource_metrics(agent: &AgentSnapshot, put: &mut impl FnMut(&str, f64) -> Option<f64>) {
    let allocated: Vec<v1::Resource> =
        agent.executors().filter(|(_, item)| item.is_live()).flat_map(|(_, item)| item.resources()).collect();
    for name in ["cpus", "mem", "disk", "gpus"] {
        for revocable in [false, true] {
            let sum = |list: &[v1::Resource]| {
                let list: Vec<v1::Resource> =
                    list.iter().filter(|item| item.revocable.is_some() == revocable).cloned().collect();
                scalar_sum(&list, name)
            };
            let (total, used) = (sum(&agent.resources), sum(&allocated));
            let name = if revocable { format!("{name}_revocable") } else { name.to_owned() };
            put(&format!("{name}_total"), total);
            put(&format!("{name}_used"), used);
            put(&format!("{name}_percent"), if total > 0.0 { used / total } else { 0.0 });
        }
    }
}

/// Adds the host's metrics, omitting those that are unavailable.
pub(super) fn add_host_metrics(metrics: &mut BTreeMap<String, f64>) {
    let mut put = |name: &str, number: Option<f64>| {
        if let Some(number) = number {
            metrics.insert(format!("system/{name}"), number);
        }
    };
    put("cpus_total", std::thread::available_parallelism().ok().map(|cpus| usize_to_f64(cpus.get())));
    let load = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let mut load = load.split_whitespace().map(|text| text.parse::<f64>().ok());
    for name in ["load_1min", "load_5min", "load_15min"] {
        put(name, load.next().flatten());
    }
    let memory = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let bytes = |name: &str| {
        let rest = memory.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
        Some(rest.split_whitespace().next()?.parse::<f64>().ok()? * 1024.0)
    };
    put("mem_total_bytes", bytes("MemTotal"));
    put("mem_free_bytes", bytes("MemFree"));
}

#[expect(clippy::cast_precision_loss, reason = "for display, and far below 2^53 in practice")]
fn u64_to_f64(count: u64) -> f64 {
    count as f64
}

fn usize_to_f64(count: usize) -> f64 {
    u64_to_f64(u64::try_from(count).unwrap_or(u64::MAX))
}
