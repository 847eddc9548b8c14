//! The tasks of a job whose output can be read. The masters remember many terminated tasks of all jobs together, and
//! the driver a few of each job.

use std::collections::BTreeMap;

use anyhow::Context;
use tepui_jobs_core::{JobState, JobStatus, WaitingCause};
use tepui_sdk::operator::Client;

use super::log_merger::ListedTask;
use crate::sandbox::SandboxId;

/// The parts of a task ID, `NAME.RUN.INDEX.LAUNCH`. A service has its version in place of the run.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TaskKey {
    pub(crate) index: u32,
    pub(crate) launch: u64,
    pub(crate) run: u64,
}

/// Selects the tasks of a job, or of one of its indexes.
pub(crate) struct TaskSelector<'a> {
    pub(crate) name: &'a str,
    pub(crate) framework_id: &'a str,
    pub(crate) index: Option<u32>,
}

impl TaskKey {
    /// Returns `None` for a task of another job.
    pub(crate) fn parse(job: &str, task_id: &str) -> Option<Self> {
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
    pub(crate) fn list_in_status(&self, status: &JobStatus) -> BTreeMap<TaskKey, ListedTask> {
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
    pub(crate) async fn list_all(
        &self,
        client: &Client,
        status: Option<&JobStatus>,
    ) -> anyhow::Result<BTreeMap<TaskKey, ListedTask>> {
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
pub(crate) fn has_ended(status: &JobStatus) -> bool {
    let job = &status.summary;
    let is_final = matches!(job.state, JobState::Succeeded | JobState::Failed | JobState::Stopped);
    (is_final && job.counts.active == 0) || job.waiting_cause == Some(WaitingCause::DriverEnded)
}
