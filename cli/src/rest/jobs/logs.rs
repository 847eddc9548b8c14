//! The route for a job's output: selects one task.

use std::collections::BTreeMap;

use tepui_jobs_core::JobStatus;

use super::{INDEX, RUN, lookup};
use crate::commands::work::job::ListedTask;
use crate::commands::work::job::tasks::{TaskKey, TaskSelector, has_ended};
use crate::refusal::Refusal;
use crate::rest::call::{Call, Reply};
use crate::rest::error::{ApiError, ErrorCode};
use crate::rest::logs::{self, TASK};

const DEFAULT_FILE: &str = "stdout";

pub(super) async fn read(call: Call) -> Result<Reply, ApiError> {
    call.ensure_exclusive(&[TASK.name, INDEX.name])?;
    call.ensure_exclusive(&[TASK.name, RUN.name])?;
    let name = call.name();
    let task_id = call.text(TASK.name);
    let unknown_task = || {
        Refusal::not_found(format!("job {name} has no task {:?} on record", task_id.unwrap_or_default()))
            .with_key(TASK.name)
    };

    let index = match task_id {
        Some(id) => TaskKey::parse(name, id).ok_or_else(unknown_task)?.index,
        None => call.integer(INDEX.name).and_then(|index| u32::try_from(index).ok()).unwrap_or(0),
    };
    let (job, status) = lookup::get(&call, Some(index)).await?;
    if status.summary.kind == "service" && call.text(RUN.name).is_some() {
        let message = format!("job {name} is a service, which has no runs; select a `task`");
        return Err(Refusal::conflict(message).with_key(RUN.name).into());
    }

    let latest_run = status.runs.last().map(|run| run.run);
    let run = call.integer(RUN.name).or(latest_run);
    let select = |tasks: BTreeMap<TaskKey, ListedTask>| {
        let selected = tasks.into_iter().filter(|(key, task)| match task_id {
            Some(id) => task.sandbox.task_id == id,
            None => run.is_none_or(|run| key.run == run),
        });
        selected.max_by_key(|(key, task)| (task.is_active, key.launch)).map(|(_, task)| task)
    };

    let framework_id =
        Box::pin(job.driver.framework_id()).await.map_err(anyhow::Error::from)?.unwrap_or_default();
    let selector = TaskSelector { name, framework_id: &framework_id, index: Some(index) };
    let mut task = select(selector.list_in_status(&status));

    // Clients poll for the first task of a job, which must not read all tasks each time.
    let counts = status.summary.counts;
    let may_be_older = task_id.is_some() || run != latest_run || counts.succeeded + counts.failed > 0;
    if task.is_none() && (may_be_older || has_ended(&status)) {
        task = select(selector.list_all(&call.args.client()?, None).await?);
    }

    match task {
        Some(task) => logs::read(&call, DEFAULT_FILE, Some((&task.sandbox, !task.is_active)), false).await,
        None if task_id.is_some() => Err(unknown_task().into()),
        None => logs::read(&call, DEFAULT_FILE, None, will_launch(&status, run, index)?).await,
    }
}

/// Returns whether an index without a task on record may yet get one.
///
/// # Errors
/// If there is no such run or index, or if it may have had a task that is forgotten.
fn will_launch(status: &JobStatus, run: Option<u64>, index: u32) -> Result<bool, ApiError> {
    let name = &status.summary.name;
    let run = match run {
        Some(number) => Some(status.runs.iter().find(|run| run.run == number).ok_or_else(|| {
            Refusal::not_found(format!("job {name} has no run {number} on record")).with_key(RUN.name)
        })?),
        None => None,
    };

    let counts = run.map_or(status.summary.counts, |run| run.counts);
    if index > 0 && index >= counts.desired {
        return Err(Refusal::not_found(format!("job {name} has no index {index}"))
            .with_key(INDEX.name)
            .into());
    }

    let is_finished = run.is_some_and(|run| run.finished_at_ms.is_some());
    if is_finished && counts.succeeded + counts.failed > 0 {
        return Err(ApiError::new(
            ErrorCode::Gone,
            format!("job {name} has no task of index {index} on record"),
        ));
    }
    Ok(!is_finished && !has_ended(status))
}
