//! Exit codes and signals of attempts and runs.
//!
//! They have a record of their own, so that earlier releases still read a job's state. A success needs no entry.

use serde::{Deserialize, Serialize};
use tepui_jobs_status::JobState;
use tepui_proto::outcome::TaskOutcome;
use tepui_proto::v1::TaskStatus;

use crate::batch::BatchRuns;
use crate::indexes::FAILED;
use crate::storage::job::StoredJob;
use crate::storage::records::{RecordId, RunRecord, StopCause, StoredTask, TaskRecord};
use crate::tasks::parse_task_id;

/// How a command ended. Both are absent if it never started, or if that is not known.
#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Exit {
    pub(crate) code: Option<u32>,
    pub(crate) signal: Option<u32>,
}

impl Exit {
    const SUCCESS: Self = Self { code: Some(0), signal: None };

    pub(crate) fn from_status(status: &TaskStatus) -> Self {
        let outcome = TaskOutcome::of_status(status);
        Self { code: outcome.exit_code, signal: outcome.signal }
    }

    /// A command that is killed may still exit with 0, which must not make its run look successful.
    fn is_error(self) -> bool {
        self != Self::default() && self != Self::SUCCESS
    }
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct ExitRecord {
    /// By launch number, for the tasks in the job's history.
    tasks: Vec<(u64, Exit)>,
    runs: Vec<(RunKey, Exit)>,
}

/// A run's number and start. A rerun changes the start, and so does a job that an earlier release has created again.
type RunKey = (u64, u64);

impl ExitRecord {
    pub(crate) fn is_empty(&self) -> bool {
        self.tasks.is_empty() && self.runs.is_empty()
    }

    pub(crate) fn find_for_task(&self, task: &StoredTask) -> Exit {
        if task.state == "succeeded" {
            return Exit::SUCCESS;
        }

        let wanted = find_launch(task);
        let entry = self.tasks.iter().find(|(launch, _)| Some(*launch) == wanted);
        entry.map(|(_, exit)| *exit).unwrap_or_default()
    }

    pub(crate) fn find_for_run(&self, run: &RunRecord) -> Exit {
        if run.is_active() {
            return Exit::default();
        }
        if run.status.state == JobState::Succeeded {
            return Exit::SUCCESS;
        }

        let entry = self.runs.iter().find(|(key, _)| *key == to_key(run));
        entry.map(|(_, exit)| *exit).unwrap_or_default()
    }

    /// Records the exit of an attempt that has not succeeded, once the history and the index table have its end.
    pub(crate) fn record_exit(
        &mut self,
        job: &mut StoredJob,
        runs: &BatchRuns,
        task: &TaskRecord,
        exit: Exit,
    ) {
        if exit == Exit::default() {
            return;
        }

        let history = &job.record.terminated;
        self.tasks.retain(|(launch, _)| history.iter().any(|task| find_launch(task) == Some(*launch)));
        self.tasks.push((task.launch, exit));
        job.unsaved.insert(RecordId::Exits);

        let is_canceled = job.active_runs().any(|run| run.status.run == task.run && run.canceled);
        let is_last_attempt = is_canceled || has_index_failed(runs, task.run, task.index);
        // The rest of a gang is killed because of the task that has failed.
        if is_last_attempt && task.stop != Some(StopCause::Gang) {
            self.record_run_exit(job, task.run, exit);
        }
    }

    /// Gives a run that was reopened for some indexes the exit of a failed one that does not run again.
    pub(crate) fn record_remaining_exit(&mut self, job: &mut StoredJob, runs: &BatchRuns, run: u64) {
        let prefix = format!("{}.{run}.", job.name);
        let remaining = job.record.terminated.iter().rfind(|task| {
            task.state == "failed"
                && task.task_id.starts_with(&prefix)
                && has_index_failed(runs, run, task.index)
        });
        if let Some(task) = remaining {
            let exit = self.find_for_task(task);
            self.record_run_exit(job, run, exit);
        }
    }

    /// Keeps the first error of a run.
    fn record_run_exit(&mut self, job: &mut StoredJob, number: u64, exit: Exit) {
        let runs = &job.record.runs;
        let Some(key) = runs.iter().map(to_key).find(|(run, _)| *run == number) else { return };
        if !exit.is_error() || self.runs.iter().any(|(known, _)| *known == key) {
            return;
        }

        self.runs.retain(|(known, _)| runs.iter().any(|run| to_key(run) == *known));
        self.runs.push((key, exit));
        job.unsaved.insert(RecordId::Exits);
    }
}

fn find_launch(task: &StoredTask) -> Option<u64> {
    parse_task_id(&task.task_id).map(|(.., launch)| launch)
}

fn to_key(run: &RunRecord) -> RunKey {
    (run.status.run, run.status.started_at_ms)
}

fn has_index_failed(runs: &BatchRuns, run: u64, index: u32) -> bool {
    runs.table(run).is_some_and(|table| table.get(index) == FAILED)
}
