//! Write rate bound: a token bucket for each job. A file is admitted whole, and later ones wait off its cost.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::Refusal;

/// A job that has been idle may write this much of its rate at once.
const BURST: Duration = Duration::from_secs(1);
/// A write that would wait longer is refused, so that the master holds no long queue.
const MAX_DELAY: Duration = Duration::from_secs(1);
/// Least cost of a file, which bounds the number of fsyncs.
const MIN_COST_BYTES: u64 = 64 << 10;

pub struct RateLimiter {
    bytes_per_second: u64,
    /// By driver, the time at which its bucket is full again.
    full_at: BTreeMap<String, Duration>,
}

impl RateLimiter {
    pub fn new(bytes_per_second: u64) -> Self {
        Self { bytes_per_second: bytes_per_second.max(1), full_at: BTreeMap::new() }
    }

    /// Charges a write, and returns how long it must wait.
    pub fn admit(&mut self, driver: &str, bytes: u64, now: Duration) -> Result<Duration, Refusal> {
        self.full_at.retain(|_, full_at| *full_at > now);
        let full_at = self.full_at.entry(driver.to_owned()).or_insert(now);

        let delay = full_at.saturating_sub(now + BURST);
        if delay > MAX_DELAY {
            return Err(Refusal::Throttled { wait_ms: delay.as_millis() as u64 });
        }

        *full_at += compute_cost(bytes, self.bytes_per_second);
        Ok(delay)
    }

    /// Takes back the charge for a write that was admitted here, but then refused.
    pub fn refund(&mut self, driver: &str, bytes: u64) {
        if let Some(full_at) = self.full_at.get_mut(driver) {
            *full_at = full_at.saturating_sub(compute_cost(bytes, self.bytes_per_second));
        }
    }
}

fn compute_cost(bytes: u64, bytes_per_second: u64) -> Duration {
    Duration::from_micros(bytes.max(MIN_COST_BYTES).saturating_mul(1_000_000) / bytes_per_second)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_waits_for_its_own_writes_only() {
        let mut limiter = RateLimiter::new(1 << 20);
        let seconds = Duration::from_secs;

        assert_eq!(limiter.admit("busy", 5 << 20, seconds(0)), Ok(seconds(0)));
        assert_eq!(limiter.admit("busy", 1, seconds(0)), Err(Refusal::Throttled { wait_ms: 4000 }));
        assert_eq!(limiter.admit("other", 1, seconds(0)), Ok(seconds(0)));
        assert_eq!(limiter.admit("busy", 1 << 20, seconds(3)), Ok(seconds(1)));
        assert_eq!(limiter.admit("busy", 1, seconds(5)), Ok(seconds(0)));
    }
}
