//! Computes each role's probability of being drawn first by the random sorter. The drawing itself is in `lots`.

use super::{Ledger, ROOT};

impl Ledger {
    /// Returns every role with a queued framework, including parked roles, and its probability.
    ///
    /// A role gets a fraction of its parent's probability: its weight divided by the total weight of the parent's
    /// children that have a queued framework in their subtree. The parent's own frameworks count as one such child.
    pub(crate) fn chances(&self) -> Vec<(usize, f64)> {
        let mut waits = vec![false; self.nodes.len()];
        let mut sums = vec![0.0; self.nodes.len()];
        for (index, _) in self.nodes.iter().enumerate().filter(|(_, node)| !node.queue.is_empty()) {
            // A virtual leaf always has weight one.
            sums[index] += 1.0;
            let mut at = Some(index);
            while let Some(below) = at.filter(|below| *below != ROOT && !waits[*below]) {
                waits[below] = true;
                at = self.nodes[below].parent;
                if let Some(parent) = at {
                    sums[parent] += self.nodes[below].weight.to_f64();
                }
            }
        }
        let waiting = self.nodes.iter().enumerate().filter(|(_, node)| !node.queue.is_empty());
        waiting
            .map(|(index, _)| {
                let mut chance = 1.0 / sums[index];
                let mut at = index;
                while let Some(parent) = self.nodes[at].parent {
                    chance *= self.nodes[at].weight.to_f64() / sums[parent];
                    at = parent;
                }
                (index, chance)
            })
            .collect()
    }
}
