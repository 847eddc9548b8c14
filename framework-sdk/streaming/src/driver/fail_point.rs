//! Lets a real driver fail at the named points between its steps, and a receiver at its own: for tests on real processes.
//!
//! `TEPUI_STREAM_FAIL_POINTS=Planned:2,Committed:9` ends the first generation when it has planned batch 2 or a later one, the second when it
//! has committed batch 9 or a later one, and no other. Without the variable, as everywhere but in tests, a point costs one comparison.
//! A generation may have another fate instead: see [`FailPoint`].

use anyhow::Context;
use nix::sys::signal::{Signal, raise};
use tepui_sdk::v1;

use super::probe::{Point, Probe, Stopped};
use crate::environment;

const VARIABLE: &str = "TEPUI_STREAM_FAIL_POINTS";
const APPENDED: &str = "Appended";

/// What happens to this generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FailPoint {
    Nothing,
    /// `Planned:2`: it dies there, from this batch on.
    Dies(Point, u64),
    /// `Planned:2:pause`: it stands still there until SIGCONT, and learns of a successor from nothing but its own writes.
    Pauses(Point, u64),
    /// `Unanswered`: the first answer to each write of the job's register is lost.
    Unanswered,
    /// `Appended`: its receivers die between writing down a request that asks for it and answering.
    Appended,
}

impl FailPoint {
    /// # Errors
    /// The variable names something that is no point: a test would wait for it in vain.
    pub(super) fn from_env(generation: u64) -> anyhow::Result<Self> {
        std::env::var(VARIABLE).map_or(Ok(Self::Nothing), |list| Self::parse(&list, generation))
    }

    fn parse(list: &str, generation: u64) -> anyhow::Result<Self> {
        let all = list.split(',').map(point).collect::<anyhow::Result<Vec<_>>>()?;
        let turn = generation.checked_sub(1).and_then(|turn| usize::try_from(turn).ok());
        Ok(turn.and_then(|turn| all.get(turn).copied()).unwrap_or(Self::Nothing))
    }

    /// Keeps from a driver that pauses what would end it before it has tried to write.
    pub(super) async fn muffle<T>(self, news: impl Future<Output = T>) -> T {
        let news = news.await;
        if matches!(self, Self::Pauses(..)) { std::future::pending().await } else { news }
    }
}

fn point(text: &str) -> anyhow::Result<FailPoint> {
    let named = |name: &str| Point::ALL.into_iter().find(|point| format!("{point:?}") == name);
    let at =
        |name, batch: &str, fate: fn(Point, u64) -> FailPoint| Some(fate(named(name)?, batch.parse().ok()?));
    let found = match text.split(':').collect::<Vec<_>>()[..] {
        ["Unanswered"] => Some(FailPoint::Unanswered),
        [APPENDED] => Some(FailPoint::Appended),
        [name] => at(name, "0", FailPoint::Dies),
        [name, batch] => at(name, batch, FailPoint::Dies),
        [name, batch, "pause"] => at(name, batch, FailPoint::Pauses),
        _ => None,
    };
    found.with_context(|| format!("{VARIABLE}: {text} is not one of {:?} and a number", Point::ALL))
}

/// Hands the receivers' point on to an executor, if this generation has it.
pub(super) fn hand_on(generation: u64, command: &mut v1::CommandInfo) {
    if matches!(FailPoint::from_env(generation), Ok(FailPoint::Appended)) {
        environment::set(command, VARIABLE, APPENDED.to_owned());
    }
}

/// Ends an executor that was handed the point; any other one goes on.
pub(crate) fn appended() {
    if std::env::var_os(VARIABLE).is_some_and(|point| point == APPENDED) {
        let _gone = raise(Signal::SIGKILL);
    }
}

impl Probe for FailPoint {
    async fn reach(&self, point: Point, batch: u64) -> Result<(), Stopped> {
        let signal = match *self {
            Self::Dies(at, from) if at == point && batch >= from => Signal::SIGKILL,
            Self::Pauses(at, from) if at == point && batch >= from => Signal::SIGSTOP,
            // That was the write which it was to try: for another one it would need executors, and they refuse it.
            Self::Pauses(Point::MidPublish, from) if point == Point::Published && batch >= from => {
                return Err(Stopped(point));
            }
            _ => return Ok(()),
        };
        // Nothing is flushed, closed or told, as when somebody else does it.
        let _sent = raise(signal);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_generation_has_its_turn() {
        let turn = |generation| FailPoint::parse("Planned:2,Committed", generation).unwrap();
        assert_eq!(turn(1), FailPoint::Dies(Point::Planned, 2));
        assert_eq!(turn(2), FailPoint::Dies(Point::Committed, 0));
        assert_eq!((turn(0), turn(3)), (FailPoint::Nothing, FailPoint::Nothing));
        for wrong in ["planned", "Planned:x", "Planned:2:x", "", "Planned,"] {
            let error = FailPoint::parse(wrong, 1).unwrap_err().to_string();
            assert!(error.contains("MidPublish"), "{error}");
        }
    }
}
