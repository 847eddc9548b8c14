//! Resource accounting per agent: tasks in the registry, launches in flight, offers, and resources held for drivers
//! between runs.
//!
//! A single function recomputes an agent's usage from these sources, so no code path can charge or recover resources
//! twice. Every change marks the agent as touched, and at the end of the turn the allocator receives the difference. An
//! offer that becomes a launch, or a launch that becomes a task, produces no difference.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tepui_proto::resources::Resources;

use super::core::Master;
use super::drivers::Places;
use crate::allocator::Allocation;
use crate::ids::{AgentId, DRIVERS_FRAMEWORK, ExecutorId, FrameworkId};
use crate::registry::{Client, unallocated};

/// Resources by framework and role, without allocation info.
pub(super) type Held = BTreeMap<Client, Resources>;

#[derive(Debug, Default)]
pub(super) struct Holdings {
    /// Agents that the allocator knows.
    known: BTreeSet<AgentId>,
    /// Usage of each agent as last reported to the allocator.
    told: BTreeMap<AgentId, Held>,
    touched: BTreeSet<AgentId>,
    /// The resources held for drivers, as last reported to the allocator.
    places: Arc<Places>,
}

impl Holdings {
    /// Marks an agent whose usage may have changed.
    pub(super) fn touch(&mut self, agent: &AgentId) {
        if !self.touched.contains(agent) {
            self.touched.insert(agent.clone());
        }
    }

    /// Returns the agents on which the framework holds resources, as last reported to the allocator.
    pub(super) fn agents_of(&self, framework: &FrameworkId) -> Vec<AgentId> {
        let holds = |held: &Held| held.keys().any(|(holder, _)| holder == framework);
        self.told.iter().filter(|(_, held)| holds(held)).map(|(agent, _)| agent.clone()).collect()
    }

    /// Records that the agent has been added to the allocator.
    pub(super) fn know(&mut self, agent: &AgentId) {
        if self.known.insert(agent.clone()) {
            self.touch(agent);
        }
    }

    #[cfg(test)]
    pub(super) fn known_agents(&self) -> usize {
        self.known.len()
    }

    pub(super) fn knows(&self, agent: &AgentId) -> bool {
        self.known.contains(agent)
    }

    /// Records an allocation that the allocator already counts as used. Settling the agent recovers it if it was not
    /// used.
    pub(super) fn given(&mut self, one: &Allocation) {
        let held = self.told.entry(one.agent.clone()).or_default();
        add(held, &one.framework, &one.role, &one.resources);
        self.touch(&one.agent);
    }

    fn keep(&mut self, places: &Arc<Places>) {
        if !Arc::ptr_eq(&self.places, places) {
            let before = std::mem::replace(&mut self.places, places.clone());
            let differs = |agent: &&AgentId| before.get(*agent) != places.get(*agent);
            before.keys().chain(places.keys()).filter(differs).for_each(|agent| self.touch(agent));
        }
    }

    pub(super) fn told(&self) -> &BTreeMap<AgentId, Held> {
        &self.told
    }
}

impl Master {
    /// Reports the usage changes of all touched agents to the allocator.
    pub(super) fn settle_holdings(&mut self) {
        self.holdings.keep(self.supervisor.places());
        for agent in std::mem::take(&mut self.holdings.touched) {
            if self.holdings.knows(&agent) {
                self.settle_agent(&agent);
                self.ask_inverse(&agent);
            }
        }
    }

    fn settle_agent(&mut self, agent: &AgentId) {
        let now = self.held_on(agent);
        if self.holdings.told.get(agent) == Some(&now) {
            return;
        }
        let before = self.holdings.told.remove(agent).unwrap_or_default();
        for (client, old) in &before {
            let less = match now.get(client) {
                Some(new) => old.saturating_sub(new),
                None => old.clone(),
            };
            if !less.is_empty() {
                self.allocator.recover(&client.0, &client.1, agent, &less);
            }
        }
        for (client, new) in &now {
            let more = match before.get(client) {
                Some(old) => new.saturating_sub(old),
                None => new.clone(),
            };
            if !more.is_empty() {
                self.allocator.charge(&client.0, &client.1, agent, &more);
            }
        }
        if !now.is_empty() {
            self.holdings.told.insert(agent.clone(), now);
        }
    }

    /// Removes the agent and all its usage from the allocator.
    pub(super) fn forget_holdings(&mut self, agent: &AgentId) {
        self.holdings.known.remove(agent);
        self.holdings.told.remove(agent);
        self.allocator.remove_agent(agent);
    }

    /// Computes the usage of an agent. It is empty for an unknown or unreachable agent.
    pub(super) fn held_on(&self, agent: &AgentId) -> Held {
        let counts = self.registry.agents.get(agent).filter(|record| record.unreachable_ms.is_none());
        let Some(record) = counts else { return Held::new() };
        let mut held = self.registry.held_without(agent, self.reports.ended_on(agent));
        let vacant = self.vacant_places(agent, &held);
        self.add_pending(agent, &mut held);
        for offered in self.offers.on_agent(agent) {
            add(&mut held, &offered.framework, &offered.role, &offered.resources);
        }
        for ((framework, role), kept) in vacant {
            // The resources may no longer fit, if the agent shrank or the driver grew.
            if unallocated(record.total()).covers(&held.values().chain([&kept]).sum()) {
                add(&mut held, &framework, &role, &kept);
            }
        }
        held
    }

    /// Returns the resources held for drivers on an agent that no driver task is using.
    fn vacant_places(&self, agent: &AgentId, tasks: &Held) -> Held {
        let mut vacant = Held::new();
        for (role, wanted) in self.holdings.places.get(agent).into_iter().flatten() {
            let client = (FrameworkId::from(DRIVERS_FRAMEWORK), role.clone());
            let rest = tasks.get(&client).map_or_else(|| wanted.clone(), |used| wanted.saturating_sub(used));
            add(&mut vacant, &client.0, role, &rest);
        }
        vacant
    }

    /// Adds the resources of launches in flight. Whichever of them commit or fail, each executor is counted exactly
    /// once: in the registry, in the launch that starts it, or else in a launch that depends on it.
    fn add_pending(&self, agent: &AgentId, held: &mut Held) {
        if mutant!("launch-in-flight-not-charged") {
            return;
        }
        let charges = self.registry.charges.get(agent);
        let charged = |framework: &FrameworkId, executor: &ExecutorId| {
            charges.is_some_and(|charges| charges.holds_executor(framework, executor))
        };
        let mut paid = BTreeSet::new();
        let mut unpaid = Vec::new();
        for launch in self.pipeline.launches_on(agent) {
            let mut amounts = launch.amounts.clone();
            for (executor, needs) in launch.executors() {
                let brings = launch.brings.contains(&executor);
                match (charged(&launch.framework, &executor), brings) {
                    (true, true) => amounts = amounts.saturating_sub(&needs),
                    (true, false) => {}
                    (false, true) => _ = paid.insert((launch.framework.clone(), executor)),
                    (false, false) => unpaid.push((launch, executor, needs)),
                }
            }
            add(held, &launch.framework, &launch.role, &amounts);
        }
        for (launch, executor, needs) in unpaid {
            if paid.insert((launch.framework.clone(), executor)) {
                add(held, &launch.framework, &launch.role, &needs);
            }
        }
    }
}

fn add(held: &mut Held, framework: &FrameworkId, role: &Arc<str>, amounts: &Resources) {
    if !amounts.is_empty() {
        *held.entry((framework.clone(), role.clone())).or_default() += amounts;
    }
}
