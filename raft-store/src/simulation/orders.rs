//! Simulated operator actions: leadership transfers, snapshots, and adding and removing members.
//!
//! `World` decides when each action runs.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use super::machine::lock;
use super::replica::{Keeping, Replica, peer};
use super::world::World;

/// Timeout of an operator action, in milliseconds.
const ORDER_MS: u64 = 3_000;

/// Counters of completed and running operator actions.
#[derive(Default)]
pub(super) struct Orders {
    pub(super) hand_overs: u64,
    pub(super) member_changes: u64,
    pub(super) under_way: u64,
}

/// Operator actions.
impl World {
    fn order<F>(&mut self, id: u64, work: impl FnOnce(crate::RaftStore, Arc<Mutex<Orders>>) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let Some(process) = self.replicas.get(&id).and_then(|r| r.process.as_ref()) else { return };
        let under_way = UnderWay::new(&self.orders);
        let work = work(process.store.clone(), Arc::clone(&self.orders));
        process.spawn(async move {
            work.await;
            drop(under_way);
        });
    }

    pub(super) fn order_hand_over(&mut self) {
        let Some(id) = self.leading().keys().next().copied() else { return };
        self.order(id, |store, orders| async move {
            if store.hand_over(Duration::from_millis(ORDER_MS)).await.is_ok() {
                lock(&orders).hand_overs += 1;
            }
        });
    }

    pub(super) fn order_snapshot(&mut self, id: u64) {
        self.order(id, |store, _| async move {
            let taken = store.trigger_snapshot();
            drop(tokio::time::timeout(Duration::from_millis(ORDER_MS), taken).await);
        });
    }

    pub(super) fn order_add(&mut self) {
        let Some(leader) = self.leading().keys().next().copied() else { return };
        let id = self.next_id;
        self.next_id += 1;
        let (folder, keeping) = (self.dir.0.join(id.to_string()), Keeping::of_run(self.report.seed));
        self.replicas.insert(id, Replica::new(id, folder, self.dice.number(), keeping));
        if let Err(text) = self.start(id) {
            return lock(&self.checks).fail(text);
        }
        self.order(leader, move |store, orders| async move {
            if store.add_member(id, peer(id), Duration::from_millis(ORDER_MS)).await.is_ok() {
                lock(&orders).member_changes += 1;
            }
        });
    }

    /// Returns whether the replica's requested removal was committed, or its addition never was and a higher node ID
    /// has been assigned since. `voters` alone is not enough, because it may come from a stale leader.
    pub(super) fn has_no_place(&self, id: u64) -> bool {
        let mut running = self.replicas.values().filter_map(|replica| replica.process.as_ref());
        let applied = running.any(|process| {
            let members = process.store.members().borrow().clone();
            id <= members.newest && !members.list.contains_key(&id)
        });
        let removed = self.ordered_away.contains(&id) && (applied || !self.voters.contains(&id));
        removed || (applied && !self.seated.contains(&id))
    }

    pub(super) fn order_remove(&mut self) {
        let Some(leader) = self.leading().keys().next().copied() else { return };
        let candidates: Vec<u64> = self.voters.iter().copied().filter(|id| *id != leader).collect();
        let Some(id) = self.dice.one_of(&candidates) else { return };
        self.ordered_away.insert(id);
        self.order(leader, move |store, orders| async move {
            if store.remove_member(id, Duration::from_millis(ORDER_MS)).await.is_ok() {
                lock(&orders).member_changes += 1;
            }
        });
    }
}

/// Guard that counts an action as running until it is dropped.
struct UnderWay(Arc<Mutex<Orders>>);

impl UnderWay {
    fn new(orders: &Arc<Mutex<Orders>>) -> UnderWay {
        lock(orders).under_way += 1;
        UnderWay(Arc::clone(orders))
    }
}

impl Drop for UnderWay {
    fn drop(&mut self) {
        lock(&self.0).under_way -= 1;
    }
}
