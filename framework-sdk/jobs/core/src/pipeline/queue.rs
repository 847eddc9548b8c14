//! The queue of a job's followed and triggered runs. They start one at a time, with the version that is current then.

use crate::batch::{BatchRuns, MAX_ACTIVE_RUNS, MAX_RUNS, RESTORE_REASON};
use crate::context::{Context, Deadlines};
use crate::job::WaitingReason;
use crate::placement::STORE_FULL;
use crate::schedule::OverlapPolicy;
use crate::storage::job::StoredJob;
use crate::storage::records::{RunRecord, push_bounded};
use crate::storage::store::LAUNCH_LIMIT_PERCENT;
use crate::storage::times::{QueuedRun, RunOrigin};
use crate::tasks::RETRY_INTERVAL_MS;

/// A trigger may fill the queue this far. The rest is kept for followed runs.
pub(super) const MAX_TRIGGERED_RUNS: usize = 100;
const MAX_QUEUED_RUNS: usize = 128;

/// Returns the runs that wait for `after`.
pub(super) fn waiting_runs(job: &StoredJob) -> impl Iterator<Item = &RunRecord> {
    job.active_runs().filter(|run| !run.released && !run.canceled && !run.aborted)
}

/// Returns whether the job will run its current version for this time anyway, and has not begun to.
pub(super) fn is_upcoming(job: &StoredJob, time_ms: u64) -> bool {
    waiting_runs(job)
        .any(|run| run.status.scheduled_at_ms == Some(time_ms) && run.version == job.record.version)
        || job.times.queue.iter().any(|run| run.scheduled_at_ms == time_ms)
}

pub(super) fn push(job: &mut StoredJob, now_ms: u64, scheduled_at_ms: u64, origin: RunOrigin) {
    if is_upcoming(job, scheduled_at_ms) {
        return;
    }

    if job.times.queue.len() < MAX_QUEUED_RUNS {
        job.edit_times().queue.push_back(QueuedRun { scheduled_at_ms, queued_at_ms: now_ms, origin });
    } else {
        let time = job.format_time(scheduled_at_ms);
        let message = format!("skipped the run of {time}: {MAX_QUEUED_RUNS} runs are queued");
        job.note_skip(now_ms, &[scheduled_at_ms], message);
    }
}

/// Returns whether the queue goes before the schedule. They take turns, so that neither starves the other.
pub(crate) fn has_turn(job: &StoredJob) -> bool {
    job.record.runs.last().is_none_or(|run| !job.times.is_triggered(run))
}

/// Starts the next run if the job is free for it. Returns why it cannot, if the store is full.
pub(crate) fn start_next(
    job: &mut StoredJob,
    runs: &mut BatchRuns,
    context: &Context,
    deadlines: &mut Deadlines,
) -> Option<WaitingReason> {
    let next = *job.times.queue.front()?;
    if !is_free_for(job, next.scheduled_at_ms) {
        return None;
    }
    if context.store.used_percent() >= LAUNCH_LIMIT_PERCENT {
        deadlines.add(context.now_ms + RETRY_INTERVAL_MS);
        return Some(WaitingReason::other(STORE_FULL));
    }

    job.edit_times().queue.pop_front();
    runs.start(job, context.now_ms, Some(next.scheduled_at_ms));
    if next.origin == RunOrigin::Triggered {
        let run = job.last_run_number();
        push_bounded(&mut job.edit_times().triggered_runs, run, MAX_RUNS);
    }
    None
}

fn is_free_for(job: &StoredJob, time_ms: u64) -> bool {
    let overlap = job.spec().schedule.as_ref().map(|schedule| schedule.overlap);
    let limit = if overlap == Some(OverlapPolicy::Allow) { MAX_ACTIVE_RUNS } else { 1 };
    job.active_runs().count() < limit
        && job.active_runs().all(|run| !job.times.is_triggered(run) && run.time_ms() != time_ms)
}

/// Drops what a stopped job no longer needs.
pub(crate) fn stop(job: &mut StoredJob) {
    job.cancel_queue();
    job.clear_skip();
    if job.times.followed.is_some() {
        job.edit_times().followed = None;
    }
}

/// Drops a stored queue that the cluster of a backup may have run, or whose job an earlier release has stopped.
pub(crate) fn recover(job: &mut StoredJob, context: &Context) {
    if job.record.stopped {
        return stop(job);
    }

    if job.times.queue.front().is_some_and(|run| run.queued_at_ms < context.restored_at_ms) {
        let first_ms = job.times.queue[0].scheduled_at_ms;
        job.cancel_queue();
        job.note_skip(context.now_ms, &[first_ms], format!("skipped the queued runs: {RESTORE_REASON}"));
    }
}
