//! Mapping from a task's terminal status to the exit code of `tepui run`.

use std::str::FromStr;

use nix::sys::signal::Signal;
use tepui_proto::final_exit;
use tepui_sdk::v1::{TaskState, TaskStatus};

/// Returns the exit code for a terminal status: the command's own, if the agent reported it.
pub(super) fn exit_code(status: &TaskStatus) -> u8 {
    if status.state() == TaskState::TaskFinished {
        return 0;
    }
    if let Some(code) = final_exit::code_in(status.message()) {
        return code.max(1);
    }
    let signal = status.message().split_once("terminated with signal ");
    if let Some(name) = signal.and_then(|(_, rest)| rest.split_whitespace().next()) {
        let number = name.parse().ok().or_else(|| Signal::from_str(name).ok().map(|signal| signal as i32));
        return number.and_then(|number| u8::try_from(number + 128).ok()).unwrap_or(1);
    }
    1
}

/// Returns whether the task certainly never started, so that relaunching it cannot run it twice.
pub(super) fn never_started(status: &TaskStatus) -> bool {
    // LOST and GONE are also reported for tasks that ran; DROPPED never is.
    status.state() == TaskState::TaskDropped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_exit_code_is_taken_from_the_status_message() {
        let cases = [
            (TaskState::TaskFinished, "", 0),
            (TaskState::TaskFailed, "command exited with status 3", 3),
            (TaskState::TaskFailed, "command terminated with signal SIGKILL", 137),
            (TaskState::TaskKilled, "command terminated with signal SIGTERM", 143),
            (TaskState::TaskFailed, "command terminated with signal 34", 162),
            (TaskState::TaskKilled, "command exited with status 0", 1),
            (TaskState::TaskLost, "agent removed", 1),
            (TaskState::TaskError, "", 1),
        ];
        for (state, message, expected) in cases {
            let status = TaskStatus {
                state: Some(state as i32),
                message: Some(message.to_owned()),
                ..Default::default()
            };
            assert_eq!(exit_code(&status), expected, "{state:?} {message}");
        }
    }
}
