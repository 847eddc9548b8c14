//! Maps the exit of a command task (wait status, kill reason or exceeded limit) to its terminal status update.

use tepui_proto::v1;
use v1::task_status::Reason;

use crate::agent::{Agent, Turn};
use crate::tasks::task::{KillReason, Phase};
use crate::updates::status::StatusDetails;
use crate::{Exit, TaskKey};

impl Agent {
    pub(crate) fn on_exited(&mut self, turn: &mut Turn<'_>, key: &TaskKey, exit: Exit) {
        let Some(task) = self.tasks.get_mut(key) else {
            turn.warn(format!("unexpected exit of unknown task {key}"));
            return;
        };
        if !matches!(task.phase, Phase::Launching | Phase::Running | Phase::Recovering) {
            turn.warn(format!("unexpected exit of task {key}, which is not running"));
            return;
        }
        if let Exit::Status { status, .. } | Exit::Limited { status, .. } = exit {
            task.wait_status = Some(status);
        }
        let details = exit_details(&exit, task.kill.map(|kill| kill.reason));
        self.report(turn, key, details);
    }
}

/// Returns the state, reason, message and limitation of a command's terminal update.
pub fn terminal_status(exit: &Exit, kill: Option<KillReason>) -> v1::TaskStatus {
    let StatusDetails { state, reason, message, limitation, .. } = exit_details(exit, kill);
    let (state, reason) = (Some(state.into()), reason.map(Into::into));
    v1::TaskStatus { state, reason, message, limitation, ..Default::default() }
}

fn exit_details(exit: &Exit, kill: Option<KillReason>) -> StatusDetails {
    use v1::TaskState as State;
    let (status, message, kill) = match exit {
        Exit::Status { status, kill_requested } => (
            Some(*status),
            describe_exit("command", *status),
            kill.or(kill_requested.then_some(KillReason::Requested)),
        ),
        Exit::Limited { exceeded, .. } => return StatusDetails::limit_exceeded(*exceeded),
        Exit::Unknown { message } => (None, message.clone(), kill),
    };
    match (kill, status) {
        (Some(KillReason::MaxCompletionTime), _) => StatusDetails::executor(State::TaskFailed)
            .with_reason(Some(Reason::MaxCompletionTimeReached))
            .with_message(format!("maximum completion time reached; {message}")),
        (Some(KillReason::FrameworkRemoved), _) => StatusDetails::executor(State::TaskKilled)
            .with_reason(Some(Reason::FrameworkRemoved))
            .with_message(message),
        (Some(KillReason::Requested | KillReason::AgentShutdown), _) => {
            StatusDetails::executor(State::TaskKilled).with_message(message)
        }
        (Some(KillReason::Unhealthy), _) => StatusDetails::executor(State::TaskKilled)
            .with_message(format!("its health check failed too often; {message}")),
        (None, Some(0)) => StatusDetails::executor(State::TaskFinished).with_message(message),
        (None, Some(_)) => StatusDetails::executor(State::TaskFailed).with_message(message),
        (None, None) => StatusDetails::agent(State::TaskFailed, Reason::ExecutorTerminated, message),
    }
}

/// Formats a raw wait status as a message about `subject`. Released programs parse it, and masters translate it into
/// Mesos' wording, so it must not change.
pub(crate) fn describe_exit(subject: &str, status: i32) -> String {
    let signal = status & 0x7f;
    if signal == 0 {
        format!("{subject} exited with status {}", (status >> 8) & 0xff)
    } else {
        match signal_name(signal) {
            Some(name) => format!("{subject} terminated with signal {name}"),
            None => format!("{subject} terminated with signal {signal}"),
        }
    }
}

fn signal_name(signal: i32) -> Option<&'static str> {
    Some(match signal {
        1 => "SIGHUP",
        2 => "SIGINT",
        3 => "SIGQUIT",
        4 => "SIGILL",
        6 => "SIGABRT",
        7 => "SIGBUS",
        8 => "SIGFPE",
        9 => "SIGKILL",
        11 => "SIGSEGV",
        13 => "SIGPIPE",
        14 => "SIGALRM",
        15 => "SIGTERM",
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exits_map_to_state_reason_and_message() {
        use v1::TaskState as State;
        let status = |status, kill_requested| Exit::Status { status, kill_requested };
        let lost = Exit::Unknown { message: "supervisor vanished".to_owned() };
        let cases = [
            (status(0, false), None, State::TaskFinished, None, "exited with status 0"),
            (status(3 << 8, false), None, State::TaskFailed, None, "exited with status 3"),
            (status(9, false), None, State::TaskFailed, None, "signal SIGKILL"),
            (status(64, false), None, State::TaskFailed, None, "signal 64"),
            (status(15, false), Some(KillReason::Requested), State::TaskKilled, None, "signal SIGTERM"),
            (status(0, true), None, State::TaskKilled, None, "exited with status 0"),
            (
                status(15, false),
                Some(KillReason::MaxCompletionTime),
                State::TaskFailed,
                Some(Reason::MaxCompletionTimeReached),
                "maximum completion time",
            ),
            (
                status(9, true),
                Some(KillReason::FrameworkRemoved),
                State::TaskKilled,
                Some(Reason::FrameworkRemoved),
                "SIGKILL",
            ),
            (lost.clone(), None, State::TaskFailed, Some(Reason::ExecutorTerminated), "vanished"),
            (lost, Some(KillReason::Requested), State::TaskKilled, None, "vanished"),
        ];
        for (exit, kill, state, reason, text) in cases {
            let details = exit_details(&exit, kill);
            assert_eq!((details.state, details.reason), (state, reason), "{exit:?}");
            assert!(details.message.as_deref().unwrap().contains(text), "{:?}", details.message);
        }
        // Masters parse the exit code of a supervised driver from this message.
        let details = exit_details(&status(65 << 8, false), None);
        assert_eq!(details.message, Some(format!("{}65", tepui_proto::final_exit::EXITED)));
    }
}
