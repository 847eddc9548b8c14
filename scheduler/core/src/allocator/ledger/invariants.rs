//! Invariant checks for the role tree: allocation sums and queues. Read-only.

use super::{Client, Ledger};
use crate::allocator::quantities::Quantities;

impl Ledger {
    /// Panics if the sums or queues are inconsistent. For tests.
    pub(crate) fn check_invariants(&self) {
        let unmet: Vec<Quantities> = self.nodes.iter().filter_map(|node| node.unmet_guarantee()).collect();
        let required = unmet.iter().fold(Quantities::default(), |sum, amounts| sum.plus(amounts));
        assert_eq!(required, self.required, "sum of unmet guarantees");
        assert_eq!(
            unmet.iter().filter(|amounts| !amounts.is_zero()).count(),
            self.unmet_count,
            "roles with an unmet guarantee"
        );

        let clients = self.nodes.iter().flat_map(|node| node.clients.iter().flatten());
        assert_eq!(clients.filter(|client| client.properties.own_minimum).count(), self.own_minimums);

        let overlaps = self.check_copies();
        for (index, node) in self.nodes.iter().enumerate() {
            let (client_overlap, child_overlap) = &overlaps[index];
            let clients: Vec<&Client> = node.clients.iter().flatten().collect();
            let own = clients.iter().fold(Quantities::default(), |sum, client| sum.plus(&client.allocated));
            assert_eq!(own.minus(client_overlap), node.own_allocated, "own allocation of '{}'", node.path);

            let children = self.nodes.iter().filter(|child| child.parent == Some(index));
            let sum = children.fold(node.own_allocated, |sum, child| sum.plus(&child.allocated));
            assert_eq!(sum.minus(child_overlap), node.allocated, "allocation of '{}'", node.path);

            assert_eq!(node.queue.len(), clients.iter().filter(|client| client.rank.is_some()).count());
            let is_waiting = !node.queue.is_empty() && !node.parked;
            assert_eq!(node.own_rank.is_some(), is_waiting, "virtual leaf of '{}'", node.path);
            assert_eq!(node.slots.len(), clients.len(), "slots of '{}'", node.path);
            for (rank, slot) in &node.queue {
                let client = node.client(*slot).expect("queued clients exist");
                assert_eq!(client.rank.as_ref(), Some(rank));
            }
        }
    }
}
