//! Leadership transfer: chooses a successor and waits for it to take over.
//!
//! A transfer takes milliseconds, while an election takes hundreds. It copies no data: the successor is a voter that
//! already has the log.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;

use crate::config::NodeId;
use crate::error::HandOverError;
use crate::leadership::Gate;
use crate::membership::answering;
use crate::types::{Metrics, Raft};

/// A leader with a slow or nearly full disk starts a transfer only if a voter lags by at most this many entries, which
/// can be sent and synced well within the transfer timeout.
const IN_STEP: u64 = 1_000;
/// Time the successor gets before the others hold an election, in multiples of `fresh` (two election timeouts).
const OFFICE: u32 = 2;

/// See [`RaftStore::hand_over`](crate::RaftStore::hand_over).
pub(crate) async fn hand_over(
    raft: &Raft,
    gate: &Arc<Gate>,
    me: NodeId,
    named: Option<NodeId>,
    fresh: Duration,
    within: Duration,
) -> Result<NodeId, HandOverError> {
    if let Some(named) = named {
        await_answer(raft, me, named, fresh).await;
    }
    let (successor, term) = {
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        if metrics.state != ServerState::Leader {
            return Err(HandOverError::NotLeading { leader: gate.other_leader() });
        }
        let unfit = gate.health().unfit_peers();
        let fit = match named {
            Some(named) => Some(check(&metrics, me, named, fresh, &unfit)?),
            None => choose(&metrics, me, fresh, &unfit),
        };
        let successor = fit.or_else(|| choose(&metrics, me, fresh, &BTreeSet::new()));
        (successor.ok_or(HandOverError::NoCandidate)?, metrics.current_term)
    };
    // Raft accepts no commands from here on, so stop reporting this replica as the leader.
    let _closed = Closed::new(gate);
    tracing::info!(to = successor, "transferring leadership");
    raft.trigger().transfer_leader(successor).await.map_err(|e| HandOverError::Failed(e.to_string()))?;
    let office = within.min(OFFICE * fresh);
    if let Ok(led) = tokio::time::timeout(office, other_leads(raft, me, term)).await {
        return led;
    }
    // Openraft cannot cancel a transfer: it rejects every command in this term, while its heartbeats suppress
    // elections. Stop the heartbeats now, however long the caller's timeout is.
    gate.abdicate(term);
    let late = tokio::time::timeout(within.saturating_sub(office), other_leads(raft, me, term)).await;
    late.unwrap_or(Err(HandOverError::TimedOut { to: successor, within_ms: within.as_millis() }))
}

/// Waits until another replica is the leader. Fails if this replica is re-elected in a later term, or if it has been
/// removed (by a change that it completed for a dead leader), because a removed replica never learns the new leader.
async fn other_leads(raft: &Raft, me: NodeId, term: u64) -> Result<NodeId, HandOverError> {
    let mut metrics = raft.metrics();
    loop {
        let (leader, now, is_voter) = {
            let metrics = metrics.borrow_watched();
            let is_voter = metrics.membership_config.voter_ids().any(|voter| voter == me);
            (metrics.current_leader, metrics.current_term, is_voter)
        };
        match leader {
            Some(leader) if leader != me => return Ok(leader),
            Some(_) if now > term => {
                return Err(HandOverError::Failed("this replica was re-elected".to_owned()));
            }
            _ if !is_voter => {
                return Err(HandOverError::Failed("this replica was removed during the transfer".to_owned()));
            }
            _ => {}
        }
        metrics.changed().await.map_err(|_| HandOverError::Failed("the store stopped".to_owned()))?;
    }
}

/// Waits up to `fresh` for a heartbeat response from `named`. A newly elected leader has not heard from every voter
/// yet.
async fn await_answer(raft: &Raft, me: NodeId, named: NodeId, fresh: Duration) {
    let mut metrics = raft.metrics();
    let heard = async {
        loop {
            {
                let now = metrics.borrow_watched();
                let is_voter = now.membership_config.voter_ids().any(|voter| voter == named);
                let waits = now.state == ServerState::Leader && is_voter && named != me;
                if !waits || answering(&now, me, fresh).contains(&named) {
                    return;
                }
            }
            if metrics.changed().await.is_err() {
                return;
            }
        }
    };
    // The caller checks the outcome.
    drop(tokio::time::timeout(fresh, heard).await);
}

/// Returns whether a voter with a healthy disk could take over immediately. A lagging voter does not qualify: the
/// cluster would be unavailable until it caught up.
pub(crate) fn has_fit_successor(raft: &Raft, gate: &Gate, me: NodeId, fresh: Duration) -> bool {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    let chosen = choose(&metrics, me, fresh, &gate.health().unfit_peers());
    chosen.is_some_and(|chosen| {
        let matched =
            metrics.replication.as_ref().and_then(|matched| matched.get(&chosen).copied().flatten());
        let reached = matched.map_or(0, |id| id.index);
        reached.saturating_add(IN_STEP) >= metrics.last_log_index.unwrap_or(0)
    })
}

/// Checks that the requested replica can take over.
fn check(
    metrics: &Metrics,
    me: NodeId,
    named: NodeId,
    fresh: Duration,
    not: &BTreeSet<NodeId>,
) -> Result<NodeId, HandOverError> {
    let unfit = |reason: &str| Err(HandOverError::Unfit { to: named, reason: reason.to_owned() });
    if named == me {
        return unfit("it is already the leader");
    }
    if metrics.membership_config.membership().get_node(&named).is_none() {
        return unfit("it is not a member");
    }
    if !metrics.membership_config.voter_ids().any(|voter| voter == named) {
        return unfit("it has no vote");
    }
    if !answering(metrics, me, fresh).contains(&named) {
        return unfit("it does not respond");
    }
    if not.contains(&named) {
        return unfit("its disk is slow or nearly full");
    }
    Ok(named)
}

/// Returns the voter with the longest log among those that responded to a recent heartbeat.
fn choose(metrics: &Metrics, me: NodeId, fresh: Duration, not: &BTreeSet<NodeId>) -> Option<NodeId> {
    let answering = answering(metrics, me, fresh);
    let replication = metrics.replication.as_ref()?;
    metrics
        .membership_config
        .voter_ids()
        .filter(|id| *id != me && !not.contains(id))
        .filter(|id| answering.contains(id))
        .max_by_key(|id| (replication.get(id).copied().flatten(), std::cmp::Reverse(*id)))
}

/// Guard that keeps this replica from being reported as the leader until it is dropped.
struct Closed {
    gate: Arc<Gate>,
}

impl Closed {
    fn new(gate: &Arc<Gate>) -> Closed {
        gate.hand_over(true);
        Closed { gate: Arc::clone(gate) }
    }
}

impl Drop for Closed {
    fn drop(&mut self) {
        self.gate.hand_over(false);
    }
}
