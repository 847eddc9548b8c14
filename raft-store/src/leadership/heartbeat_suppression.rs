//! Heartbeat suppression for a leader that gets no responses from a quorum.
//!
//! In an asymmetric partition, such a leader's heartbeats may still arrive and keep the followers from electing a
//! working leader. This is a pure state machine: the time and the Raft state are passed in.

use std::time::Duration;

use tokio::time::Instant;

/// After one timeout without a quorum response, suppresses heartbeats for another timeout and then tries again.
pub(crate) struct HeartbeatSuppression {
    timeout: Duration,
    /// Start of the current wait for a quorum response.
    waiting_since: Option<Instant>,
    until: Option<Instant>,
}

impl HeartbeatSuppression {
    pub(crate) fn new(timeout: Duration) -> HeartbeatSuppression {
        HeartbeatSuppression { timeout, waiting_since: None, until: None }
    }

    /// Returns whether to suppress heartbeats now. `quorum_acked_at` is the send time of the latest message that a
    /// quorum acknowledged.
    pub(crate) fn update(
        &mut self,
        now: Instant,
        is_raft_leader: bool,
        quorum_acked_at: Option<Instant>,
    ) -> bool {
        let has_quorum = quorum_acked_at.is_some_and(|at| now.saturating_duration_since(at) < self.timeout);
        if !is_raft_leader || has_quorum {
            self.waiting_since = if is_raft_leader { quorum_acked_at } else { None };
            self.until = None;
            return false;
        }

        if let Some(until) = self.until {
            if now < until {
                return true;
            }
            // No other replica took over, perhaps because none is up yet.
            self.until = None;
            self.waiting_since = None;
        }

        let since = *self.waiting_since.get_or_insert(now);
        if now.saturating_duration_since(since) >= self.timeout {
            self.until = Some(now + self.timeout);
        }
        self.until.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Fixture {
        suppression: HeartbeatSuppression,
        started_at: Instant,
    }

    impl Fixture {
        fn new() -> Fixture {
            Fixture {
                suppression: HeartbeatSuppression::new(Duration::from_millis(1_000)),
                started_at: Instant::now(),
            }
        }

        fn update(&mut self, now: u64, is_raft_leader: bool, quorum_acked_at: Option<u64>) -> bool {
            let at = |ms| self.started_at + Duration::from_millis(ms);
            self.suppression.update(at(now), is_raft_leader, quorum_acked_at.map(at))
        }
    }

    #[test]
    fn a_follower_or_a_leader_with_a_quorum_is_never_suppressed() {
        let mut fixture = Fixture::new();
        for now in (0..10_000).step_by(100) {
            assert!(!fixture.update(now, true, Some(now.saturating_sub(500))), "{now}");
        }
        for now in (10_000..20_000).step_by(100) {
            assert!(!fixture.update(now, false, None), "{now}");
        }
    }

    #[test]
    fn suppression_starts_when_the_last_response_is_too_old() {
        let mut fixture = Fixture::new();
        assert!(!fixture.update(500, true, Some(490)));
        assert!(!fixture.update(1_489, true, Some(490)));
        assert!(fixture.update(1_490, true, Some(490)));
        assert!(fixture.update(2_489, true, Some(490)));
        assert!(!fixture.update(2_490, true, Some(490)), "tries again");
        assert!(!fixture.update(3_489, true, Some(490)));
        assert!(fixture.update(3_490, true, Some(490)));
    }

    #[test]
    fn a_leader_without_responses_alternates_suppression_and_retry() {
        let mut fixture = Fixture::new();
        let suppressed: Vec<u64> =
            (0..6_000).step_by(100).filter(|now| fixture.update(*now, true, None)).collect();
        let expected: Vec<u64> =
            (1_000..2_000).chain(3_000..4_000).chain(5_000..6_000).step_by(100).collect();
        assert_eq!(suppressed, expected);
    }

    #[test]
    fn a_response_or_the_loss_of_leadership_ends_the_suppression() {
        for ended in [true, false] {
            let mut fixture = Fixture::new();
            fixture.update(0, true, None);
            assert!(fixture.update(1_000, true, None));
            assert!(!fixture.update(1_100, ended, ended.then_some(1_090)));
            assert!(!fixture.update(1_200, true, ended.then_some(1_090)), "a new wait begins");
        }
    }
}
