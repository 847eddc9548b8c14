//! Observations: what a process waits for and what it reaches, as it reports them to the leader's judge.

#[cfg(feature = "recorder")]
mod recorder;
mod subject;

pub use crate::tepui::observation::wait::Cause;
pub use crate::tepui::observation::{Observation, ProbeRequest, Wait};
#[cfg(feature = "recorder")]
pub use recorder::{Attempt, POLL_INTERVAL, Recorder};
pub use subject::Subject;

/// Maximum number of waits, and of reached targets, in an observation.
pub const MAX_TARGETS: usize = 4;
/// Shorter waits are not reported.
pub const MIN_REPORTED_WAIT_MS: u64 = 1_000;
