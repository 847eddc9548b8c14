//! `--wait`: polls a job until a change has a result, with a progress bar on standard error.

use std::collections::BTreeSet;
use std::io::{self, IsTerminal, Write};
use std::time::{Duration, Instant};

use tepui_jobs_core::{BlockedAction, Counts, JobState, JobStatus, TaskSummary, WaitingCause};
use tepui_proto::legacy_text;
use tepui_proto::text::escape_control;

use super::target::JobHandle;
use crate::output::print_status;

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(20);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum time between progress lines if standard error is not a terminal.
const LOG_INTERVAL: Duration = Duration::from_secs(2);
/// How long a command without `--wait` gives the driver to find out whether a successor can be placed.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_REPORTED_FAILURES: usize = 5;
const BAR_COLUMNS: usize = 20;
const CLEAR_LINE: &str = "\r\x1b[K";

#[derive(Clone, Copy)]
pub(crate) enum WaitGoal {
    /// A batch run has finished.
    Run(u64),
    /// All instances of a service are healthy in this version.
    Version(u64),
    /// The same, after a restart.
    Restart(u64),
    Stopped {
        purge: bool,
    },
}

pub(super) struct WaitOutcome {
    pub(super) succeeded: bool,
    pub(super) message: String,
    /// Absent for a deleted job.
    pub(super) status: Option<Box<JobStatus>>,
}

impl WaitGoal {
    /// Returns whether the goal was reached and a message, once that is decided. A deleted job has no status.
    pub(crate) fn decide(self, status: Option<&JobStatus>) -> Option<(bool, String)> {
        let Some(status) = status else {
            return Some((matches!(self, Self::Stopped { .. }), "deleted".to_owned()));
        };
        find_result(status, self).or_else(|| match status.summary.waiting() {
            Some((WaitingCause::DriverEnded, reason)) => Some((false, reason.to_owned())),
            _ => None,
        })
    }

    /// Returns the exit code of the run that is waited for.
    pub(crate) fn find_exit_code(self, status: &JobStatus) -> Option<u32> {
        let Self::Run(number) = self else { return None };
        status.runs.iter().find(|run| run.run == number)?.exit_code
    }

    /// Describes the latest failed task of the run that is waited for. A task that never started has no logs.
    pub(crate) fn describe_failed_task(self, status: &JobStatus) -> Option<String> {
        let Self::Run(number) = self else { return None };
        let prefix = format!("{}.{number}.", status.summary.name);
        let task = find_lasting_failure(&status.tasks, &prefix)?;
        Some(format!("{} {}: {}", task.task_id, task.state, task.message))
    }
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

        // Failures at the first poll may precede this command, so they are shown only if it fails.
        let earlier: &BTreeSet<String> = earlier.get_or_insert_with(|| {
            status.tasks.iter().filter(|task| is_failure(task)).map(|task| task.task_id.clone()).collect()
        });
        for (position, task) in status.tasks.iter().enumerate() {
            let is_relevant = match goal {
                WaitGoal::Run(run) => task.task_id.starts_with(&format!("{}.{run}.", job.name)),
                WaitGoal::Version(version) | WaitGoal::Restart(version) => task.version == version,
                WaitGoal::Stopped { .. } => false,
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

/// Warns if a rollout that has just begun cannot continue. The change is committed, so a failure here is no error.
pub(super) async fn warn_if_blocked(job: &JobHandle) {
    let poll = async {
        loop {
            let summary = job.find_status(None).await.ok()??.summary;
            if summary.waiting_cause != Some(WaitingCause::Checking) {
                return summary.blocked.into_iter().find(|blocked| blocked.action == BlockedAction::Update);
            }
            tokio::time::sleep(MAX_POLL_INTERVAL / 5).await;
        }
    };
    if let Ok(Some(blocked)) = tokio::time::timeout(CHECK_TIMEOUT, poll).await {
        print_status(&format!("warning: the update waits: {}", blocked.reason));
    }
}

/// Returns the latest failed task with this prefix whose index has no later task. The order of the tasks decides that,
/// because a rerun counts its attempts from 1 again.
fn find_lasting_failure<'a>(tasks: &'a [TaskSummary], prefix: &str) -> Option<&'a TaskSummary> {
    let mut indexes = BTreeSet::new();
    let newest_first = tasks.iter().rev().filter(|task| task.task_id.starts_with(prefix));
    newest_first.filter(|task| indexes.insert(task.index)).find(|task| is_failure(task))
}

fn is_failure(task: &TaskSummary) -> bool {
    matches!(task.state.as_str(), "failed" | "lost")
}

/// Returns whether the goal was reached and a message, once that is decided.
fn find_result(status: &JobStatus, goal: WaitGoal) -> Option<(bool, String)> {
    let summary = &status.summary;
    let name = &status.summary.name;
    let last_event = status.events.last().map_or("", |event| &event.message);

    let failure = match (goal, summary.state) {
        (WaitGoal::Stopped { purge: false }, JobState::Stopped) => return Some((true, "stopped".to_owned())),
        (WaitGoal::Stopped { .. }, JobState::Stopping | JobState::Stopped) => return None,
        (WaitGoal::Stopped { .. }, _) => "another command started it again".to_owned(),
        (WaitGoal::Run(number), _) => {
            let Some(run) = status.runs.iter().find(|run| run.run == number) else {
                return Some((false, format!("the result of run {number} is no longer stored")));
            };
            run.finished_at_ms?;

            let done = format!("{}/{} succeeded", run.counts.succeeded, run.counts.desired);
            match run.state {
                JobState::Succeeded => return Some((true, done)),
                JobState::Failed if run.counts.failed > 0 => format!(
                    "{done}; failed indexes: {}\nsee `tepui job logs {name} --index N`; run them again with `tepui job rerun {name}`",
                    run.failed_indexes
                ),
                _ => format!("{done}; {last_event}"),
            }
        }
        (WaitGoal::Version(version), state)
            if status.failed_version == Some(version) || state == JobState::Failed =>
        {
            let cause = status.rollout_failure.as_ref().or_else(|| {
                let mut messages = status.events.iter().map(|event| &event.message);
                messages.rfind(|message| legacy_text::mentions_version(message, version))
            });
            format!(
                "{}\nsee `tepui job status {name}` and `tepui job logs {name} --all`",
                cause.map_or(last_event, String::as_str)
            )
        }
        (WaitGoal::Version(version), _) if summary.version != version => {
            format!("version {version} was replaced by version {}", summary.version)
        }
        (WaitGoal::Version(version), JobState::Running) => {
            return Some((
                true,
                format!("version {version}, {}/{} healthy", summary.counts.updated, summary.counts.desired),
            ));
        }
        (WaitGoal::Version(_), JobState::Stopping | JobState::Stopped) => "it is stopped".to_owned(),
        (WaitGoal::Version(_), _) => return None,
        (WaitGoal::Restart(version), _) => {
            let Some(cause) = &status.restart_failure else {
                return find_result(status, WaitGoal::Version(version));
            };
            format!("{cause}\nsee `tepui job status {name}` and `tepui job logs {name} --all`")
        }
    };
    Some((false, failure))
}

fn format_progress(status: &JobStatus, goal: WaitGoal) -> String {
    let Counts { desired, active, healthy, updated, succeeded, failed, .. } = status.summary.counts;
    let (done, details) = match goal {
        WaitGoal::Run(_) => (succeeded + failed, format!("done, {active} running, {failed} failed")),
        WaitGoal::Version(_) | WaitGoal::Restart(_) if status.summary.state == JobState::Updating => {
            (updated, format!("updated, {healthy} healthy in all"))
        }
        WaitGoal::Version(_) | WaitGoal::Restart(_) => (updated, "healthy".to_owned()),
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

    fn create_task(task_id: &str, index: u32, attempt: u32, state: &str) -> TaskSummary {
        TaskSummary {
            task_id: task_id.to_owned(),
            index,
            attempt,
            version: 1,
            agent_id: String::new(),
            host: String::new(),
            state: state.to_owned(),
            message: String::new(),
            exit_code: None,
            signal: None,
        }
    }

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

    #[test]
    fn a_failure_that_a_rerun_has_repaired_is_not_reported() {
        let tasks = [
            create_task("a.1.0.3", 0, 2, "failed"),
            create_task("a.1.1.4", 1, 2, "failed"),
            create_task("a.1.1.5", 1, 1, "succeeded"),
            create_task("a.2.0.6", 0, 1, "succeeded"),
        ];
        let find = |tasks| find_lasting_failure(tasks, "a.1.").map(|task| task.task_id.as_str());

        assert_eq!(find(&tasks[..2]), Some("a.1.1.4"));
        assert_eq!(find(&tasks[..]), Some("a.1.0.3"));
    }
}
