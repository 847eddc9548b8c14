//! Linearizable reads with ReadIndex (Ongaro's dissertation, section 6.4), and staleness tracking for other reads.
//!
//! A replica gets the commit index from the leader, then waits until it has applied the log up to that index.

use std::sync::Mutex;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::{LinearizerOption, ReadPolicy, ServerState};
use tepui_std_ext::sync::lock;
use tokio::time::Instant;

use crate::error::ReadError;
use crate::network::Network;
use crate::types::Raft;

/// Waits until everything that was acknowledged before the call is applied here, and returns the applied index.
pub(crate) async fn await_read_index(
    raft: &Raft,
    network: &Network,
    timeout: Duration,
) -> Result<u64, ReadError> {
    let work = async {
        let leader = {
            let metrics = raft.metrics();
            let metrics = metrics.borrow_watched();
            let is_leader = metrics.state == ServerState::Leader;
            let membership = metrics.membership_config.membership();
            let other = metrics.current_leader.and_then(|id| Some((id, membership.get_node(&id)?.clone())));
            if is_leader { None } else { Some(other.ok_or(ReadError::NoLeader)?) }
        };

        let index = match leader {
            None => confirm_read_index(raft, timeout).await.ok_or(ReadError::NoLeader)?,
            Some((id, peer)) => {
                network.read_index(id, &peer, timeout).await.map_err(|e| ReadError::Leader(e.to_string()))?
            }
        };

        let mut metrics = raft.metrics();
        loop {
            let applied = metrics.borrow_watched().last_applied.map(|id| id.index);
            if let Some(applied) = applied.filter(|applied| *applied >= index) {
                return Ok(applied);
            }
            metrics.changed().await.map_err(|_| ReadError::Closed)?;
        }
    };

    tokio::time::timeout(timeout, work).await.unwrap_or(Err(ReadError::TooLate { within: timeout }))
}

/// On the leader, returns the read index after confirming leadership with a quorum. Returns `None` if that fails.
pub(crate) async fn confirm_read_index(raft: &Raft, timeout: Duration) -> Option<u64> {
    let option = LinearizerOption::from(ReadPolicy::ReadIndex).with_wait_timeout(timeout);
    let linearizer = raft.get_read_linearizer(option).await.ok()?;
    Some(linearizer.read_log_id().index())
}

/// Staleness tracker: when a follower was last known to be up to date.
pub(crate) struct StalenessTracker {
    state: Mutex<StalenessState>,
}

#[derive(Default)]
struct StalenessState {
    /// The earliest commit index from the leader that is not applied yet, and when it was received.
    awaited: Option<(Instant, u64)>,
    /// When the latest fully applied commit index was received.
    up_to_date_at: Option<Instant>,
}

impl StalenessState {
    fn advance(&mut self, applied: u64) {
        if let Some((at, _)) = self.awaited.take_if(|(_, committed)| *committed <= applied) {
            self.up_to_date_at = Some(at);
        }
    }
}

impl StalenessTracker {
    pub(crate) fn new() -> StalenessTracker {
        StalenessTracker { state: Mutex::default() }
    }

    /// Records that the leader's commit index was `committed` at `now`, while this replica had applied up to `applied`.
    pub(crate) fn record_commit_index(&self, now: Instant, committed: u64, applied: u64) {
        let mut state = lock(&self.state);
        state.advance(applied);
        if committed <= applied {
            state.up_to_date_at = Some(now);
            state.awaited = None;
        } else {
            state.awaited.get_or_insert((now, committed));
        }
    }

    /// Returns the time since this replica was last known to be up to date, or `None` if it never was.
    pub(crate) fn age(&self, now: Instant, applied: u64) -> Option<Duration> {
        let mut state = lock(&self.state);
        state.advance(applied);
        state.up_to_date_at.map(|at| now.saturating_duration_since(at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn staleness_counts_from_the_last_fully_applied_commit_index() {
        let (staleness, start) = (StalenessTracker::new(), Instant::now());
        let at = |ms| start + Duration::from_millis(ms);
        let age = |now, applied| staleness.age(at(now), applied).map(|age| age.as_millis());
        assert_eq!(age(0, 0), None);
        staleness.record_commit_index(at(10), 5, 3);
        assert_eq!(age(20, 4), None, "not caught up yet");
        assert_eq!(age(30, 5), Some(20), "as of the awaited commit index");
        staleness.record_commit_index(at(40), 5, 5);
        assert_eq!(age(45, 5), Some(5));
        staleness.record_commit_index(at(50), 9, 6);
        staleness.record_commit_index(at(60), 12, 7);
        assert_eq!(age(70, 8), Some(30), "still as of the last fully applied commit index");
        assert_eq!(age(80, 9), Some(30), "as of the earliest commit index that was pending");
        assert_eq!(age(90, 12), Some(40), "no later message confirmed that it is up to date");
    }
}
