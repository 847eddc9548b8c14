//! Scaling status of a stream whose executors follow its load: their number, and the decisions that led to it.

use serde::{Deserialize, Serialize};

/// Key of the register that holds the [`StreamScaling`]. The job's own register changes only between batches.
pub const SCALING_KEY: &str = "scaling";
/// Number of recent decisions that it keeps.
const MAX_DECISIONS: usize = 10;

/// The executors of a stream. It is empty if their number is fixed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct StreamScaling {
    /// How many executors the stream wants.
    pub executors: u32,
    /// The lower bound of that number.
    pub min: u32,
    /// The upper bound of that number.
    pub max: u32,
    /// How many of them have waited some seconds for an agent and a quota with room.
    pub unplaced: u32,
    /// The latest decisions, oldest first.
    pub recent: Vec<ScalingDecision>,
}

impl StreamScaling {
    /// Returns whether the number of executors is fixed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.max == 0
    }

    /// Sets the number of executors. A change is recorded, and drops the oldest decision beyond the limit.
    pub fn record(&mut self, at_ms: u64, executors: u32, reason: ScalingReason) {
        let from = std::mem::replace(&mut self.executors, executors);
        if from != executors {
            self.recent.push(ScalingDecision { at_ms, from, to: executors, reason });
        }

        let excess = self.recent.len().saturating_sub(MAX_DECISIONS);
        self.recent.drain(..excess);
    }
}

/// One change of the number of executors.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ScalingDecision {
    /// In milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The number before.
    pub from: u32,
    /// The number after.
    pub to: u32,
    /// Why it changed.
    pub reason: ScalingReason,
}

/// Why a stream has changed the number of its executors.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ScalingReason {
    /// A driver has started.
    Start,
    /// There is more input than one batch takes.
    Backlog,
    /// The batches wait for their slots most of the time.
    Busy,
    /// Fewer executors would have been enough for a while.
    Quiet,
    /// A reason that only a newer driver knows.
    #[default]
    #[serde(other)]
    Other,
}

impl ScalingReason {
    /// Describes the reason in a few words.
    #[must_use]
    pub fn describe(self) -> &'static str {
        match self {
            Self::Start => "the driver started",
            Self::Backlog => "a backlog began",
            Self::Busy => "slots ran most of the time",
            Self::Quiet => "fewer were enough",
            Self::Other => "unknown",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_latest_changes_are_recorded() {
        let mut scaling = StreamScaling::default();
        for at_ms in 0..40 {
            scaling.record(at_ms, at_ms as u32 / 2, ScalingReason::Busy);
        }

        let last = ScalingDecision { at_ms: 38, from: 18, to: 19, reason: ScalingReason::Busy };
        assert_eq!(scaling.recent.len(), MAX_DECISIONS);
        assert_eq!(scaling.recent.last(), Some(&last));
    }
}
