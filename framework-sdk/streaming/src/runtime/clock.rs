//! Steady clock: starts at a wall-clock time, and then advances by elapsed time, whatever the wall clock does.

use tepui_std_ext::clock::{unix_time_ms, uptime_ms};

/// A smaller change of the wall clock is followed at once.
const MIN_STEP_MS: u64 = 1000;
/// A step that lasts this long is taken for a correction.
const STEP_SETTLE_MS: i64 = 600_000;

#[derive(Clone, Copy, Debug)]
pub(crate) struct SteadyClock {
    /// Its reading when the host booted, in milliseconds since the Unix epoch.
    boot_ms: i64,
}

impl SteadyClock {
    /// Starts at the wall clock, or at `reached_ms` if a predecessor has come further.
    pub(crate) fn start(reached_ms: Option<i64>) -> Self {
        let start_ms = unix_time_ms().cast_signed().max(reached_ms.unwrap_or(i64::MIN));
        Self { boot_ms: start_ms - uptime_ms() }
    }

    pub(crate) fn now_ms(self) -> i64 {
        self.boot_ms.saturating_add(uptime_ms())
    }
}

/// Hides a forward step of the wall clock until it has lasted, by comparing it with a steady clock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StepFilter {
    /// The wall-clock time minus the steady time, and the last steady time at which that held.
    offset_ms: i64,
    agreed_at: i64,
}

impl StepFilter {
    pub(crate) fn new(wall_ms: i64, steady_ms: i64) -> Self {
        Self { offset_ms: wall_ms - steady_ms, agreed_at: steady_ms }
    }

    pub(crate) fn observe(&mut self, wall_ms: i64, steady_ms: i64) {
        let agrees = wall_ms.abs_diff(steady_ms + self.offset_ms) < MIN_STEP_MS;
        if agrees || steady_ms - self.agreed_at >= STEP_SETTLE_MS {
            *self = Self::new(wall_ms, steady_ms);
        }
    }

    pub(crate) fn apply(self, wall_ms: i64, steady_ms: i64) -> i64 {
        wall_ms.min(steady_ms + self.offset_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_forward_counts_only_once_it_has_lasted() {
        let mut filter = StepFilter::new(500, 0);
        for (steady_ms, error_ms, shown_ms) in
            [(10, 9000, 0), (20, 0, 0), (30, -9000, -9000), (40, 0, 0), (50, 9000, 0), (600_040, 9000, 9000)]
        {
            let right_ms = 500 + steady_ms;
            filter.observe(right_ms + error_ms, steady_ms);
            assert_eq!(filter.apply(right_ms + error_ms, steady_ms), right_ms + shown_ms, "at {steady_ms}");
        }
    }
}
