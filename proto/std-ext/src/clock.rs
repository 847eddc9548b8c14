//! Wall clock, as Unix time. It can jump in both directions, so timeouts use [`std::time::Instant`] instead.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Returns the time since the Unix epoch, or zero if the clock is set before it.
pub fn unix_time() -> Duration {
    since_unix_epoch(SystemTime::now())
}

/// Returns [`unix_time`] in milliseconds. The result always fits an `i64`.
pub fn unix_time_ms() -> u64 {
    i64::try_from(unix_time().as_millis()).unwrap_or(i64::MAX).cast_unsigned()
}

/// Returns the time from the Unix epoch to `time`, or zero if `time` is earlier.
pub fn since_unix_epoch(time: SystemTime) -> Duration {
    time.duration_since(UNIX_EPOCH).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_before_the_epoch_counts_as_zero() {
        let offset = Duration::from_millis(1_500);
        assert_eq!(since_unix_epoch(UNIX_EPOCH + offset), offset);
        assert_eq!(since_unix_epoch(UNIX_EPOCH - offset), Duration::ZERO);
    }

    #[test]
    fn the_current_time_is_in_milliseconds() {
        let years_2001_to_2286 = 1_000_000_000_000..10_000_000_000_000;
        assert!(years_2001_to_2286.contains(&unix_time_ms()));
    }
}
