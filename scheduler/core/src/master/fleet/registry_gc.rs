//! Registry garbage collection: prunes unreachable and gone agents that exceed the age or count limit.

use super::super::core::Master;
use super::super::effect::LogLevel;
use super::super::timers::Timer;
use super::{FleetPending, FleetTimer};
use crate::ids::AgentId;
use crate::registry::{Operation, PruneAgents};

/// Maximum number of agents of each kind pruned by one log entry. The rest wait for the next collection.
const MAX_PRUNED: usize = 10_000;

impl Master {
    pub(super) fn arm_registry_gc(&mut self) {
        let at_ms = self.now.cluster_ms.saturating_add(self.config.registry_gc_interval_ms.max(1));
        self.timers.arm(at_ms, Timer::Fleet(FleetTimer::RegistryGc));
    }

    pub(super) fn run_registry_gc(&mut self) {
        self.arm_registry_gc();

        let unreachable = self.registry.agent_index.unreachable.iter();
        let unreachable =
            unreachable.filter_map(|id| Some((self.registry.agents.get(id)?.unreachable_ms?, id)));
        let unreachable = self.agents_to_prune(unreachable.collect());
        let gone =
            self.agents_to_prune(self.registry.gone_agents.iter().map(|(id, at_ms)| (*at_ms, id)).collect());

        if !unreachable.is_empty() || !gone.is_empty() {
            let fields =
                vec![("unreachable", unreachable.len().to_string()), ("gone", gone.len().to_string())];
            self.log(LogLevel::Info, "pruning old agents from the registry", fields);
            let prune = PruneAgents { unreachable, gone };
            self.propose_fleet(Operation::PruneAgents(prune), FleetPending::Prune);
        }
    }

    /// Returns the agents to prune: the oldest beyond the count limit, and all beyond the age limit.
    fn agents_to_prune(&self, mut agents: Vec<(u64, &AgentId)>) -> Vec<String> {
        agents.sort();
        let excess = agents.len().saturating_sub(self.config.registry_max_agent_count);
        let oldest_ms = self.now.cluster_ms.saturating_sub(self.config.registry_max_agent_age_ms);
        let chosen =
            agents.iter().enumerate().filter(|(index, (at_ms, _))| *index < excess || *at_ms < oldest_ms);
        chosen.take(MAX_PRUNED).map(|(_, (_, id))| id.as_str().to_owned()).collect()
    }

    pub(super) fn on_agents_pruned(&mut self) {
        let sessions = &self.agents;
        self.pending_boot_ids.retain(|_, id| sessions.contains_key(id));
    }
}
