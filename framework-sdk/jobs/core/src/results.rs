//! Results of a batch job's recent runs, which the state of a scheduled job does not show.

use tepui_jobs_status::{FailedRun, JobState, RunResults};

use crate::job::Job;
use crate::schedule::OverlapPolicy;
use crate::storage::records::{RunProgress, RunRecord};

/// A run is overdue once it has taken this many times as long as any recent success.
const OVERDUE_FACTOR: u64 = 2;
const MIN_OVERDUE_MS: u64 = 60_000;

impl Job {
    pub(crate) fn summarize_results(&self, now_ms: u64) -> Option<RunResults> {
        if self.is_service() || self.record.stopped {
            return None;
        }

        // A run that was canceled proves nothing either way.
        let last = self.finished_runs().rfind(|run| run.status.state != JobState::Stopped);
        let failed = last.filter(|run| run.status.state == JobState::Failed).map(|run| FailedRun {
            run: run.status.run,
            finished_at_ms: run.status.finished_at_ms.unwrap_or_default(),
            counts: run.status.counts,
            is_due_to_dependency: !run.released,
        });

        Some(RunResults {
            failed,
            succeeded_at_ms: self.successes().last().and_then(|run| run.finished_at_ms),
            overdue_run: self.find_overdue_run(now_ms),
        })
    }

    fn find_overdue_run(&self, now_ms: u64) -> Option<u64> {
        let schedule = self.spec().schedule.as_ref()?;
        if !matches!(schedule.overlap, OverlapPolicy::Skip | OverlapPolicy::Queue) {
            return None;
        }

        let measure =
            |run: &RunProgress| run.finished_at_ms.unwrap_or(now_ms).saturating_sub(run.started_at_ms);
        let longest_ms = self.successes().map(measure).max().unwrap_or(0);

        let run = &self.active_runs().next()?.status;
        let is_slow = measure(run) > longest_ms.saturating_mul(OVERDUE_FACTOR).max(MIN_OVERDUE_MS);
        (is_slow && schedule.next_after(run.started_at_ms)? <= now_ms).then_some(run.run)
    }

    fn finished_runs(&self) -> impl DoubleEndedIterator<Item = &RunRecord> {
        self.record.runs.iter().filter(|run| !run.is_active())
    }

    fn successes(&self) -> impl Iterator<Item = &RunProgress> {
        self.finished_runs().map(|run| &run.status).filter(|run| run.state == JobState::Succeeded)
    }
}
