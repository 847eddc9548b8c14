//! `--wait`: polls a job until a change has a result, with a progress bar on standard error.

use std::collections::BTreeSet;
use std::io::{self, IsTerminal, Write};
use std::time::{Duration, Instant};

use tepui_jobs_core::{Counts, JobState, JobStatus};
use tepui_proto::text::escape_control;
use tepui_workloads::jobs::{JobHandle, WaitGoal, is_failure};

use crate::output::print_status;

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(20);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum time between progress lines if standard error is not a terminal.
const LOG_INTERVAL: Duration = Duration::from_secs(2);
const MAX_REPORTED_FAILURES: usize = 5;
const BAR_COLUMNS: usize = 20;
const CLEAR_LINE: &str = "\r\x1b[K";

pub(super) struct WaitOutcome {
    pub(super) succeeded: bool,
    pub(super) message: String,
    /// Absent for a deleted job.
    pub(super) status: Option<Box<JobStatus>>,
}

pub(super) async fn wait(job: &JobHandle, goal: WaitGoal) -> anyhow::Result<WaitOutcome> {
    let started = Instant::now();
    let mut progress = ProgressLine { logged: String::new(), logged_at: started };
    let mut reported = BTreeSet::new();
    let mut earlier = None;
    let mut previous: Option<(Instant, Counts)> = None;

    let mut latest = job.find_status(None).await?;
    loop {
        let result = goal.decide(latest.as_deref());
        let Some(status) = latest else {
            let (succeeded, message) = result.unwrap_or_default();
            return Ok(WaitOutcome { succeeded, message, status: None });
        };

        let goal = goal.resolve(&status);

        // Failures at the first poll may precede this command, so they are shown only if it fails.
        let earlier: &BTreeSet<String> = earlier.get_or_insert_with(|| {
            status.tasks.iter().filter(|task| is_failure(task)).map(|task| task.task_id.clone()).collect()
        });
        for (position, task) in status.tasks.iter().enumerate() {
            let is_relevant = match goal {
                WaitGoal::Run(run) => task.task_id.starts_with(&format!("{}.{run}.", job.name)),
                WaitGoal::Version(version) | WaitGoal::Restart(version) => task.version == version,
                WaitGoal::Time(_) | WaitGoal::Stopped { .. } => false,
            };
            let is_replaced = || {
                status.tasks[position + 1..]
                    .iter()
                    .any(|later| (later.index, later.version) == (task.index, task.version))
            };
            let is_current = !earlier.contains(&task.task_id) || matches!(result, Some((false, _)));
            let has_failed = is_relevant && is_current && is_failure(task) && !is_replaced();
            if has_failed && reported.len() < MAX_REPORTED_FAILURES && reported.insert(task.task_id.clone()) {
                draw("");
                print_status(&format!("{} {}: {}", task.task_id, task.state, task.message));
            }
        }

        if let Some((succeeded, message)) = result {
            return Ok(WaitOutcome { succeeded, message, status: Some(status) });
        }
        progress.show(format_progress(&status, goal));

        let counts = status.summary.counts;
        let before = previous.replace((Instant::now(), counts));
        let backlog = before.map(|(at, before)| estimate_backlog(at.elapsed(), before, counts));
        // Each poll of a run in progress costs its driver a write.
        let interval = (started.elapsed() / 50).max(backlog.unwrap_or_default() / 4);
        tokio::time::sleep(interval.clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)).await;
        latest = job.poll_again(&status).await?;
    }
}

/// Returns how long the waiting tasks take at the rate between two polls, or zero if no task has ended between them.
fn estimate_backlog(interval: Duration, before: Counts, after: Counts) -> Duration {
    let ended = (after.succeeded + after.failed).saturating_sub(before.succeeded + before.failed);
    interval.saturating_mul(after.waiting).checked_div(ended).unwrap_or_default()
}

fn format_progress(status: &JobStatus, goal: WaitGoal) -> String {
    let Counts { desired, active, healthy, updated, succeeded, failed, .. } = status.summary.counts;
    let (done, details) = match goal {
        WaitGoal::Run(_) => (succeeded + failed, format!("done, {active} running, {failed} failed")),
        WaitGoal::Version(_) | WaitGoal::Restart(_) if status.summary.state == JobState::Updating => {
            (updated, format!("updated, {healthy} healthy in all"))
        }
        WaitGoal::Version(_) | WaitGoal::Restart(_) => (updated, "healthy".to_owned()),
        WaitGoal::Time(_) => return "waiting for an earlier run".to_owned(),
        WaitGoal::Stopped { .. } => return format!("{active} still running"),
    };

    let bar = "#".repeat(BAR_COLUMNS * done.min(desired) as usize / desired.max(1) as usize);
    let reason =
        status.summary.waiting_reason.as_ref().map(|reason| format!("; {reason}")).unwrap_or_default();
    format!("[{bar:-<BAR_COLUMNS$}] {done}/{desired} {details}{reason}")
}

/// A line that is redrawn on a terminal and erased on drop. Elsewhere, its changes are logged at a limited rate.
struct ProgressLine {
    logged: String,
    logged_at: Instant,
}

impl ProgressLine {
    fn show(&mut self, line: String) {
        draw(&line);
        if !io::stderr().is_terminal() && line != self.logged && self.logged_at.elapsed() >= LOG_INTERVAL {
            print_status(&line);
            self.logged = line;
            self.logged_at = Instant::now();
        }
    }
}

impl Drop for ProgressLine {
    fn drop(&mut self) {
        draw("");
    }
}

/// Replaces the current line, if standard error is a terminal. A line that wrapped could not be replaced again.
fn draw(line: &str) {
    let Ok(size) = rustix::termios::tcgetwinsize(io::stderr()) else { return };
    let line: String =
        escape_control(line).chars().take(size.ws_col.checked_sub(1).unwrap_or(79).into()).collect();
    // A failure to write to standard error cannot be reported.
    let _ = io::stderr().write_all(format!("{CLEAR_LINE}{line}").as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_backlog_follows_from_the_tasks_that_ended_between_two_polls() {
        let counts = |succeeded, failed, waiting| Counts { succeeded, failed, waiting, ..Counts::default() };
        let estimate_ms =
            |after| estimate_backlog(Duration::from_millis(100), counts(4, 0, 99), after).as_millis();

        assert_eq!(estimate_ms(counts(10, 2, 80)), 1_000);
        assert_eq!(estimate_ms(counts(10, 2, 0)), 0);
        assert_eq!(estimate_ms(counts(4, 0, 99)), 0);
        // Another run has begun.
        assert_eq!(estimate_ms(counts(0, 0, 99)), 0);
    }
}
