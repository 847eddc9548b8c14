//! Health record of one peer: the state of the probes to it, and its latest report.
//!
//! Times are those of the health table's clock, which stops while this process is paused.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::facts::Fault;
use crate::config::NodeId;
use crate::disk::commit_meter::DiskLatency;

/// A shorter wait is no fault.
pub(crate) const FAULT_AFTER: Duration = Duration::from_secs(3);
/// A longer wait keeps a member from offering to lead. It is well below [`FAULT_AFTER`], so that a fault that hits all
/// members has ended their offers before the leader looks for one.
pub(super) const DOUBT_AFTER: Duration = Duration::from_millis(1500);
const ROUND_TRIP_SAMPLES: usize = 10;

/// What a member says about itself, in each probe and each response.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HealthReport {
    pub(crate) fault: Option<Fault>,
    pub(crate) can_lead: bool,
    /// Whether its clients could not reach it when it last led.
    pub(crate) avoids_leading: bool,
    pub(crate) disk: DiskLatency,
    pub(crate) committed: Option<u64>,
    /// The peers that respond to its probes.
    pub(crate) reached: BTreeSet<NodeId>,
    /// Why its probes to the others fail.
    pub(crate) link_faults: BTreeMap<NodeId, Fault>,
    /// The term whose leader it wants replaced.
    pub(crate) complaint: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ProbeSize {
    /// Fits any packet, and shares the connection of heartbeats and votes.
    Small,
    /// Fills a packet in each direction.
    Large,
}

/// The outcome of a probe. A release before 0.4.0 responds without a report.
pub(crate) type ProbeOutcome = Result<Option<HealthReport>, Fault>;

#[derive(Default)]
pub(super) struct PeerRecord {
    /// When the oldest probe was sent that no response has followed.
    silent_since: Option<Duration>,
    /// The same, counting only large probes.
    large_since: Option<Duration>,
    /// Why the latest small probe failed.
    pub(super) failure: Option<Fault>,
    responded_at: Option<Duration>,
    report: Option<(Duration, HealthReport)>,
    pub(super) round_trips: VecDeque<Duration>,
    position: Option<u64>,
    behind_since: Option<Duration>,
}

impl PeerRecord {
    pub(super) fn begin_probe(&mut self, now: Duration, size: ProbeSize) {
        self.silent_since.get_or_insert(now);
        if size == ProbeSize::Large {
            self.large_since.get_or_insert(now);
        }
    }

    pub(super) fn end_probe(
        &mut self,
        now: Duration,
        size: ProbeSize,
        elapsed: Duration,
        outcome: ProbeOutcome,
    ) {
        let report = match outcome {
            Ok(report) => report,
            Err(fault) => {
                if size == ProbeSize::Small {
                    self.failure = Some(fault);
                }
                return;
            }
        };

        // While nothing got through, the large probes did not fail because of their size.
        if size == ProbeSize::Large || self.silence(now) >= DOUBT_AFTER {
            self.large_since = None;
        }
        self.silent_since = None;
        self.failure = None;
        self.responded_at = Some(now);
        self.report = report.map(|report| (now, report));

        self.round_trips.push_back(elapsed);
        if self.round_trips.len() > ROUND_TRIP_SAMPLES {
            self.round_trips.pop_front();
        }
    }

    pub(super) fn record_report(&mut self, now: Duration, report: HealthReport) {
        self.report = Some((now, report));
    }

    /// Compares the peer's log with `committed`. Only a leader knows the `matched` index.
    pub(super) fn record_position(&mut self, now: Duration, matched: Option<u64>, committed: Option<u64>) {
        let reported = self.report(now).map(|report| report.committed.unwrap_or(0));
        let position = matched.or(reported);

        if position.is_some() && position == self.position && position < committed && self.responds(now) {
            self.behind_since.get_or_insert(now);
        } else {
            self.behind_since = None;
        }
        self.position = position;
    }

    /// Returns the latest report, if it is recent.
    pub(super) fn report(&self, now: Duration) -> Option<&HealthReport> {
        let (at, report) = self.report.as_ref()?;
        (now.saturating_sub(*at) < DOUBT_AFTER).then_some(report)
    }

    /// Returns the fault in the latest report, however old that is.
    pub(super) fn last_fault(&self) -> Option<Fault> {
        self.report.as_ref()?.1.fault
    }

    /// A peer of an earlier release sends no report, and so cannot decline.
    pub(super) fn offers_to_lead(&self, now: Duration) -> bool {
        self.report.is_none() || self.report(now).is_some_and(|report| report.can_lead)
    }

    pub(super) fn responds(&self, now: Duration) -> bool {
        let heard_at = self.responded_at.max(self.report.as_ref().map(|(at, _)| *at));
        !self.has_exited() && heard_at.is_some_and(|at| now.saturating_sub(at) < FAULT_AFTER)
    }

    /// Returns whether it refuses connections, and has sent nothing since it last accepted one.
    pub(super) fn has_exited(&self) -> bool {
        self.failure == Some(Fault::Stopped) && self.report.as_ref().map(|(at, _)| *at) <= self.silent_since
    }

    /// Returns whether small messages get through.
    pub(super) fn is_reached(&self, now: Duration) -> bool {
        self.responded_at.is_some() && self.failure.is_none() && self.silence(now) < DOUBT_AFTER
    }

    /// Returns whether it could store an entry of this replica, with no wait as long as `limit`.
    pub(super) fn can_replicate(&self, now: Duration, limit: Duration) -> bool {
        self.large_silence(now) < limit && self.report(now).is_none_or(|report| report.disk.stall < limit)
    }

    /// Returns the shortest recent round trip. The first few include handshakes, and do not suffice.
    pub(super) fn round_trip(&self) -> Option<Duration> {
        if self.round_trips.len() < ROUND_TRIP_SAMPLES {
            return None;
        }
        self.round_trips.iter().copied().min()
    }

    pub(super) fn silence(&self, now: Duration) -> Duration {
        measure_since(self.silent_since, now)
    }

    pub(super) fn large_silence(&self, now: Duration) -> Duration {
        measure_since(self.large_since, now)
    }

    pub(super) fn replication_stall(&self, now: Duration) -> Duration {
        measure_since(self.behind_since, now)
    }
}

fn measure_since(start: Option<Duration>, now: Duration) -> Duration {
    now.saturating_sub(start.unwrap_or(now))
}
