//! Bounded exponential backoff with jitter.
//!
//! The random number is an argument and no clock is read, so the delays are reproducible.

use std::time::Duration;

/// Retry delays that grow by 25% per attempt, up to a maximum. The growth is slow because clients mostly wait for an
/// election, and should reconnect soon after it.
#[derive(Debug, Clone, PartialEq)]
pub struct Backoff {
    initial: Duration,
    max: Duration,
    attempt: u32,
}

impl Backoff {
    /// Creates a backoff that starts at `initial` and is capped at `max`.
    pub fn new(initial: Duration, max: Duration) -> Self {
        Backoff { initial, max: max.max(initial), attempt: 0 }
    }

    /// Returns the next delay. `random` in `[0, 1)` jitters it between 75% and 125% of its nominal length, so that
    /// clients that lost the same master do not reconnect in lockstep.
    pub fn next(&mut self, random: f64) -> Duration {
        let nominal = self.nominal_delay();
        self.attempt = self.attempt.saturating_add(1);
        let random = if random.is_finite() { random.clamp(0.0, 1.0) } else { 0.5 };
        nominal.mul_f64(0.75 + random / 2.0).min(self.max)
    }

    /// Returns the number of delays returned since the last reset.
    pub fn attempts(&self) -> u32 {
        self.attempt
    }

    /// Resets the delay to its initial value, after a success.
    pub fn reset(&mut self) {
        self.attempt = 0;
    }

    fn nominal_delay(&self) -> Duration {
        // Any practical backoff has reached its maximum after 100 steps. The cap keeps the factor finite.
        let factor = 1.25_f64.powi(self.attempt.min(100) as i32);
        let seconds = (self.initial.as_secs_f64() * factor).min(self.max.as_secs_f64());
        Duration::from_secs_f64(seconds)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grows_to_its_maximum_and_resets() {
        let mut backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));
        let waits: Vec<u128> = (0..20).map(|_| backoff.next(0.5).as_millis()).collect();
        assert_eq!(waits[..4], [20, 25, 31, 39]);
        assert_eq!(waits[19], 1000);
        assert_eq!(backoff.attempts(), 20);
        backoff.reset();
        assert_eq!(backoff.next(0.5), Duration::from_millis(20));
    }

    #[test]
    fn jitters_by_a_quarter_in_either_direction() {
        let wait = |random| Backoff::new(Duration::from_millis(100), Duration::from_secs(1)).next(random);
        assert_eq!(wait(0.0), Duration::from_millis(75));
        assert_eq!(wait(1.0), Duration::from_millis(125));
        assert_eq!(wait(f64::NAN), Duration::from_millis(100));
    }

    #[test]
    fn stays_bounded_when_initial_exceeds_max() {
        let mut backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(1));
        for _ in 0..200 {
            assert!(backoff.next(1.0) <= Duration::from_secs(5));
        }
    }
}
