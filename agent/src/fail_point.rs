//! Fail points: named places where the agent kills itself with SIGKILL, so that tests can check recovery from that
//! state.
//!
//! `TEPUI_FAIL_POINT=<name>:<n>` kills the agent the nth time it passes that point. The variable is only set in tests;
//! without it a point costs one comparison. Only the agent has fail points, since shims do not inherit the variable.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU32, Ordering};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tepui_agent_core::Input;
use tepui_proto::tepui::agent_link::{Event, event};

use crate::error::Error;

const VARIABLE: &str = "TEPUI_FAIL_POINT";

/// All fail points, in the order in which a task passes them.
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

struct ArmedFailPoint {
    point: String,
    hits_left: AtomicU32,
}

static ARMED: LazyLock<Option<ArmedFailPoint>> = LazyLock::new(|| parse(&std::env::var(VARIABLE).ok()?).ok());

fn parse(text: &str) -> Result<ArmedFailPoint, Error> {
    let (point, hits) = text.split_once(':').unwrap_or((text, "1"));
    match hits.parse() {
        Ok(hits) if hits > 0 && FAIL_POINTS.contains(&point) => {
            Ok(ArmedFailPoint { point: point.to_owned(), hits_left: AtomicU32::new(hits) })
        }
        _ => Err(Error::Config(format!(
            "invalid {VARIABLE} '{text}': expected one of {} with a count of at least 1, as in {}:2",
            FAIL_POINTS.join(", "),
            FAIL_POINTS[0]
        ))),
    }
}

/// Validates `TEPUI_FAIL_POINT`.
///
/// # Errors
/// It names an unknown point, for which a test would wait forever.
pub(crate) fn validate() -> Result<(), Error> {
    std::env::var(VARIABLE).map_or(Ok(()), |text| parse(&text).map(drop))
}

/// Kills this process if this is the configured pass of the configured point.
pub(crate) fn hit(point: &str) {
    if let Some(armed) = ARMED.as_ref()
        && armed.point == point
        && armed.hits_left.fetch_sub(1, Ordering::Relaxed) == 1
    {
        // Nothing is flushed, closed or reported, just as with an external `kill -9`.
        let _gone = kill(Pid::this(), Signal::SIGKILL);
    }
}

/// Passes the fail point for an event from the master, if there is one.
pub(crate) fn hit_for_event(event: &Event) {
    match event.r#type() {
        event::Type::RunTask => hit("launch-heard"),
        event::Type::Acknowledge => hit("acknowledgement-heard"),
        event::Type::KillTask => hit("kill-heard"),
        _other => {}
    }
}

/// Passes the fail point for a call from an executor, if there is one.
pub(crate) fn hit_for_input(input: &Input) {
    match input {
        Input::ExecutorSubscribed { .. } => hit("executor-subscribes"),
        Input::ExecutorUpdate { .. } => hit("executor-update-heard"),
        _other => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_fail_point_is_rejected_with_the_valid_names() {
        assert!(parse("launch-heard:3").is_ok() && parse("launch-heard").is_ok());
        for invalid in ["launch-herd:3", "launch-heard:0", "launch-heard:x", ""] {
            let Err(error) = parse(invalid) else { panic!("{invalid:?} was accepted") };
            assert!(error.to_string().contains("launch-heard"), "{error}");
        }
    }
}
