//! Ages of files, whatever the host's clock showed when it dated them.
//!
//! The agent remembers the settings that the clock has had, as [origins](tepui_std_ext::clock), and takes the least age
//! that any of them gives. So a step of the clock makes no file old, and one that is dated in the future still ages.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::{Duration, SystemTime};

use tepui_std_ext::clock::{agreed_origin_ms, host_origin_ms, since_unix_epoch, uptime_ms};
use tepui_std_ext::sync::lock;

const MAX_ORIGINS: usize = 16;
/// Origins that are this close are one setting.
const PRECISION_MS: i64 = 2_000;

static HISTORY: Mutex<ClockHistory> = Mutex::new(ClockHistory::new());

/// Returns how long ago a file got this date, at least.
pub(crate) fn find_age(date: SystemTime) -> Duration {
    let date_ms = i64::try_from(since_unix_epoch(date).as_millis()).unwrap_or(i64::MAX);
    observe_clock();
    lock(&HISTORY).find_age(date_ms, uptime_ms())
}

/// Notes the current setting of the clock.
pub(crate) fn observe_clock() {
    let mut history = lock(&HISTORY);
    for origin_ms in agreed_origin_ms().into_iter().chain([host_origin_ms()]) {
        history.observe(origin_ms);
    }
}

struct ClockHistory {
    /// The latest last.
    origins_ms: VecDeque<i64>,
    /// The least origin of an unknown clock that explains the dates which are ahead of all known ones.
    inferred_ms: i64,
}

impl ClockHistory {
    const fn new() -> Self {
        Self { origins_ms: VecDeque::new(), inferred_ms: i64::MIN }
    }

    fn observe(&mut self, origin_ms: i64) {
        self.origins_ms.retain(|known_ms| (known_ms - origin_ms).abs() >= PRECISION_MS);
        if self.origins_ms.len() == MAX_ORIGINS {
            self.origins_ms.pop_front();
        }
        self.origins_ms.push_back(origin_ms);
    }

    fn find_age(&mut self, date_ms: i64, uptime_ms: i64) -> Duration {
        // By a clock with this origin, the file is new.
        let least_ms = date_ms - uptime_ms;
        let possible =
            self.origins_ms.iter().copied().filter(|origin_ms| origin_ms + PRECISION_MS >= least_ms);
        let origin_ms = possible.min().unwrap_or_else(|| {
            self.inferred_ms = self.inferred_ms.max(least_ms);
            self.inferred_ms
        });
        Duration::from_millis(origin_ms.saturating_sub(least_ms).max(0).cast_unsigned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const YEAR_MS: i64 = 365 * 86_400_000;

    #[test]
    fn steps_in_both_directions_leave_the_ages_true() {
        let origins_ms = [50 * YEAR_MS, 0, 51 * YEAR_MS];
        let mut history = ClockHistory::new();
        for origin_ms in origins_ms {
            history.observe(origin_ms);
        }

        for origin_ms in origins_ms {
            assert_eq!(history.find_age(origin_ms + 10_000, 70_000), Duration::from_mins(1));
            assert_eq!(history.find_age(origin_ms + 70_001, 70_000), Duration::ZERO);
        }
    }

    #[test]
    fn a_date_in_the_future_ages_from_when_it_is_first_seen() {
        let mut history = ClockHistory::new();
        history.observe(0);
        assert_eq!(history.find_age(YEAR_MS, 10_000), Duration::ZERO);
        assert_eq!(history.find_age(YEAR_MS, 70_000), Duration::from_mins(1));
    }
}
