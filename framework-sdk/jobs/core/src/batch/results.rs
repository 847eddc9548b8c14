//! Results of a batch job's recent runs, which the state of a scheduled job does not show.

use tepui_jobs_status::{FailedRun, JobState, RunResults};

use crate::schedule::OverlapPolicy;
use crate::storage::job::StoredJob;
use crate::storage::records::{RunProgress, RunRecord};

/// A run is overdue once it has taken this many times as long as any recent success.
const OVERDUE_FACTOR: u64 = 2;
const MIN_OVERDUE_MS: u64 = 60_000;

pub(crate) fn summarize_results(job: &StoredJob, now_ms: u64) -> Option<RunResults> {
    if job.is_service() || job.record.stopped {
        return None;
    }

    // A run that was canceled proves nothing either way.
    let last = finished_runs(job).rfind(|run| run.status.state != JobState::Stopped);
    let failed = last.filter(|run| run.status.state == JobState::Failed).map(|run| FailedRun {
        run: run.status.run,
        finished_at_ms: run.status.finished_at_ms.unwrap_or_default(),
        counts: run.status.counts,
        is_due_to_dependency: !run.released,
    });

    Some(RunResults {
        failed,
        succeeded_at_ms: successes(job).last().and_then(|run| run.finished_at_ms),
        overdue_run: find_overdue_run(job, now_ms),
    })
}

fn find_overdue_run(job: &StoredJob, now_ms: u64) -> Option<u64> {
    let schedule = job.spec().schedule.as_ref()?;
    if !matches!(schedule.overlap, OverlapPolicy::Skip | OverlapPolicy::Queue) {
        return None;
    }

    let measure = |run: &RunProgress| run.finished_at_ms.unwrap_or(now_ms).saturating_sub(run.started_at_ms);
    let longest_ms = successes(job).map(measure).max().unwrap_or(0);

    let run = &job.active_runs().next()?.status;
    let is_slow = measure(run) > longest_ms.saturating_mul(OVERDUE_FACTOR).max(MIN_OVERDUE_MS);
    (is_slow && schedule.next_after(run.started_at_ms)? <= now_ms).then_some(run.run)
}

fn finished_runs(job: &StoredJob) -> impl DoubleEndedIterator<Item = &RunRecord> {
    job.record.runs.iter().filter(|run| !run.is_active())
}

fn successes(job: &StoredJob) -> impl Iterator<Item = &RunProgress> {
    finished_runs(job).map(|run| &run.status).filter(|run| run.state == JobState::Succeeded)
}
