//! Fail points for tests with real processes: crash a driver at a named point between its steps, or crash a receiver.
//!
//! `TEPUI_STREAM_FAIL_POINTS=Planned:2,Committed:9` kills the first generation once it has planned batch 2 or later,
//! and the second once it has committed batch 9 or later. Other generations are unaffected. Without the variable, a
//! point costs one comparison. [`FailPoint`] lists the other faults.

use anyhow::Context;
use nix::sys::signal::{Signal, raise};
use tepui_sdk::v1;

use crate::runtime::environment;
use crate::storage::probe::{Point, Probe, Stopped};

const ENV_VAR: &str = "TEPUI_STREAM_FAIL_POINTS";
const APPENDED: &str = "Appended";

/// The fault injected into this generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FailPoint {
    Nothing,
    /// `Planned:2`: the driver is killed at this point, from this batch on.
    Dies(Point, u64),
    /// `Planned:2:pause`: the driver stops there until SIGCONT, and learns of a successor only through its own writes.
    Pauses(Point, u64),
    /// `Unanswered`: the first response to each write of the job's register is dropped.
    Unanswered,
    /// `Appended`: a receiver is killed between persisting and acknowledging a request that has the `tepui-fail-point`
    /// header.
    Appended,
}

impl FailPoint {
    /// Reads this generation's fail point from the environment.
    ///
    /// # Errors
    /// If the variable names an unknown point, which a test would otherwise wait for forever.
    pub(crate) fn from_env(generation: u64) -> anyhow::Result<Self> {
        std::env::var(ENV_VAR).map_or(Ok(Self::Nothing), |list| Self::parse(&list, generation))
    }

    fn parse(list: &str, generation: u64) -> anyhow::Result<Self> {
        let all = list.split(',').map(parse_point).collect::<anyhow::Result<Vec<_>>>()?;
        let index = generation.checked_sub(1).and_then(|index| usize::try_from(index).ok());
        Ok(index.and_then(|index| all.get(index).copied()).unwrap_or(Self::Nothing))
    }

    /// Suppresses `event` for a driver that pauses, so that it does not exit before it has attempted its write.
    pub(crate) async fn suppress_if_paused<T>(self, event: impl Future<Output = T>) -> T {
        let event = event.await;
        if matches!(self, Self::Pauses(..)) { std::future::pending().await } else { event }
    }
}

fn parse_point(text: &str) -> anyhow::Result<FailPoint> {
    let named = |name: &str| Point::ALL.into_iter().find(|point| format!("{point:?}") == name);
    let at = |name, batch: &str, fault: fn(Point, u64) -> FailPoint| {
        Some(fault(named(name)?, batch.parse().ok()?))
    };

    let found = match text.split(':').collect::<Vec<_>>()[..] {
        ["Unanswered"] => Some(FailPoint::Unanswered),
        [APPENDED] => Some(FailPoint::Appended),
        [name] => at(name, "0", FailPoint::Dies),
        [name, batch] => at(name, batch, FailPoint::Dies),
        [name, batch, "pause"] => at(name, batch, FailPoint::Pauses),
        _ => None,
    };
    found.with_context(|| format!("{ENV_VAR}: {text} is not one of {:?} and a number", Point::ALL))
}

/// Passes the receiver fail point to an executor, if this generation has it.
pub(crate) fn forward_to_executor(generation: u64, command: &mut v1::CommandInfo) {
    if matches!(FailPoint::from_env(generation), Ok(FailPoint::Appended)) {
        environment::set(command, ENV_VAR, APPENDED.to_owned());
    }
}

/// Kills this executor if it was given the receiver fail point.
pub(crate) fn crash_after_append() {
    if std::env::var_os(ENV_VAR).is_some_and(|point| point == APPENDED) {
        let _sent = raise(Signal::SIGKILL);
    }
}

impl Probe for FailPoint {
    async fn reach(&self, point: Point, batch: u64) -> Result<(), Stopped> {
        let signal = match *self {
            Self::Dies(at, from) if at == point && batch >= from => Signal::SIGKILL,
            Self::Pauses(at, from) if at == point && batch >= from => Signal::SIGSTOP,
            // The write under test is done. Another would need executors, which reject this stale driver.
            Self::Pauses(Point::MidPublish, from) if point == Point::Published && batch >= from => {
                return Err(Stopped(point));
            }
            _ => return Ok(()),
        };

        // As with an external signal, nothing is flushed, closed or reported.
        let _sent = raise(signal);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_generation_gets_its_own_fail_point() {
        let point_of = |generation| FailPoint::parse("Planned:2,Committed", generation).unwrap();
        assert_eq!(point_of(1), FailPoint::Dies(Point::Planned, 2));
        assert_eq!(point_of(2), FailPoint::Dies(Point::Committed, 0));
        assert_eq!((point_of(0), point_of(3)), (FailPoint::Nothing, FailPoint::Nothing));
        for invalid in ["planned", "Planned:x", "Planned:2:x", "", "Planned,"] {
            let error = FailPoint::parse(invalid, 1).unwrap_err().to_string();
            assert!(error.contains("MidPublish"), "{error}");
        }
    }
}
