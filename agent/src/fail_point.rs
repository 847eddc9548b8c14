//! Named points at which an agent ends itself as `kill -9` would, so that a test can show what the next one makes of what is left.
//!
//! `TEPUI_FAIL_POINT=<name>:<n>` ends it when it passes that point for the nth time. Without the variable, as everywhere but in tests, a
//! point costs one comparison. Only the agent itself has them: its supervising processes do not inherit the variable.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU32, Ordering};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tepui_agent_core::Input;
use tepui_proto::tepui::agent_link::{Event, event};

use crate::Error;

const VARIABLE: &str = "TEPUI_FAIL_POINT";

/// All points, in the order in which a task comes by them.
pub const FAIL_POINTS: [&str; 24] = [
    "containers-recovered",
    "recovery-handled",
    "master-reached",
    "launch-heard",
    "checkpoint-due",
    "checkpoint-written",
    "launch-begins",
    "spare-half-taken",
    "container-prepared",
    "spare-told",
    "command-started",
    "executor-begins",
    "executor-subscribes",
    "executor-told",
    "executor-update-heard",
    "update-sent",
    "acknowledgement-heard",
    "kill-heard",
    "kill-begins",
    "grace-told",
    "kill-told",
    "end-seen",
    "task-forgotten",
    "executor-forgotten",
];

struct Wanted {
    point: String,
    passes_left: AtomicU32,
}

static WANTED: LazyLock<Option<Wanted>> = LazyLock::new(|| parse(&std::env::var(VARIABLE).ok()?).ok());

fn parse(text: &str) -> Result<Wanted, Error> {
    let (point, passes) = text.split_once(':').unwrap_or((text, "1"));
    match passes.parse() {
        Ok(passes) if passes > 0 && FAIL_POINTS.contains(&point) => {
            Ok(Wanted { point: point.to_owned(), passes_left: AtomicU32::new(passes) })
        }
        _ => Err(Error::Config(format!(
            "{VARIABLE} is {text}, not one of {} with a number of 1 or more, as in {}:2",
            FAIL_POINTS.join(", "),
            FAIL_POINTS[0]
        ))),
    }
}

/// # Errors
/// A point is wanted that does not exist: a test would wait for it in vain.
pub(crate) fn check() -> Result<(), Error> {
    std::env::var(VARIABLE).map_or(Ok(()), |text| parse(&text).map(drop))
}

/// Passes a point, or does not.
pub(crate) fn pass(point: &str) {
    if let Some(wanted) = WANTED.as_ref()
        && wanted.point == point
        && wanted.passes_left.fetch_sub(1, Ordering::Relaxed) == 1
    {
        // Nothing is flushed, closed or told, as when somebody else does it.
        let _gone = kill(Pid::this(), Signal::SIGKILL);
    }
}

/// Passes the point that belongs to what a master says, if there is one.
pub(crate) fn pass_event(event: &Event) {
    match event.r#type() {
        event::Type::RunTask => pass("launch-heard"),
        event::Type::Acknowledge => pass("acknowledgement-heard"),
        event::Type::KillTask => pass("kill-heard"),
        _other => {}
    }
}

/// Likewise for what an executor says.
pub(crate) fn pass_input(input: &Input) {
    match input {
        Input::ExecutorSubscribed { .. } => pass("executor-subscribes"),
        Input::ExecutorUpdate { .. } => pass("executor-update-heard"),
        _other => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_point_that_does_not_exist_is_named() {
        assert!(parse("launch-heard:3").is_ok() && parse("launch-heard").is_ok());
        for wrong in ["launch-herd:3", "launch-heard:0", "launch-heard:x", ""] {
            let Err(error) = parse(wrong) else { panic!("{wrong:?} was taken") };
            assert!(error.to_string().contains("launch-heard"), "{error}");
        }
    }
}
