//! The tasks of a job whose output can be read. The masters remember many terminated tasks of all jobs together, and
//! the driver a few of each job.

use std::collections::BTreeMap;

use tepui_jobs_core::{JobState, JobStatus, WaitingCause};
use tepui_sdk::operator::Client;

use super::scope::JobHandle;
use crate::error::{Context, ErrorKind, Result, WorkloadError};
use crate::sandbox::{ListedTask, SandboxId};

/// The parts of a task ID, `NAME.RUN.INDEX.LAUNCH`. A service has its version in place of the run.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct TaskKey {
    pub index: u32,
    pub launch: u64,
    pub run: u64,
}

/// Selects the tasks of a job, or of one of its indexes.
pub struct TaskSelector<'a> {
    pub name: &'a str,
    pub framework_id: &'a str,
    pub index: Option<u32>,
}

/// Selects one task of an index: that with the ID, or else the latest attempt in the run, by default the latest one.
pub struct TaskQuery<'a> {
    pub index: u32,
    pub run: Option<u64>,
    pub task_id: Option<&'a str>,
}

pub enum FoundTask {
    Launched(ListedTask),
    Absent { will_launch: bool },
}

impl TaskKey {
    /// Returns `None` for a task of another job.
    pub fn parse(job: &str, task_id: &str) -> Option<Self> {
        let mut parts = task_id.strip_prefix(job)?.strip_prefix('.')?.split('.');
        Some(Self {
            run: parts.next()?.parse().ok()?,
            index: parts.next()?.parse().ok()?,
            launch: parts.next()?.parse().ok()?,
        })
    }
}

impl TaskSelector<'_> {
    /// Returns those that the driver lists.
    pub(super) fn list_in_status(&self, status: &JobStatus) -> BTreeMap<TaskKey, ListedTask> {
        let tasks = status.tasks.iter().map(|task| ListedTask {
            sandbox: SandboxId {
                agent_id: task.agent_id.clone(),
                framework_id: self.framework_id.to_owned(),
                task_id: task.task_id.clone(),
                executor_id: String::new(),
            },
            is_active: !matches!(task.state.as_str(), "succeeded" | "failed" | "lost" | "stopped"),
        });
        tasks.filter_map(|task| self.select(task)).collect()
    }

    /// Returns those that the driver or the masters list. This reads all tasks of the cluster.
    pub async fn list_all(
        &self,
        client: &Client,
        status: Option<&JobStatus>,
    ) -> Result<BTreeMap<TaskKey, ListedTask>> {
        let all = Box::pin(client.get_tasks()).await.context("get the tasks")?;
        let listed = all.completed_tasks.iter().chain(&all.tasks);
        let listed = listed
            .map(|task| ListedTask { sandbox: SandboxId::of(task), is_active: !task.state().is_terminal() });

        let mut tasks: BTreeMap<_, _> = listed.filter_map(|task| self.select(task)).collect();
        if let Some(status) = status {
            tasks.append(&mut self.list_in_status(status));
        }
        Ok(tasks)
    }

    fn select(&self, task: ListedTask) -> Option<(TaskKey, ListedTask)> {
        let key = TaskKey::parse(self.name, &task.sandbox.task_id)?;
        let is_selected = task.sandbox.framework_id == self.framework_id
            && self.index.is_none_or(|index| index == key.index);
        is_selected.then_some((key, task))
    }
}

/// Returns whether the job has no active task, and launches none without a further command.
pub fn has_ended(status: &JobStatus) -> bool {
    let job = &status.summary;
    let is_final = matches!(job.state, JobState::Succeeded | JobState::Failed | JobState::Stopped);
    (is_final && job.counts.active == 0) || job.waiting_cause == Some(WaitingCause::DriverEnded)
}

/// `status` is that of the query's index.
pub async fn find_task(
    client: &Client,
    job: &JobHandle,
    status: &JobStatus,
    TaskQuery { index, run, task_id }: TaskQuery<'_>,
) -> Result<FoundTask> {
    let name = &job.name;
    if status.summary.kind == "service" && run.is_some() {
        let message = format!("job {name} is a service, which has no runs; select a `task`");
        return Err(WorkloadError::conflict(message).with_key("run"));
    }

    let latest_run = status.runs.last().map(|run| run.run);
    let run = run.or(latest_run);
    let select = |tasks: BTreeMap<TaskKey, ListedTask>| {
        let selected = tasks.into_iter().filter(|(key, task)| match task_id {
            Some(id) => task.sandbox.task_id == id,
            None => run.is_none_or(|run| key.run == run),
        });
        selected.max_by_key(|(key, task)| (task.is_active, key.launch)).map(|(_, task)| task)
    };

    let framework_id = Box::pin(job.driver.framework_id()).await?.unwrap_or_default();
    let selector = TaskSelector { name, framework_id: &framework_id, index: Some(index) };
    let mut task = select(selector.list_in_status(status));

    // Clients poll for the first task of a job, which must not read all tasks each time.
    let counts = status.summary.counts;
    let may_be_older = task_id.is_some() || run != latest_run || counts.succeeded + counts.failed > 0;
    if task.is_none() && (may_be_older || has_ended(status)) {
        task = select(selector.list_all(client, None).await?);
    }

    match (task, task_id) {
        (Some(task), _) => Ok(FoundTask::Launched(task)),
        (None, Some(id)) => Err(describe_missing_task(name, id)),
        (None, None) => Ok(FoundTask::Absent { will_launch: will_launch(status, run, index)? }),
    }
}

pub fn describe_missing_task(job: &str, task_id: &str) -> WorkloadError {
    WorkloadError::not_found(format!("job {job} has no task {task_id:?} on record")).with_key("task")
}

/// Returns whether an index without a task on record may yet get one.
///
/// # Errors
/// If there is no such run or index, or if it may have had a task that is forgotten.
fn will_launch(status: &JobStatus, run: Option<u64>, index: u32) -> Result<bool> {
    let name = &status.summary.name;
    let run = match run {
        Some(number) => Some(status.runs.iter().find(|run| run.run == number).ok_or_else(|| {
            WorkloadError::not_found(format!("job {name} has no run {number} on record")).with_key("run")
        })?),
        None => None,
    };

    let counts = run.map_or(status.summary.counts, |run| run.counts);
    if index > 0 && index >= counts.desired {
        return Err(WorkloadError::not_found(format!("job {name} has no index {index}")).with_key("index"));
    }

    let is_finished = run.is_some_and(|run| run.finished_at_ms.is_some());
    if is_finished && counts.succeeded + counts.failed > 0 {
        return Err(WorkloadError::new(
            ErrorKind::Gone,
            format!("job {name} has no task of index {index} on record"),
        ));
    }
    Ok(!is_finished && !has_ended(status))
}
