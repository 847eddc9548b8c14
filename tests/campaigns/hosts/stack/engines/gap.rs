//! The gap in a stream's output after a power cut, and its parts.

use std::fmt;
use std::time::Duration;

/// When a replacement was first seen in each state, counted from the cut.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Startup {
    pub(super) placed: Option<Duration>,
    pub(super) running: Option<Duration>,
    /// A driver has subscribed, or a worker has registered with its driver.
    pub(super) ready: Option<Duration>,
}

/// The time from a cut to the output of a record that was created after it. The parts add up to the whole.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Gap {
    whole: Duration,
    /// Waiting for Spark's lease.
    lease: Duration,
    /// The rest of the time until the first replacement is placed.
    detection: Duration,
    /// Until the replacements run, including the time that a new driver needs to place a worker.
    launch: Duration,
    jvm_start: Duration,
    /// The engine's own recovery, and that of its source and storage.
    recovery: Duration,
}

impl Gap {
    /// Divides a gap among the replacements, in the order of their launches. Later events do not count: a job can
    /// resume on its remaining workers.
    pub(super) fn divide(whole: Duration, lease: Duration, startups: &[Startup]) -> Self {
        let mut elapsed = Duration::ZERO;
        let mut advance = |event: Option<Duration>| {
            let previous = elapsed;
            elapsed = event.unwrap_or(whole).clamp(previous, whole);
            elapsed.saturating_sub(previous)
        };

        let waiting = advance(startups.first().and_then(|first| first.placed));
        let mut gap = Self {
            whole,
            lease: waiting.min(lease),
            detection: waiting.saturating_sub(lease),
            ..Self::default()
        };
        for startup in startups {
            gap.launch += advance(startup.running);
            gap.jvm_start += advance(startup.ready);
        }
        gap.recovery = advance(None);
        gap
    }

    fn list_parts(&self) -> [(&'static str, Duration); 6] {
        [
            ("whole gap", self.whole),
            ("lease", self.lease),
            ("detection", self.detection),
            ("launch", self.launch),
            ("JVM start", self.jvm_start),
            ("engine's recovery", self.recovery),
        ]
    }
}

impl fmt::Display for Gap {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = self.list_parts().map(|(name, time)| format!("{name} {:.1} s", time.as_secs_f64()));
        formatter.write_str(&parts.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn startup(seconds: [u64; 3]) -> Startup {
        let at = |index: usize| Some(Duration::from_secs(seconds[index]));
        Startup { placed: at(0), running: at(1), ready: at(2) }
    }

    fn divide(whole: u64, lease: u64, startups: &[Startup]) -> [u64; 6] {
        let gap = Gap::divide(Duration::from_secs(whole), Duration::from_secs(lease), startups);
        gap.list_parts().map(|(_, time)| time.as_secs())
    }

    #[test]
    fn the_parts_add_up_to_the_whole() {
        let driver_and_worker = [startup([31, 32, 40]), startup([42, 43, 50])];
        assert_eq!(divide(60, 30, &driver_and_worker), [60, 30, 1, 4, 15, 10]);

        let ready_after_the_output = [startup([3, 4, 20])];
        assert_eq!(divide(9, 0, &ready_after_the_output), [9, 0, 3, 1, 5, 0]);
    }
}
