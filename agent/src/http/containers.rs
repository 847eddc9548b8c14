//! Container listings and statistics (GET_CONTAINERS, `/containers`, `/monitor/statistics`), and waiting for or
//! signalling the container of a task or executor. Also maps container IDs to the tasks of task groups.

use std::collections::BTreeMap;
use std::iter;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use axum::http::StatusCode;
use axum::response::Response;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tepui_agent_core::{Agent, TaskView};
use tepui_proto::v1;
use v1::agent::response::{GetContainers, WaitContainer, get_containers};

use super::error::Refusal;
use super::files::blocking;
use super::known::{self, Executor, Framework, Known};
use super::query::Query;
use super::{Inner, empty, json};
use crate::containerizer::{Lineage, NestedContainers, Sample, Traffic, signal_container};
use crate::supervise::records::{self, Earlier, ExitRecord};

const MEGABYTE: f64 = 1024.0 * 1024.0;

/// Returns all containers that have a process, including nested ones if `show_nested` is set.
pub(super) async fn get(app: &Arc<Inner>, show_nested: bool) -> Result<GetContainers, Refusal> {
    let known = known::look(app).await?;
    let sample = sample(app, &known).await?;
    let live = known.executors().filter(|(_, executor)| executor.is_live());
    let mut containers: Vec<_> = live.map(|(framework, one)| container(framework, one, &sample)).collect();
    if show_nested {
        let (nested, outermost) = (app.nested()?.clone(), containers.clone());
        let inner = blocking(move || Ok(outermost.iter().flat_map(|outer| inside(&nested, outer)).collect()));
        let mut inner: Vec<_> = inner.await?;
        containers.append(&mut inner);
    }
    Ok(GetContainers { containers })
}

/// Returns the running containers nested in an executor's container. Blocking.
fn inside(nested: &NestedContainers, outer: &get_containers::Container) -> Vec<get_containers::Container> {
    let running = nested.running(outer.container_id.as_ref().map_or("", v1::ContainerId::value));
    let shown = running.into_iter().map(|(id, supervisor)| get_containers::Container {
        framework_id: outer.framework_id.clone(),
        executor_id: outer.executor_id.clone(),
        executor_name: outer.executor_name.clone(),
        container_id: Some(id.to_id()),
        container_status: Some(v1::ContainerStatus {
            container_id: Some(id.to_id()),
            executor_pid: u32::try_from(supervisor).ok(),
            ..Default::default()
        }),
        resource_statistics: None,
    });
    shown.collect()
}

/// A sample of all processes, with what is needed to attribute them to containers.
struct Looked {
    sample: Arc<Sample>,
    /// By container ID: the PID of its shim, then those of its nested containers, which count against its limits.
    supervisors: BTreeMap<String, Vec<i32>>,
    /// For containers whose shim ran other commands before.
    earlier: BTreeMap<String, Earlier>,
    /// For containers that have their own network namespace.
    traffic: BTreeMap<String, Traffic>,
}

async fn sample(app: &Arc<Inner>, known: &Known) -> Result<Looked, Refusal> {
    let live = known.executors().filter(|(_, executor)| executor.is_live());
    let live = live.filter_map(|(_, one)| Some((one.container_id.clone(), one.pid?.cast_signed())));
    let live: Vec<(String, i32)> = live.collect();
    let (app, nested) = (app.clone(), app.nested()?.clone());
    let look = move || {
        let with_inner = |(container_id, own): (String, i32)| {
            let inner = nested.running(&container_id).into_iter().map(|(_, supervisor)| supervisor);
            let all: Vec<i32> = iter::once(own).chain(inner).collect();
            (container_id, all)
        };
        let supervisors: BTreeMap<String, Vec<i32>> = live.into_iter().map(with_inner).collect();
        let earlier = |id: &String| {
            Some((id.clone(), records::read_started(&app.facts.layout.container(id)).ok()??.earlier?))
        };
        let earlier: BTreeMap<String, Earlier> = supervisors.keys().filter_map(earlier).collect();
        let after_ms = earlier.values().map(|earlier| earlier.until_ms).max().unwrap_or(0);
        let sample = app.sampler.sample(supervisors.values().flatten().copied().collect(), after_ms);
        let traffic =
            supervisors.iter().filter_map(|(id, all)| Some((id.clone(), sample.traffic(all)?))).collect();
        Ok(Looked { sample, supervisors, earlier, traffic })
    };
    blocking(look).await
}

fn container(framework: &Framework, executor: &Executor, looked: &Looked) -> get_containers::Container {
    let container_id = Some(v1::ContainerId { value: Some(executor.container_id.clone()), parent: None });
    get_containers::Container {
        framework_id: Some(v1::FrameworkId { value: Some(framework.id.clone()) }),
        executor_id: executor.info.executor_id.clone(),
        executor_name: executor.info.name.clone(),
        container_id: container_id.clone(),
        container_status: Some(v1::ContainerStatus {
            network_infos: executor.network_infos.clone(),
            executor_pid: executor.pid,
            container_id,
            ..Default::default()
        }),
        resource_statistics: statistics(executor, looked),
    }
}

/// Returns a container's resource usage and limits, or `None` if it has no process.
fn statistics(executor: &Executor, looked: &Looked) -> Option<v1::ResourceStatistics> {
    let usage = looked.sample.of_all(looked.supervisors.get(&executor.container_id)?)?;
    let usage = looked.earlier.get(&executor.container_id).map_or(usage, |earlier| usage.without(earlier));
    let traffic = looked.traffic.get(&executor.container_id);
    let mem_mb = executor.limit("mem");
    Some(v1::ResourceStatistics {
        timestamp: Some(looked.sample.taken.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64()),
        cpus_limit: Some(executor.limit("cpus")).filter(|cpus| cpus.is_finite()),
        cpus_user_time_secs: Some(usage.user.as_secs_f64()),
        cpus_system_time_secs: Some(usage.system.as_secs_f64()),
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "saturates, as meant")]
        mem_limit_bytes: mem_mb.is_finite().then_some((mem_mb * MEGABYTE) as u64),
        mem_rss_bytes: Some(usage.rss_bytes),
        processes: Some(usage.processes),
        threads: Some(usage.threads),
        net_rx_bytes: traffic.map(|all| all.received.bytes),
        net_rx_packets: traffic.map(|all| all.received.packets),
        net_rx_errors: traffic.map(|all| all.received.errors),
        net_rx_dropped: traffic.map(|all| all.received.dropped),
        net_tx_bytes: traffic.map(|all| all.sent.bytes),
        net_tx_packets: traffic.map(|all| all.sent.packets),
        net_tx_errors: traffic.map(|all| all.sent.errors),
        net_tx_dropped: traffic.map(|all| all.sent.dropped),
        ..Default::default()
    })
}

/// Handles `/monitor/statistics`.
pub(super) async fn monitor(app: &Arc<Inner>, query: &Query) -> Result<Response, Refusal> {
    let all: Vec<Value> = plain(app).await?.into_iter().map(|(shown, _)| shown).collect();
    Ok(json(&all.into(), query))
}

/// Handles `/containers`: the same statistics plus each container's ID and status.
pub(super) async fn list(app: &Arc<Inner>, query: &Query) -> Result<Response, Refusal> {
    let full = |(mut shown, container): (Value, get_containers::Container)| {
        shown["container_id"] = json!(container.container_id.and_then(|id| id.value));
        shown["status"] = json!(container.container_status);
        shown
    };
    let all: Vec<Value> = plain(app).await?.into_iter().map(full).collect();
    Ok(json(&all.into(), query))
}

async fn plain(app: &Arc<Inner>) -> Result<Vec<(Value, get_containers::Container)>, Refusal> {
    let known = known::look(app).await?;
    let sample = sample(app, &known).await?;
    let live = known.executors().filter(|(_, executor)| executor.is_live());
    let shown = live.map(|(framework, executor)| {
        let container = container(framework, executor, &sample);
        let mut shown = json!({
            "framework_id": framework.id,
            "executor_id": executor.id(),
            "executor_name": executor.info.name(),
            "source": executor.info.source(),
        });
        if let Some(statistics) = &container.resource_statistics {
            shown["statistics"] = json!(statistics);
        }
        (shown, container)
    });
    Ok(shown.collect())
}

/// The core's state of one container.
enum Found {
    Running {
        supervisor: Option<u32>,
    },
    Ended {
        /// Raw wait status, if the core has it. Otherwise only the exit record may.
        status: Option<i32>,
        /// Terminal status of a command task. Empty for an executor, whose exit is not a task status.
        latest: Box<v1::TaskStatus>,
    },
}

/// Returns the task of a task group whose latest status update names this container.
pub(super) fn grouped<'a>(agent: &'a Agent, id: &Lineage) -> Option<TaskView<'a>> {
    let wanted = id.to_id();
    let names = |status: &v1::TaskStatus| {
        status.container_status.as_ref().and_then(|status| status.container_id.as_ref()) == Some(&wanted)
    };
    let mut inside = agent.tasks().filter(|task| id.is_nested() && task.container_id == id.outermost());
    inside.find(|task| task.latest.is_some_and(names))
}

fn find(agent: &Agent, id: &Lineage) -> Option<Found> {
    if id.is_nested() {
        let task = grouped(agent, id)?;
        return Some(match task.state.is_terminal() {
            true => Found::Ended { status: None, latest: Box::new(task.latest.cloned().unwrap_or_default()) },
            // The agent only knows the executor's process.
            false => Found::Running { supervisor: None },
        });
    }
    let container_id = id.outermost();
    if let Some(executor) = agent.executors().find(|one| one.container_id == container_id) {
        return Some(Found::Running { supervisor: executor.pid.filter(|pid| *pid > 1) });
    }
    if let Some(ended) = agent.completed_executors().find(|one| one.container_id == container_id) {
        return Some(Found::Ended { status: ended.status, latest: Box::default() });
    }
    let ended = |status: Option<i32>, latest: Option<&v1::TaskStatus>| Found::Ended {
        status,
        latest: Box::new(latest.cloned().unwrap_or_default()),
    };
    if let Some(task) = agent.tasks().find(|task| task.container_id == container_id) {
        return Some(match task.state.is_terminal() {
            true => ended(task.wait_status, task.latest),
            false => Found::Running { supervisor: task.pid.filter(|pid| *pid > 1) },
        });
    }
    let done = agent.completed_tasks().find(|task| task.container_id == container_id)?;
    Some(ended(done.wait_status, done.latest.as_ref()))
}

async fn look_for(app: &Arc<Inner>, id: &Lineage) -> Result<Found, Refusal> {
    let wanted = id.clone();
    let found = app.handle.look(move |agent| find(agent, &wanted)).await.ok_or_else(Refusal::unavailable)?;
    found.ok_or_else(|| Refusal::not_found(format!("container '{id}' cannot be found")))
}

/// Returns whether the container of a task or an executor is running.
///
/// # Errors
/// 404 if it is unknown.
pub(super) async fn is_running(app: &Arc<Inner>, id: &Lineage) -> Result<bool, Refusal> {
    Ok(matches!(look_for(app, id).await?, Found::Running { .. }))
}

/// Waits without a timeout for a container to terminate.
pub(super) async fn wait(app: &Arc<Inner>, id: &Lineage) -> Result<WaitContainer, Refusal> {
    // Subscribe before the first lookup, so that no change is missed.
    let mut changes = app.observed.changes();
    let (status, latest) = loop {
        match look_for(app, id).await? {
            Found::Ended { status, latest } => break (status, latest),
            Found::Running { .. } => {}
        }
        tokio::select! {
            changed = changes.changed() => changed.map_err(|_| Refusal::unavailable())?,
            () = app.stop.cancelled() => return Err(Refusal::unavailable()),
        }
    };
    let folder = id.folder(&app.facts.layout);
    // Only the exit record has the status of a container that terminated before this agent started. The record is
    // removed once the terminal update is acknowledged.
    let recorded = blocking(move || {
        Ok(match records::read_exit(&folder) {
            Ok(Some(ExitRecord::Ended { status, .. })) => Some(status),
            Ok(_) | Err(_) => None,
        })
    });
    Ok(WaitContainer {
        exit_status: status.or(recorded.await?),
        state: latest.state,
        reason: latest.reason,
        limitation: latest.limitation,
        message: latest.message,
    })
}

/// Sends a signal to all processes of a container. Its task reacts as to any other signal.
pub(super) async fn kill(app: &Arc<Inner>, id: &Lineage, signal: Signal) -> Result<Response, Refusal> {
    if let Found::Running { supervisor: Some(_) } = look_for(app, id).await? {
        let folder = id.folder(&app.facts.layout);
        let reached = blocking(move || Ok(signal_container(&folder, signal))).await?;
        tracing::info!(container_id = %id, %signal, processes = reached, "an operator sent a signal");
    }
    Ok(empty(StatusCode::OK))
}
