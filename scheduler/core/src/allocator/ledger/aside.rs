//! Parked roles: roles that cannot be served are taken out of the sorter's queues.
//!
//! A role is parked either for the duration of one plan or because its quota limit is reached. The latter lasts until
//! an event that could change the result: more room below the limit, or a new or updated client. The planner decides
//! which roles to park.

use super::Ledger;

impl Ledger {
    /// Parks a role for the duration of a plan, or unparks it. Does not affect its descendants.
    pub(crate) fn bench(&mut self, node: usize, benched: bool) {
        if self.nodes[node].benched != benched {
            self.edit(node).benched = benched;
            self.resort_upwards(node);
        }
    }

    /// Parks a role whose limit is reached, until that may have changed. Does not affect its descendants.
    pub(crate) fn bench_spent(&mut self, node: usize) {
        self.bench(node, true);
        let top = self.nodes[node].top;
        self.edit(top).spent.push(node);
    }

    /// Unparks the roles parked at this top-level role's limit, after a change in its subtree that may have made room.
    /// The next plan checks them again.
    pub(super) fn wake(&mut self, top: usize) {
        for node in std::mem::take(&mut self.edit(top).spent) {
            self.bench(node, false);
        }
    }

    /// Like [`Ledger::wake`], for all roles.
    pub(crate) fn wake_all(&mut self) {
        for node in 0..self.nodes.len() {
            self.wake(node);
        }
    }

    /// Returns all parked roles.
    pub(crate) fn benched(&self) -> impl Iterator<Item = usize> {
        self.nodes.iter().enumerate().filter(|(_, node)| node.benched).map(|(index, _)| index)
    }
}
