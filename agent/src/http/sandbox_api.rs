//! The sandbox read endpoint: returns raw bytes of a task's file, with the file's size and whether the task has
//! terminated, so that a client can follow the file.
//!
//! ```text
//! GET /tepui/v1/sandbox?framework_id=…&task_id=…[&executor_id=…][&path=stdout][&offset=0][&length=65536]
//! ```
//! For a task that the agent has forgotten, it uses the latest sandbox of the given executor.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use axum::http::HeaderValue;
use axum::response::Response;
use tepui_agent_core::{Agent, ExecutorKey, TaskKey};
use tepui_proto::v1;

use super::error::Refusal;
use super::files::blocking;
use super::query::Query;
use super::within::{self, Place};
use super::{Inner, answer, places};
use crate::GroupTask;

const LENGTH_DEFAULT: u64 = 64 << 10;
const LENGTH_MAX: u64 = 1 << 20;
const FILE_SIZE: &str = "tepui-file-size";
/// Offset of the returned data. It can exceed the requested one if old output was trimmed.
const FILE_OFFSET: &str = "tepui-file-offset";
const TASK_ENDED: &str = "tepui-task-ended";

/// The agent's information about the task.
struct Known {
    agent_id: String,
    /// The executor whose sandbox holds the task. For a command task this is the task ID.
    executor_id: String,
    container_id: Option<String>,
    /// The task's subdirectory in that sandbox. Only a task of a task group has one.
    part: PathBuf,
    ended: bool,
}

pub(super) async fn read(app: &Arc<Inner>, query: &Query) -> Result<Response, Refusal> {
    let key = TaskKey::new(query.required("framework_id")?, query.required("task_id")?);
    let path = PathBuf::from(query.get("path").filter(|path| !path.is_empty()).unwrap_or("stdout"));
    if path.is_absolute() {
        return Err(Refusal::bad_request("'path' must be relative to the sandbox"));
    }
    let executor_id = query.get("executor_id").filter(|id| !id.is_empty()).unwrap_or(&key.task_id).to_owned();
    let ids = [&key.framework_id, &key.task_id, &executor_id];
    if ids.iter().any(|id| id.contains(['/', '\0']) || [".", ".."].contains(&id.as_str())) {
        return Err(Refusal::bad_request("an ID must be a single path component"));
    }
    let offset: u64 = query.number("offset")?.unwrap_or(0);
    let length: u64 = query.number("length")?.unwrap_or(LENGTH_DEFAULT).min(LENGTH_MAX);
    let wanted = key.clone();
    let known = app.handle.look(move |agent| know(agent, &wanted)).await.ok_or_else(Refusal::unavailable)?;
    let is_forgotten = known.container_id.is_none();
    let executor_id = if is_forgotten { executor_id } else { known.executor_id };
    let runs = app.facts.layout.runs(&known.agent_id, &key.framework_id, &executor_id);
    let sandbox = runs.join(known.container_id.as_deref().unwrap_or("latest"));
    let volumes = places::shown_in(app, sandbox.clone()).await?;
    let (offset, part) = blocking(move || {
        let of_group = sandbox.join(GroupTask::SANDBOXES).join(&key.task_id);
        let own = if is_forgotten && of_group.is_dir() { of_group } else { sandbox.join(known.part) };
        let place = Place { wanted: own.join(path), root: sandbox, volumes };
        let offset = within::next_data(&place, offset)?;
        Ok((offset, within::read(&place, offset, length)?))
    })
    .await?;
    let mut response = answer("application/octet-stream", part.data);
    let headers = response.headers_mut();
    headers.insert(FILE_SIZE, HeaderValue::from(part.size));
    headers.insert(FILE_OFFSET, HeaderValue::from(offset));
    headers.insert(TASK_ENDED, HeaderValue::from_static(if known.ended { "true" } else { "false" }));
    Ok(response)
}

/// Returns a task's subdirectory in its executor's sandbox. It is empty except for the default executor.
pub(super) fn part(key: &TaskKey, info: &v1::TaskInfo) -> PathBuf {
    let is_default = |executor: &v1::ExecutorInfo| executor.r#type() == v1::executor_info::Type::Default;
    if info.executor.as_ref().is_some_and(is_default) {
        Path::new(GroupTask::SANDBOXES).join(&key.task_id)
    } else {
        PathBuf::new()
    }
}

fn know(agent: &Agent, key: &TaskKey) -> Known {
    let agent_id = agent.agent_id().to_owned();
    let executor_id = |executor: Option<&ExecutorKey>| {
        executor.map_or_else(|| key.task_id.clone(), |executor| executor.executor_id.clone())
    };
    if let Some(task) = agent.tasks().find(|task| task.key == key) {
        return Known {
            agent_id,
            executor_id: executor_id(task.executor),
            container_id: Some(task.container_id.to_owned()),
            part: part(key, task.info),
            ended: task.state.is_terminal(),
        };
    }
    // Use the latest task with this ID.
    let done = agent.completed_tasks().filter(|task| task.key == *key).last();
    Known {
        agent_id,
        executor_id: executor_id(done.and_then(|task| task.executor.as_ref())),
        container_id: done.map(|task| task.container_id.clone()),
        part: done.map(|task| part(key, &task.info)).unwrap_or_default(),
        ended: true,
    }
}
