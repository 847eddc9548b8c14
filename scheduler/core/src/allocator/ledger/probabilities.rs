//! Computes each role's probability of being drawn first by the random sorter. The draw is in `random_sorter`.

use super::{Ledger, ROOT};

impl Ledger {
    /// Returns every role with a queued framework, including parked roles, and its probability.
    ///
    /// A role gets a fraction of its parent's probability: its weight divided by the total weight of the parent's
    /// children that have a queued framework in their subtree. The parent's own frameworks count as one such child.
    pub(crate) fn probabilities(&self) -> Vec<(usize, f64)> {
        // For each role, sum the weights of its waiting children.
        let mut is_waiting = vec![false; self.nodes.len()];
        let mut sums = vec![0.0; self.nodes.len()];
        for (index, _) in self.nodes.iter().enumerate().filter(|(_, node)| !node.queue.is_empty()) {
            // A virtual leaf always has weight one.
            sums[index] += 1.0;
            let mut current = Some(index);
            while let Some(below) = current.filter(|below| *below != ROOT && !is_waiting[*below]) {
                is_waiting[below] = true;
                current = self.nodes[below].parent;
                if let Some(parent) = current {
                    sums[parent] += self.nodes[below].weight.to_f64();
                }
            }
        }

        // A role's probability is the product of its fractions on the path to the root.
        let waiting = self.nodes.iter().enumerate().filter(|(_, node)| !node.queue.is_empty());
        waiting
            .map(|(index, _)| {
                let mut probability = 1.0 / sums[index];
                let mut current = index;
                while let Some(parent) = self.nodes[current].parent {
                    probability *= self.nodes[current].weight.to_f64() / sums[parent];
                    current = parent;
                }
                (index, probability)
            })
            .collect()
    }
}
