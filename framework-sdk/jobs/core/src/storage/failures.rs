//! Open failures: the failed runs that no success has made up for.
//!
//! Only those that have left the history are stored. The history is replayed on top of them, so a rerun or a driver of
//! an earlier release may change it freely.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use tepui_jobs_status::{Counts, JobState};

use super::job::StoredJob;
use super::records::{RunRecord, push_bounded};

/// Enough for every run of one trigger.
const MAX_OPEN_FAILURES: usize = 100;

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) struct OpenFailure {
    pub(crate) run: u64,
    pub(crate) scheduled_at_ms: Option<u64>,
    pub(crate) finished_at_ms: u64,
    pub(crate) counts: Counts,
    pub(crate) is_due_to_dependency: bool,
}

impl StoredJob {
    /// Returns the open failures in the order of their runs, one for each time.
    pub(crate) fn list_open_failures(&self) -> VecDeque<OpenFailure> {
        let mut failures = self.times.failures.clone();
        for run in &self.record.runs {
            self.apply_result(&mut failures, run);
        }
        failures
    }

    pub(super) fn apply_result(&self, failures: &mut VecDeque<OpenFailure>, run: &RunRecord) {
        let Some(finished_at_ms) = run.status.finished_at_ms else { return };
        match run.status.state {
            JobState::Succeeded => failures.retain(|failure| !self.ends_failure(run, failure)),
            JobState::Failed => {
                let failure = OpenFailure {
                    run: run.status.run,
                    scheduled_at_ms: run.status.scheduled_at_ms,
                    finished_at_ms,
                    counts: run.status.counts,
                    is_due_to_dependency: !run.released,
                };
                failures.retain(|other| other.scheduled_at_ms != failure.scheduled_at_ms);
                push_bounded(failures, failure, MAX_OPEN_FAILURES);
            }
            // A run that was canceled proves nothing either way.
            _ => {}
        }
    }

    fn ends_failure(&self, success: &RunRecord, failure: &OpenFailure) -> bool {
        let Some(failed_ms) = failure.scheduled_at_ms else { return true };
        if !self.times.is_triggered(success) || success.time_ms() == failed_ms {
            return true;
        }

        // Each trigger for "now" has another time, in whole seconds, and yet repeats the one before it.
        success.time_ms() / 1000 >= failure.finished_at_ms / 1000
            && self.find_due_time(failed_ms) != Some(failed_ms)
    }
}
