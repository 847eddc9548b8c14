//! What the records of a service mean for its rollouts and its dependents.

use std::collections::BTreeSet;

use tepui_jobs_status::JobState;

use super::observe::find_strict_budget;
use crate::storage::job::StoredJob;
use crate::storage::records::{RecordId, TaskRecord};

impl StoredJob {
    pub(crate) fn desired_indexes(&self) -> BTreeSet<u32> {
        if self.record.stopped {
            BTreeSet::new()
        } else if self.spec().per_agent {
            self.pins.keys().copied().collect()
        } else {
            (0..self.record.count).collect()
        }
    }

    pub(super) fn last_failure(&self) -> &str {
        let failure =
            self.record.terminated.iter().rfind(|task| task.state == "failed" || task.state == "succeeded");
        failure.map_or("a task failed", |task| &task.message)
    }

    /// Returns whether a task has the current version, and no restart is to replace it.
    pub(crate) fn is_current(&self, task: &TaskRecord) -> bool {
        task.version == self.record.version && self.restart_through.is_none_or(|launch| task.launch > launch)
    }

    /// Returns whether the rollout has failed without a rollback.
    pub(super) fn is_halted(&self) -> bool {
        self.record.failed_version == Some(self.record.version)
    }

    pub(crate) fn set_restart(&mut self, through_launch: Option<u64>) {
        if std::mem::replace(&mut self.restart_through, through_launch) != through_launch {
            self.unsaved.insert(RecordId::Restart);
        }
    }

    /// Returns whether unavailable indexes take turns. They do not in a return to the stable version, or if no version
    /// has been healthy.
    pub(super) fn takes_turns(&self) -> bool {
        let Some(stable) = self.record.stable_version else { return false };
        let is_returning =
            stable == self.record.version && self.tasks.values().any(|task| task.record.version != stable);
        find_strict_budget(self.spec()).is_some() && !is_returning
    }

    /// Returns how long a successor keeps its turn in a repair. The rest of the deadline is to start it.
    pub(super) fn trial_time_ms(&self) -> u64 {
        self.spec().update.healthy_deadline_ms / 2
    }

    pub(crate) fn has_run(&self) -> bool {
        !self.pins.is_empty() || !self.tasks.is_empty() || self.record.stable_version.is_some()
    }

    /// Returns the job's result for a dependent that began at this time. A service succeeds when all its instances are
    /// healthy.
    pub(crate) fn result_for_dependent(&self, started_at_ms: u64) -> JobState {
        if !self.is_service() || self.record.stopped {
            return self.result_for(started_at_ms);
        }

        let ready = self.tasks.values().filter(|task| task.confirmed && task.is_serving());
        let ready: BTreeSet<u32> = ready.map(|task| task.record.index).collect();
        let desired = self.desired_indexes();
        if !desired.is_empty() && desired.is_subset(&ready) { JobState::Succeeded } else { JobState::Pending }
    }

    /// Returns what a dependent waits for while the result is pending.
    pub(crate) fn describe_wait(&self) -> String {
        let goal = if self.is_service() { "be ready" } else { "succeed" };
        format!("waiting for job '{}' to {goal}", self.name)
    }
}
