//! Counts the restarts of a supervised driver by cause.

use std::collections::BTreeMap;

use crate::outcome::{TaskOutcome, format_signal};
use crate::tepui::operator::Attempt;
use crate::v1::TaskState;

/// Counts restarts by how the preceding run ended: `exit 1`, `SIGKILL`, `lost` (the driver or its agent stopped
/// responding), `request`, `finished` (it was resubmitted) or `other`. Covers only the last 50 launches, which is all
/// that masters keep.
#[must_use]
pub fn by_cause(attempts: &[Attempt]) -> BTreeMap<String, u64> {
    let restarted = attempts.split_last().map_or(attempts, |(_, restarted)| restarted);
    let mut causes = BTreeMap::new();
    for attempt in restarted {
        *causes.entry(cause(attempt)).or_default() += 1;
    }
    causes
}

fn cause(attempt: &Attempt) -> String {
    use TaskState::{
        TaskDropped, TaskFailed, TaskFinished, TaskGone, TaskGoneByOperator, TaskKilled, TaskLost,
        TaskUnreachable,
    };

    let label = match attempt.state() {
        TaskFailed => match TaskOutcome::of_attempt(attempt) {
            TaskOutcome { exit_code: Some(code), .. } => return format!("exit {code}"),
            TaskOutcome { signal: Some(signal), .. } => return format_signal(signal),
            _ => "other",
        },
        TaskKilled => "request",
        TaskFinished => "finished",
        TaskUnreachable | TaskLost | TaskDropped | TaskGone | TaskGoneByOperator => "lost",
        _ => "other",
    };
    label.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_launch_but_the_first_has_a_cause() {
        let attempt = |state: TaskState, message: &str| Attempt {
            state: Some(state as i32),
            message: Some(message.to_owned()),
            ..Attempt::default()
        };
        let attempts = [
            attempt(TaskState::TaskFailed, "command exited with status 1"),
            attempt(
                TaskState::TaskFailed,
                "gave up after 3 restarts within 60000 ms: command exited with status 1",
            ),
            attempt(TaskState::TaskFailed, "command terminated with signal SIGKILL"),
            attempt(TaskState::TaskFailed, "memory limit exceeded"),
            attempt(TaskState::TaskUnreachable, "it did not renew its lease"),
            attempt(TaskState::TaskKilled, "stopped on request, for a restart"),
            attempt(TaskState::TaskFinished, "command exited with status 0"),
            Attempt::default(),
        ];
        let expected =
            [("SIGKILL", 1), ("exit 1", 2), ("finished", 1), ("lost", 1), ("other", 1), ("request", 1)];
        let expected = BTreeMap::from(expected.map(|(cause, count)| (cause.to_owned(), count)));
        assert_eq!(by_cause(&attempts), expected);
        assert!(by_cause(&attempts[..1]).is_empty() && by_cause(&[]).is_empty());
    }
}
