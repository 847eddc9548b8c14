//! Waiting policy: how long a change that the table refuses may wait for an older change from another partition.
//!
//! It waits while any partition has unread messages. After that, the older change may still be on its way to the topic,
//! so it gets a few more attempts. Their count is not stored: a job that has stopped reads on when it is resumed.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The time between two attempts that count.
pub(crate) const WAITING_RETRY_INTERVAL: Duration = Duration::from_secs(5);
const MAX_ATTEMPTS: u32 = 6;

/// The attempts at each waiting key since the whole topic was read.
#[derive(Default)]
pub(super) struct WaitingAttempts {
    counts: BTreeMap<String, u32>,
    counted_at: Option<Instant>,
}

impl WaitingAttempts {
    /// Records an attempt at the `waiting` keys, and forgets the others.
    pub(super) fn record<'a>(
        &mut self,
        waiting: impl Iterator<Item = &'a str>,
        is_caught_up: bool,
        now: Instant,
    ) {
        let counts = is_caught_up && self.counted_at.is_none_or(|at| now >= at + WAITING_RETRY_INTERVAL);
        if counts {
            self.counted_at = Some(now);
        }

        let previous = std::mem::take(&mut self.counts);
        for key in waiting {
            self.counts.insert(key.to_owned(), previous.get(key).copied().unwrap_or(0) + u32::from(counts));
        }
    }

    pub(super) fn may_wait(&self, key: &str) -> bool {
        self.counts.get(key).is_none_or(|count| *count < MAX_ATTEMPTS)
    }

    /// Returns whether a change has waited longer than the usual skew between partitions explains.
    pub(super) fn is_overdue(&self) -> bool {
        self.counts.values().any(|count| *count > 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_spaced_attempts_without_a_backlog_use_up_the_wait() {
        let start = Instant::now();
        let mut attempts = WaitingAttempts::default();
        for step in 0..20 {
            attempts.record(["a"].into_iter(), false, start + WAITING_RETRY_INTERVAL * step);
            attempts.record(["a"].into_iter(), true, start);
        }
        assert!(attempts.may_wait("a") && !attempts.is_overdue());

        for step in 1..MAX_ATTEMPTS {
            attempts.record(["a", "b"].into_iter(), true, start + WAITING_RETRY_INTERVAL * step);
        }
        assert!(!attempts.may_wait("a") && attempts.may_wait("b") && attempts.is_overdue());

        attempts.record(std::iter::empty(), true, start);
        assert!(attempts.may_wait("a") && !attempts.is_overdue());
    }
}
