//! Detector of steps in the agreed time. The core's deadlines are in that time, so a step would fire or hold them all.

use anyhow::ensure;
use tepui_std_ext::clock::{agreed_origin_ms, host_origin_ms};

/// A smaller step only shifts the deadlines that are pending.
const MAX_STEP_MS: u64 = 30_000;

pub(super) struct StepDetector {
    origin_ms: i64,
}

impl StepDetector {
    pub(super) fn start() -> Self {
        Self { origin_ms: agreed_origin_ms().unwrap_or_else(host_origin_ms) }
    }

    /// Fails if the time has jumped since the last check.
    pub(super) fn check(&mut self) -> anyhow::Result<()> {
        let before = std::mem::replace(self, Self::start());
        let step_ms = self.origin_ms - before.origin_ms;
        ensure!(
            step_ms.unsigned_abs() <= MAX_STEP_MS,
            "the clock jumped by {} s; exiting so that a new run of the driver starts with new deadlines",
            step_ms / 1000
        );
        Ok(())
    }
}
