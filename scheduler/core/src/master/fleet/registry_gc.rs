//! Registry garbage collection: prunes unreachable and gone agents that exceed the age or count limit.

use super::FleetTimer;
use crate::ids::AgentId;
use crate::master::{Context, LogLevel, Outbox, Timer};
use crate::registry::PruneAgents;

/// Maximum number of agents of each kind pruned by one log entry. The rest wait for the next collection.
const MAX_PRUNED: usize = 10_000;

pub(crate) fn arm_registry_gc(cx: &Context, out: &mut Outbox) {
    let at_ms = cx.now.cluster_ms.saturating_add(cx.config.registry_gc_interval_ms.max(1));
    out.timers.arm(at_ms, Timer::Fleet(FleetTimer::RegistryGc));
}

pub(crate) fn plan_pruning(cx: &Context, out: &mut Outbox) -> Option<PruneAgents> {
    let unreachable = cx.registry.agent_index.unreachable.iter();
    let unreachable = unreachable.filter_map(|id| Some((cx.registry.agents.get(id)?.unreachable_ms?, id)));
    let unreachable = agents_to_prune(cx, unreachable.collect());
    let gone = agents_to_prune(cx, cx.registry.gone_agents.iter().map(|(id, at_ms)| (*at_ms, id)).collect());

    if unreachable.is_empty() && gone.is_empty() {
        return None;
    }

    let fields = vec![("unreachable", unreachable.len().to_string()), ("gone", gone.len().to_string())];
    out.log(LogLevel::Info, "pruning old agents from the registry", fields);
    Some(PruneAgents { unreachable, gone })
}

/// Returns the agents to prune: the oldest beyond the count limit, and all beyond the age limit.
fn agents_to_prune(cx: &Context, mut agents: Vec<(u64, &AgentId)>) -> Vec<String> {
    agents.sort();
    let excess = agents.len().saturating_sub(cx.config.registry_max_agent_count);
    let oldest_ms = cx.now.cluster_ms.saturating_sub(cx.config.registry_max_agent_age_ms);
    let chosen =
        agents.iter().enumerate().filter(|(index, (at_ms, _))| *index < excess || *at_ms < oldest_ms);
    chosen.take(MAX_PRUNED).map(|(_, (_, id))| id.as_str().to_owned()).collect()
}
