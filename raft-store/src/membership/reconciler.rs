//! Membership reconciler: a background task on every replica.
//!
//! On the leader it completes interrupted membership changes and binds members to their data directories. On a replica
//! that hears from no leader it asks the peers whether the replica is still a member. `membership.rs` makes the changes
//! and `view.rs` interprets the responses.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use openraft::async_runtime::watch::WatchReceiver;

use crate::config::NodeId;
use crate::leadership::LeadershipGate;
use crate::membership::MembershipChanger;
use crate::membership::view::MembershipView;
use crate::network::Network;
use crate::status::Leadership;
use crate::store::is_changing;
use crate::types::Raft;

const RECONCILE_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout of a change made by the reconciler. The change is retried later.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
/// After this long without a message from a leader, a replica checks its membership with its peers. Also the interval
/// between those checks.
const LEADERLESS_CHECK_INTERVAL: Duration = Duration::from_secs(3);
const HELLO_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct MembershipReconciler {
    pub(crate) me: NodeId,
    pub(crate) raft: Raft,
    pub(crate) gate: Arc<LeadershipGate>,
    pub(crate) view: MembershipView,
    pub(crate) changer: MembershipChanger,
    pub(crate) network: Network,
}

impl MembershipReconciler {
    pub(crate) async fn run(self) {
        let mut leadership = self.gate.watch();
        loop {
            let is_leader = matches!(*leadership.borrow_and_update(), Leadership::Leading(_));
            if is_leader {
                if let Err(error) = self.changer.reconcile(CHANGE_TIMEOUT).await {
                    tracing::debug!(%error, "failed to reconcile the membership");
                }
            } else if self.gate.leader_contact_age() > LEADERLESS_CHECK_INTERVAL {
                self.check_own_membership().await;
                tokio::time::sleep(LEADERLESS_CHECK_INTERVAL - RECONCILE_INTERVAL).await;
            }

            if self.are_moves_committed()
                && let Some(moves) = self.view.replace_moves(None)
            {
                drop(crate::env::blocking::run(move || moves.delete()).await);
            }

            tokio::select! {
                biased;
                () = tokio::time::sleep(RECONCILE_INTERVAL) => {}
                () = self.view.await_unbound() => {}
                changed = leadership.changed() => if changed.is_err() { return },
            }
        }
    }

    fn are_moves_committed(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let latest = &metrics.membership_config;
        latest.log_id().is_some()
            && !is_changing(&metrics)
            && self.view.moved_records(latest.membership()).is_empty()
    }

    async fn check_own_membership(&self) {
        let others: Vec<_> = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            let nodes = metrics.membership_config.membership().nodes();
            nodes.filter(|(id, _)| **id != self.me).map(|(id, record)| (*id, record.clone())).collect()
        };
        join_all(others.iter().map(|(id, record)| self.network.send_hello(*id, record, HELLO_TIMEOUT))).await;
    }
}
