//! Views that the agents supply: CPU and memory use, and sandbox directories. Each agent authorizes the client again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use hyper::StatusCode;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tepui_http::HttpError;
use tepui_proto::v1::ResourceStatistics;
use tepui_scheduler_core::authorization::Action;
use tepui_scheduler_core::ids::AgentId;
use tepui_scheduler_core::registry::TaskRow;
use tepui_std_ext::clock::unix_time_ms;
use tepui_views::tasks::{FilePage, FileRow, TaskUsage, TopAgent, TopPage, TopTask};
use tokio::sync::Semaphore;

use super::scope::Scope;
use super::{Fields, ViewRequest, ViewResult, agents, tasks, to_fields};
use crate::http::proxy;
use crate::view::amounts::round;
use crate::view::tasks::to_encoded;
use crate::view::viewer::task_object;

const MAX_SAMPLED_AGENTS: usize = 256;
const MAX_CONCURRENT_SAMPLES: usize = 32;
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Time for one sample of all agents.
const ROUND_TIMEOUT: Duration = Duration::from_secs(5);
/// Keeps `top` from taking more than half of the proxy's connections.
static TOP_PERMITS: Semaphore = Semaphore::const_new(4);

/// The usage of an agent's containers, by framework ID and executor ID.
type AgentSample = BTreeMap<(String, String), Usage>;

struct Usage {
    at_s: f64,
    cpu_seconds: f64,
    cpus_limit: Option<f64>,
    mem_bytes: u64,
    mem_limit_bytes: Option<u64>,
}

/// An entry of an agent's `/monitor/statistics`.
#[derive(Deserialize)]
struct ExecutorEntry {
    framework_id: String,
    executor_id: String,
    statistics: Option<ResourceStatistics>,
}

/// An entry of an agent's `/files/browse`.
#[derive(Deserialize)]
struct FileEntry {
    path: String,
    mode: String,
    size: Option<u64>,
    mtime: Option<i64>,
}

async fn find_task(request: &ViewRequest<'_>) -> Result<Arc<TaskRow>, HttpError> {
    request.scan(|scope| scope.find_task().cloned()).await
}

/// Returns the framework ID and executor ID. A command task is its own executor.
fn to_container_key(row: &TaskRow) -> (String, String) {
    let executor = to_encoded(row).executor_id().unwrap_or(row.key.task.as_str());
    (row.key.framework.to_string(), executor.to_owned())
}

/// Returns a JSON list from an agent, and whether the agent truncated it.
async fn fetch_list<T: DeserializeOwned>(
    request: &ViewRequest<'_>,
    agent: &AgentId,
    path: &str,
) -> Result<(Vec<T>, bool), HttpError> {
    let response =
        Box::pin(proxy::send_to_agent(request.app, request.caller, agent, &request.head, path)).await?;
    let (status, reason) = match response.status().as_u16() {
        200 => match serde_json::from_slice(response.body()) {
            Ok(list) => return Ok((list, response.headers().contains_key("tepui-warning"))),
            Err(error) => (StatusCode::BAD_GATEWAY, error.to_string().into()),
        },
        400 | 403 | 404 => (response.status(), String::from_utf8_lossy(response.body())),
        _ => (StatusCode::BAD_GATEWAY, String::from_utf8_lossy(response.body())),
    };
    Err(HttpError::new(status, format!("agent '{agent}': {}", reason.trim_end())))
}

async fn sample_agent(request: &ViewRequest<'_>, agent: &AgentId) -> Result<AgentSample, HttpError> {
    let (entries, _) = fetch_list(request, agent, "/monitor/statistics").await?;
    let containers = entries.into_iter().filter_map(|entry: ExecutorEntry| {
        let statistics = entry.statistics?;
        let usage = Usage {
            at_s: statistics.timestamp?,
            cpu_seconds: statistics.cpus_user_time_secs? + statistics.cpus_system_time_secs?,
            cpus_limit: statistics.cpus_limit,
            mem_bytes: statistics.mem_rss_bytes?,
            mem_limit_bytes: statistics.mem_limit_bytes,
        };
        Some(((entry.framework_id, entry.executor_id), usage))
    });
    Ok(containers.collect())
}

fn to_view(row: &TaskRow, usage: Option<&Usage>) -> TaskUsage {
    TaskUsage {
        at_ms: usage.map_or_else(unix_time_ms, |usage| (usage.at_s * 1000.0) as u64),
        cpu_seconds: usage.map(|usage| usage.cpu_seconds),
        cpus_limit: usage.and_then(|usage| usage.cpus_limit),
        mem_bytes: usage.map(|usage| usage.mem_bytes),
        mem_limit_bytes: usage.and_then(|usage| usage.mem_limit_bytes),
        shared: row.executor.is_some(),
    }
}

pub(super) async fn sample_task(request: &ViewRequest<'_>) -> ViewResult<TaskUsage> {
    let row = find_task(request).await?;
    if row.state().is_terminal() {
        return Ok(to_view(&row, None));
    }
    Ok(to_view(&row, sample_agent(request, &row.agent).await?.get(&to_container_key(&row))))
}

/// Samples agents concurrently, and adds an error for each that fails.
async fn sample_agents(
    request: &ViewRequest<'_>,
    agents: Vec<AgentId>,
    errors: &mut Vec<String>,
) -> BTreeMap<AgentId, AgentSample> {
    let deadline = tokio::time::Instant::now() + ROUND_TIMEOUT;
    let results = futures::stream::iter(agents)
        .map(|id| async move { (tokio::time::timeout_at(deadline, sample_agent(request, &id)).await, id) });
    let mut results = results.buffer_unordered(MAX_CONCURRENT_SAMPLES);

    let mut samples = BTreeMap::new();
    while let Some((result, id)) = results.next().await {
        match result {
            Ok(Ok(sample)) => drop(samples.insert(id, sample)),
            Ok(Err(error)) => errors.push(error.reason().to_owned()),
            Err(_) => errors.push(format!("agent '{id}' did not respond within {ROUND_TIMEOUT:?}")),
        }
    }
    samples
}

/// Returns the active tasks that the query selects, and the agents to sample for them.
fn select_targets(scope: &Scope) -> Result<(Vec<Arc<TaskRow>>, Vec<AgentId>), HttpError> {
    let rows = tasks::select(scope)?.into_iter().map(|(row, _)| row);
    let rows: Vec<_> = rows.filter(|row| !row.state().is_terminal()).cloned().collect();
    let busy: BTreeSet<_> = rows.iter().map(|row| &row.agent).collect();
    let only = scope.find_filtered_agent()?;
    let includes_idle = ["q", "role", "framework_id"].iter().all(|name| scope.query.get(name).is_none());

    let reachable = scope.registry.agents.iter().filter(|(_, agent)| agent.unreachable_ms.is_none());
    let ids = reachable.map(|(id, _)| id.clone()).filter(|id| only.as_ref().is_none_or(|only| only == id));
    let (mut agents, idle): (Vec<_>, Vec<_>) = ids.partition(|id| busy.contains(id));
    if includes_idle {
        agents.extend(idle);
    }
    Ok((rows, agents))
}

/// Serves `top`: tasks and agents with their CPU use between two samples, the busiest tasks first.
pub(super) async fn rank(request: &ViewRequest<'_>) -> ViewResult<Fields> {
    let _permit =
        TOP_PERMITS.try_acquire().map_err(|_| HttpError::unavailable("too many clients sample usage"))?;
    let (rows, mut agent_ids) = request.scan(select_targets).await?;
    let agents_omitted = agent_ids.len().saturating_sub(MAX_SAMPLED_AGENTS);
    agent_ids.truncate(MAX_SAMPLED_AGENTS);

    let mut errors = Vec::new();
    let before = sample_agents(request, agent_ids.clone(), &mut errors).await;
    tokio::time::sleep(SAMPLE_INTERVAL).await;
    let after = sample_agents(request, before.keys().cloned().collect(), &mut errors).await;

    let render = move |scope: &Scope| {
        let compute_cpus = |agent: &AgentId, key: &(String, String)| {
            let old = before.get(agent)?.get(key)?;
            let new = after.get(agent)?.get(key)?;
            (new.at_s > old.at_s)
                .then(|| round((new.cpu_seconds - old.cpu_seconds).max(0.0) / (new.at_s - old.at_s)))
        };

        let sampled = BTreeSet::from_iter(&agent_ids);
        let items = rows.iter().filter(|row| sampled.contains(&row.agent)).map(|row| {
            let key = to_container_key(row);
            let usage = to_view(row, after.get(&row.agent).and_then(|sample| sample.get(&key)));
            TopTask { row: tasks::to_row(scope, row), usage, cpus_used: compute_cpus(&row.agent, &key) }
        });
        let mut items: Vec<_> = items.collect();
        items.sort_by_cached_key(|item| (item.cpus_used.unwrap_or(-1.0) * -1000.0) as i64);

        let agents = agent_ids.iter().filter_map(|id| {
            let sample = after.get(id);
            let cpus =
                sample.map(|all| all.keys().filter_map(|key| compute_cpus(id, key)).fold(0.0, |a, b| a + b));
            let mem_bytes =
                sample.map(|all| all.values().map(|usage| usage.mem_bytes).fold(0, u64::saturating_add));
            let row = agents::to_row(scope, scope.registry.agents.get(id)?);
            Some(TopAgent { row, cpus_used: cpus.map(round), mem_bytes })
        });

        let page = scope.query.sort_and_page(&items)?;
        to_fields(TopPage { page, agents: agents.collect(), agents_omitted, errors })
    };
    request.scan(render).await
}

pub(super) async fn list_files(request: &ViewRequest<'_>) -> ViewResult<FilePage> {
    let row = find_task(request).await?;
    let registry = &request.app.applied_state.latest().registry;
    request.caller.authorize(request.app, Action::AccessSandboxes, &task_object(registry, &row))?;

    let path = request.query.get("path").unwrap_or_default();
    if path.starts_with('/') || path.split('/').any(|part| part == "..") {
        return Err(HttpError::bad_request("'path' must be relative to the sandbox, without '..'"));
    }

    let (framework, executor) = to_container_key(&row);
    let to_url = |subdir: &str| {
        let path = format!("/frameworks/{framework}/executors/{executor}/runs/latest/{subdir}{path}");
        path.bytes().fold("/files/browse?path=".to_owned(), |url, byte| url + &format!("%{byte:02x}"))
    };
    // Only the default executor gives each task a subdirectory, and a completed task lacks the executor's type.
    let mut listing = Err(HttpError::not_found(""));
    if to_encoded(&row).executor_id().is_some() {
        listing = fetch_list(request, &row.agent, &to_url(&format!("tasks/{}/", row.key.task))).await;
    }
    if listing.as_ref().is_err_and(|error| error.status() == StatusCode::NOT_FOUND) {
        listing = fetch_list(request, &row.agent, &to_url("")).await;
    }
    let (entries, is_truncated) = listing?;

    let files = entries.iter().map(|entry: &FileEntry| FileRow {
        name: entry.path.rsplit('/').next().unwrap_or(&entry.path).to_owned(),
        is_directory: entry.mode.starts_with('d'),
        size: entry.size,
        modified_ms: entry.mtime.map(|seconds| seconds.saturating_mul(1000)),
    });
    Ok(FilePage { page: request.query.list(files.collect())?, truncated: is_truncated })
}
