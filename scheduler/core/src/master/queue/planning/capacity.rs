//! An upper bound of what the idle agents could hold, which rules out a demand without a look at each agent.

use std::collections::BTreeMap;

use crate::allocator::Quantities;

/// The distinct sizes of the agents, each with its number of agents.
pub(super) struct AgentSizes(Vec<(Quantities, u64)>);

impl AgentSizes {
    pub(super) fn count<'a>(totals: impl Iterator<Item = &'a Quantities>) -> Self {
        let mut counts = BTreeMap::new();
        for total in totals {
            *counts.entry(&total.0).or_insert(0) += 1;
        }
        Self(counts.into_iter().map(|(total, agents)| (Quantities(*total), agents)).collect())
    }

    /// Returns whether the scalars suffice for this many tasks. Constraints, ports and reservations do not count.
    pub(super) fn may_hold(
        &self,
        task: &Quantities,
        tasks: u32,
        max_per_agent: Option<u32>,
        cost: &mut usize,
    ) -> bool {
        let most = u64::from(max_per_agent.unwrap_or(u32::MAX));
        let mut slots: u64 = 0;
        for (total, agents) in &self.0 {
            *cost += 1;
            let by_kind = total.0.iter().zip(&task.0).filter_map(|(all, each)| all.checked_div(*each));
            slots = slots.saturating_add(by_kind.fold(most, u64::min).saturating_mul(*agents));
            if slots >= u64::from(tasks) {
                return true;
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn amounts(cpus: u64, mem: u64) -> Quantities {
        let mut amounts = Quantities::default();
        amounts.add(0, cpus);
        amounts.add(1, mem);
        amounts
    }

    #[test]
    fn each_agent_counts_with_its_scarcest_kind() {
        let sizes = AgentSizes::count([amounts(7, 100), amounts(100, 10), amounts(7, 100)].iter());
        let cases = [(amounts(2, 10), None, 7), (amounts(2, 10), Some(2), 5), (amounts(0, 0), Some(1), 3)];

        for (task, max_per_agent, slots) in cases {
            assert!(sizes.may_hold(&task, slots, max_per_agent, &mut 0));
            assert!(!sizes.may_hold(&task, slots + 1, max_per_agent, &mut 0));
        }
    }
}
