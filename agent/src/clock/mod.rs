//! The monotonic and wall clocks. This is the core's only source of time.

pub(crate) mod file_age;

use std::time::{Duration, Instant};

use tepui_agent_core::Now;
use tepui_std_ext::clock::unix_time;

/// A clock whose monotonic milliseconds count from its creation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    start: Instant,
}

impl Clock {
    pub(crate) fn start() -> Self {
        Self { start: Instant::now() }
    }

    pub(crate) fn now(&self) -> Now {
        let wall = unix_time();
        Now { mono_ms: milliseconds(self.start.elapsed()), wall_ms: milliseconds(wall) }
    }

    /// Returns the instant of `mono_ms`, or `None` if it overflows.
    pub(crate) fn instant(&self, mono_ms: u64) -> Option<Instant> {
        self.start.checked_add(Duration::from_millis(mono_ms))
    }
}

/// Converts a duration to whole milliseconds, saturating.
pub(crate) fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
