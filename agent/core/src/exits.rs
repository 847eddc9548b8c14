//! Maps the exit of a command task (wait status, kill reason or exceeded limit) to its terminal status update.

use tepui_proto::v1;
use v1::task_status::Reason;

use crate::agent::{Agent, Turn};
use crate::status::News;
use crate::task::{KillReason, Phase};
use crate::{Exit, TaskKey};

impl Agent {
    pub(crate) fn on_exited(&mut self, turn: &mut Turn<'_>, key: &TaskKey, exit: Exit) {
        let Some(task) = self.tasks.get_mut(key) else {
            turn.odd(format!("unexpected exit of unknown task {key}"));
            return;
        };
        if !matches!(task.phase, Phase::Launching | Phase::Running | Phase::Recovering) {
            turn.odd(format!("unexpected exit of task {key}, which is not running"));
            return;
        }
        if let Exit::Status { status, .. } | Exit::Limited { status, .. } = exit {
            task.wait_status = Some(status);
        }
        let news = end_of(&exit, task.kill.map(|kill| kill.why));
        self.report(turn, key, news);
    }
}

/// Returns the state, reason, message and limitation of a command's terminal update.
pub fn status_of_end(exit: &Exit, kill: Option<KillReason>) -> v1::TaskStatus {
    let News { state, reason, message, limitation, .. } = end_of(exit, kill);
    let (state, reason) = (Some(state.into()), reason.map(Into::into));
    v1::TaskStatus { state, reason, message, limitation, ..Default::default() }
}

fn end_of(exit: &Exit, kill: Option<KillReason>) -> News {
    use v1::TaskState as State;
    let (status, message, kill) = match exit {
        Exit::Status { status, kill_asked } => {
            (Some(*status), describe("command", *status), kill.or(kill_asked.then_some(KillReason::Asked)))
        }
        Exit::Limited { excess, .. } => return News::limited(*excess),
        Exit::Unknown { message } => (None, message.clone(), kill),
    };
    match (kill, status) {
        (Some(KillReason::MaxCompletionTime), _) => News::executor(State::TaskFailed)
            .because(Some(Reason::MaxCompletionTimeReached))
            .saying(format!("maximum completion time reached; {message}")),
        (Some(KillReason::FrameworkRemoved), _) => {
            News::executor(State::TaskKilled).because(Some(Reason::FrameworkRemoved)).saying(message)
        }
        (Some(KillReason::Asked | KillReason::AgentShutdown), _) => {
            News::executor(State::TaskKilled).saying(message)
        }
        (Some(KillReason::Unhealthy), _) => {
            News::executor(State::TaskKilled).saying(format!("its health check failed too often; {message}"))
        }
        (None, Some(0)) => News::executor(State::TaskFinished).saying(message),
        (None, Some(_)) => News::executor(State::TaskFailed).saying(message),
        (None, None) => News::agent(State::TaskFailed, Reason::ExecutorTerminated, message),
    }
}

/// Formats a raw wait status as a message about `what`.
pub(crate) fn describe(what: &str, status: i32) -> String {
    let signal = status & 0x7f;
    if signal == 0 {
        format!("{what} exited with status {}", (status >> 8) & 0xff)
    } else {
        match signal_name(signal) {
            Some(name) => format!("{what} terminated with signal {name}"),
            None => format!("{what} terminated with signal {signal}"),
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
        let status = |status, kill_asked| Exit::Status { status, kill_asked };
        let lost = Exit::Unknown { message: "supervisor vanished".to_owned() };
        let cases = [
            (status(0, false), None, State::TaskFinished, None, "exited with status 0"),
            (status(3 << 8, false), None, State::TaskFailed, None, "exited with status 3"),
            (status(9, false), None, State::TaskFailed, None, "signal SIGKILL"),
            (status(64, false), None, State::TaskFailed, None, "signal 64"),
            (status(15, false), Some(KillReason::Asked), State::TaskKilled, None, "signal SIGTERM"),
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
            (lost, Some(KillReason::Asked), State::TaskKilled, None, "vanished"),
        ];
        for (exit, kill, state, reason, text) in cases {
            let news = end_of(&exit, kill);
            assert_eq!((news.state, news.reason), (state, reason), "{exit:?}");
            assert!(news.message.as_deref().unwrap().contains(text), "{:?}", news.message);
        }
        // Masters parse the exit code of a supervised driver from this message.
        let news = end_of(&status(65 << 8, false), None);
        assert_eq!(news.message, Some(format!("{}65", tepui_proto::final_exit::EXITED)));
    }
}
