//! Freshness of the list of problems. Unknown is not healthy: only a leader's recent, complete analysis can show that
//! there are none.

use std::time::{Duration, Instant};

use tepui_std_ext::sync::lock;

use super::Monitor;
use super::object::Subject;
use super::problem::{self, Cause, Problem};

/// An analysis is stale if the next one is this much overdue.
const MAX_ANALYSIS_DELAY: Duration = Duration::from_secs(8);
/// What a new leader has not learned by this time is a problem of its own.
const MAX_SETTLING_TIME: Duration = Duration::from_secs(20);
/// Less than the time for which the CLI waits for a leader's response.
const MAX_REQUEST_WAIT: Duration = Duration::from_millis(1500);
const POLL_INTERVAL: Duration = Duration::from_millis(25);

#[derive(Default)]
pub(super) struct Freshness {
    stale_at: Option<Instant>,
    /// The epoch in which this master led at the last analysis, and the time of its first one.
    leadership: Option<(u64, Instant)>,
    /// Whether it has learned what its predecessor knew.
    is_settled: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum Gap {
    NotLeading,
    Settling,
    Stale,
}

impl Freshness {
    /// Notes an analysis, which the next one follows after `pause`.
    pub(super) fn record(
        &mut self,
        led_epoch: Option<u64>,
        is_complete: bool,
        now: Instant,
        pause: Duration,
    ) {
        if self.leadership.map(|(epoch, _)| epoch) != led_epoch {
            self.leadership = led_epoch.map(|epoch| (epoch, now));
            self.is_settled = false;
        }

        self.is_settled |=
            is_complete || self.leadership.is_some_and(|(_, since)| now >= since + MAX_SETTLING_TIME);
        self.stale_at = Some(now + pause + MAX_ANALYSIS_DELAY);
    }

    pub(super) fn is_settled_leader(&self) -> bool {
        self.leadership.is_some() && self.is_settled
    }

    fn find_gap(&self, led_epoch: Option<u64>, now: Instant) -> Option<Gap> {
        if led_epoch.is_none() {
            Some(Gap::NotLeading)
        } else if self.stale_at.is_some_and(|stale_at| now >= stale_at) {
            Some(Gap::Stale)
        } else if self.leadership.map(|(epoch, _)| epoch) != led_epoch || !self.is_settled {
            Some(Gap::Settling)
        } else {
            None
        }
    }
}

fn find_gap(monitor: &Monitor) -> Option<Gap> {
    let led_epoch =
        monitor.node.applied_state.local().map(|_| monitor.node.applied_state.latest().registry.epoch);
    lock(&monitor.freshness).find_gap(led_epoch, Instant::now())
}

/// Gives a new leader a moment to complete its first analysis.
pub(crate) async fn wait_until_settled(monitor: &Monitor) {
    let deadline = tokio::time::Instant::now() + MAX_REQUEST_WAIT;
    while find_gap(monitor) == Some(Gap::Settling) && tokio::time::Instant::now() < deadline {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Reports that this master's list of problems may be incomplete.
pub(super) fn check(monitor: &Monitor) -> Option<Problem> {
    let (reason, remedy) = match find_gap(monitor)? {
        Gap::NotLeading => {
            ("has no response from the leader", "Retry. If this lasts, check the link to the leader.")
        }
        Gap::Settling => {
            ("has just become the leader, and is still collecting reports", "Retry in a few seconds.")
        }
        Gap::Stale => (
            "has stopped analyzing the cluster",
            "Check its disk and CPU load, or run `tepui raft transfer`.",
        ),
    };

    let why = format!("master {} ({}) {reason}", monitor.node.info.node_id, monitor.node.info.api_address);
    let cause = Cause::new(&why, remedy, "tepui raft status");
    Some(Problem::new(
        problem::STATUS_UNKNOWN,
        Subject::cluster(),
        "may have problems that are not listed",
        cause,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_recent_complete_analysis_of_this_leadership_counts() {
        let now = Instant::now();
        let mut freshness = Freshness::default();
        freshness.record(None, true, now, Duration::ZERO);
        assert_eq!(freshness.find_gap(None, now), Some(Gap::NotLeading));
        assert_eq!(freshness.find_gap(Some(1), now), Some(Gap::Settling));

        for (is_complete, gap) in [(false, Some(Gap::Settling)), (true, None), (false, None)] {
            freshness.record(Some(1), is_complete, now, Duration::ZERO);
            assert_eq!(freshness.find_gap(Some(1), now), gap);
        }
        assert_eq!(freshness.find_gap(Some(1), now + MAX_ANALYSIS_DELAY), Some(Gap::Stale));

        for (at, gap) in [(now, Some(Gap::Settling)), (now + MAX_SETTLING_TIME, None)] {
            freshness.record(Some(3), false, at, Duration::ZERO);
            assert_eq!(freshness.find_gap(Some(3), at), gap);
        }
    }
}
