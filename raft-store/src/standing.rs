//! Candidacy policy: decides whether this replica campaigns in elections.
//!
//! A replica whose disk is slow or nearly full waits long enough for the others to elect a leader. Then it campaigns
//! anyway, since it may be the only one that can win. This is a pure state machine: the time and the observations are
//! passed in.

use std::time::Duration;

use tokio::time::Instant;

/// Maximum election timeouts until every other replica has campaigned: none may during the first, and all do during the
/// second.
const ALL_STOOD: u32 = 2;
/// Twice as long, to allow for a split vote.
const ALL_FAILED: u32 = 4;

/// State of the candidacy policy.
pub(crate) struct Standing {
    longest: Duration,
    /// When there last was a leader: this replica or one that it heard from.
    led: Instant,
    stands: bool,
}

impl Standing {
    /// `longest` is the maximum election timeout.
    pub(crate) fn new(longest: Duration, now: Instant) -> Standing {
        Standing { longest, led: now, stands: true }
    }

    /// Returns whether this replica should campaign, if that has changed. `heard` is when it last accepted a leader's
    /// message, and `ahead` when it last denied a vote because its own log is more up to date.
    pub(crate) fn look(
        &mut self,
        now: Instant,
        unfit: bool,
        in_office: bool,
        heard: Option<Instant>,
        ahead: Option<Instant>,
    ) -> Option<bool> {
        let last = if in_office { Some(now) } else { heard };
        self.led = last.map_or(self.led, |last| last.max(self.led));
        let leaderless = now.saturating_duration_since(self.led);
        // That candidate cannot win without this replica's vote, and will not get it.
        let wanted = ahead.is_some_and(|at| at > self.led) && leaderless >= self.longest * ALL_STOOD;
        let stands = !unfit || in_office || wanted || leaderless >= self.longest * ALL_FAILED;
        (std::mem::replace(&mut self.stands, stands) != stands).then_some(stands)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Play {
        standing: Standing,
        begun: Instant,
        stands: bool,
    }

    impl Play {
        fn new() -> Play {
            let begun = Instant::now();
            Play { standing: Standing::new(Duration::from_millis(150), begun), begun, stands: true }
        }

        fn look(
            &mut self,
            now: u64,
            unfit: bool,
            office: bool,
            heard: Option<u64>,
            ahead: Option<u64>,
        ) -> bool {
            let at = |ms| self.begun + Duration::from_millis(ms);
            let told = self.standing.look(at(now), unfit, office, heard.map(at), ahead.map(at));
            if let Some(stands) = told {
                assert_ne!(stands, self.stands, "reported without a change");
                self.stands = stands;
            }
            self.stands
        }
    }

    #[test]
    fn a_healthy_replica_always_campaigns() {
        let mut play = Play::new();
        for now in (0..5_000).step_by(30) {
            assert!(play.look(now, false, now > 3_000, Some(now / 2), None), "{now}");
        }
    }

    #[test]
    fn an_unfit_replica_waits_until_the_others_had_time_to_elect() {
        let mut play = Play::new();
        assert!(!play.look(10, true, false, None, None), "not at the start either");
        assert!(!play.look(1_000, true, false, Some(990), None));
        assert!(!play.look(1_580, true, false, Some(990), None));
        assert!(play.look(1_590, true, false, Some(990), None));
        assert!(!play.look(1_600, true, false, Some(1_595), None), "there is a leader");
        assert!(play.look(1_610, false, false, Some(1_595), None), "fit again");
    }

    #[test]
    fn its_own_leadership_counts_as_having_a_leader() {
        let mut play = Play::new();
        assert!(play.look(5_000, true, true, None, None));
        assert!(!play.look(5_010, true, false, None, None));
        assert!(play.look(5_600, true, false, None, None));
    }

    #[test]
    fn an_unfit_replica_with_the_longest_log_waits_only_one_round() {
        let mut play = Play::new();
        assert!(!play.look(1_400, true, false, Some(990), Some(900)), "that was before the last leader");
        assert!(!play.look(1_410, true, false, Some(1_200), Some(1_405)));
        assert!(!play.look(1_499, true, false, Some(1_200), Some(1_405)));
        assert!(play.look(1_500, true, false, Some(1_200), Some(1_405)));
        assert!(!play.look(1_600, true, false, Some(1_590), Some(1_405)));
    }
}
