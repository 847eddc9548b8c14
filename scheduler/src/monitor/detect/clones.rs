//! Cloned agents that report the same IP address, and so take their ID from each other.
//!
//! Every start of an agent has a new boot ID. If a replaced one keeps returning, two processes run at once.

use std::collections::BTreeMap;

use tepui_scheduler_core::Registry;
use tepui_scheduler_core::ids::AgentId;

use crate::monitor::object::Subject;
use crate::monitor::problem::{self, Cause, Problem};

/// A delayed registration of a process that has exited causes two.
const MIN_RETURNS: u32 = 3;
/// An agent is forgotten once it has kept one boot ID for this long.
const QUIET_MS: u64 = 120_000;

struct Takeovers {
    replaced_boot_id: String,
    returns: u32,
    last_ms: u64,
}

/// Follows the agents whose boot IDs have changed recently.
#[derive(Default)]
pub(in crate::monitor) struct CloneWatcher {
    agents: BTreeMap<AgentId, Takeovers>,
}

impl CloneWatcher {
    /// `before` is the registry of the previous call.
    pub(in crate::monitor) fn find_problems(
        &mut self,
        before: &Registry,
        registry: &Registry,
        now_ms: u64,
    ) -> Vec<Problem> {
        self.agents.retain(|_, takeovers| now_ms.abs_diff(takeovers.last_ms) < QUIET_MS);
        if !before.agents.ptr_eq(&registry.agents) {
            self.record_takeovers(before, registry, now_ms);
        }

        let clones = self.agents.iter().filter(|(_, takeovers)| takeovers.returns >= MIN_RETURNS);
        let problems = clones.filter_map(|(id, _)| {
            let agent = registry.agents.get(id)?;
            let why =
                format!("a work directory was copied, and two agents register in turn from {}", agent.ip);
            let remedy =
                "Stop the copy's agent, move its work directory aside, and start it with its own --ip.";
            let cause = Cause::new(&why, remedy, "tepui agents");
            Some(Problem::new(
                problem::AGENT_DUPLICATE,
                Subject::agent(agent),
                "shares its ID with another host",
                cause,
            ))
        });
        problems.collect()
    }

    fn record_takeovers(&mut self, before: &Registry, registry: &Registry, now_ms: u64) {
        for (id, agent) in &registry.agents {
            let Some(old) = before.agents.get(id).filter(|old| old.boot_id != agent.boot_id) else {
                continue;
            };

            let returns = self
                .agents
                .get(id)
                .map_or(0, |known| known.returns + u32::from(known.replaced_boot_id == agent.boot_id));
            self.agents.insert(
                id.clone(),
                Takeovers { replaced_boot_id: old.boot_id.clone(), returns, last_ms: now_ms },
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::monitor::tests::with_agents;

    #[test]
    fn processes_that_register_in_turn_are_clones_and_restarts_are_not() {
        for (boot_ids, expected) in [("ababa", 1), ("abab", 0), ("abcdef", 0)] {
            let mut watcher = CloneWatcher::default();
            let mut registry = with_agents(&["cpus:1"]);
            for boot_id in boot_ids.chars() {
                let before = registry.clone();
                Arc::make_mut(&mut registry.agents["a0"]).boot_id = boot_id.to_string();
                watcher.find_problems(&before, &registry, 0);
            }

            assert_eq!(watcher.find_problems(&registry, &registry, 1).len(), expected, "{boot_ids}");
            assert!(watcher.find_problems(&registry, &registry, QUIET_MS).is_empty());
        }
    }
}
