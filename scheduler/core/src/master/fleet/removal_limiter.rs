//! Rate limit for marking unresponsive agents unreachable.
//!
//! With a limit, agents wait in a queue, and the removal of an agent that responds in time is canceled.
//!
//! If more agents are missing after a leader change than the operator's limit allows, none is marked unreachable: a
//! network failure is then more likely than agent failures.

use std::collections::BTreeMap;

use super::super::core::Master;
use super::super::effect::LogLevel;
use super::super::timers::Timer;
use super::FleetTimer;
use crate::ids::AgentId;

#[derive(Debug, Default)]
pub(super) struct RemovalLimiter {
    last_position: u64,
    /// Agents to mark unreachable, in the order in which they timed out.
    queue: BTreeMap<u64, AgentId>,
    positions: BTreeMap<AgentId, u64>,
    /// Earliest cluster time of the next removal.
    next_ms: u64,
    /// Number of reachable agents in the registry when this leadership began.
    recovered: usize,
    /// Time of the next check while too many of those agents are missing.
    paused_until_ms: u64,
}

impl RemovalLimiter {
    fn remove(&mut self, id: &AgentId) -> bool {
        let position = self.positions.remove(id);
        position.is_some_and(|position| self.queue.remove(&position).is_some())
    }
}

impl Master {
    pub(super) fn init_removal_limiter(&mut self) {
        self.fleet.removals.recovered = self.registry.reachable_agents();
    }

    /// Marks an agent that timed out unreachable, immediately or when the rate limit allows.
    pub(in super::super) fn schedule_unreachable(&mut self, id: &AgentId) {
        let removals = &mut self.fleet.removals;
        if removals.positions.contains_key(id) {
            return;
        }

        self.view.counters.unreachable_scheduled += 1;
        if self.config.agent_removal_interval_ms == 0 {
            self.mark_unreachable(id);
            return;
        }

        removals.last_position += 1;
        removals.queue.insert(removals.last_position, id.clone());
        removals.positions.insert(id.clone(), removals.last_position);

        let at_ms = removals.next_ms.max(self.now.cluster_ms);
        if at_ms > self.now.cluster_ms || removals.queue.len() > 1 {
            let fields = vec![("agent_id", id.to_string())];
            self.log(LogLevel::Info, "agent removal delayed by the rate limit", fields);
            self.timers.arm(at_ms, Timer::Fleet(FleetTimer::Removal));
        } else {
            self.process_removal_queue();
        }
    }

    /// Returns whether the agent is queued to be marked unreachable.
    pub(in super::super) fn is_removal_queued(&self, id: &AgentId) -> bool {
        self.fleet.removals.positions.contains_key(id)
    }

    /// Cancels the queued removal of an agent that has responded.
    pub(in super::super) fn cancel_removal(&mut self, id: &AgentId) {
        if self.fleet.removals.remove(id) {
            self.view.counters.unreachable_canceled += 1;
            self.log(
                LogLevel::Info,
                "agent responded in time, removal canceled",
                vec![("agent_id", id.to_string())],
            );
        }
    }

    pub(super) fn process_removal_queue(&mut self) {
        if let Some((_, id)) = self.fleet.removals.queue.pop_first() {
            self.fleet.removals.positions.remove(&id);
            self.fleet.removals.next_ms = self.now.cluster_ms + self.config.agent_removal_interval_ms;
            self.mark_unreachable(&id);
        }

        if !self.fleet.removals.queue.is_empty() {
            let at_ms = self.fleet.removals.next_ms.max(self.now.cluster_ms + 1);
            self.timers.arm(at_ms, Timer::Fleet(FleetTimer::Removal));
        }
    }

    fn mark_unreachable(&mut self, id: &AgentId) {
        self.view.counters.unreachable_completed += 1;
        if let Some(connection) = self.agents.get(id).map(|session| session.connection) {
            self.log(LogLevel::Warn, "agent does not respond to pings", vec![("agent_id", id.to_string())]);
            self.close(connection);
            self.on_agent_stream_closed(id, connection);
        }
        self.propose_unreachable(id);
    }

    /// Returns the cluster time until which agents missing since the leader change must not be marked unreachable, or
    /// `None` if they may be now.
    pub(in super::super) fn removals_paused_until_ms(&mut self) -> Option<u64> {
        let limit = u64::from(self.config.recovery_agent_removal_limit_percent);
        if limit >= 100 {
            return None;
        }

        if self.fleet.removals.paused_until_ms <= self.now.cluster_ms {
            let missing = self.timers.agents_awaited_count() as u64 + 1;
            let known = self.fleet.removals.recovered as u64;
            if missing.saturating_mul(100) <= limit.saturating_mul(known) {
                return None;
            }

            let fields = vec![("missing", missing.to_string()), ("known", known.to_string())];
            self.log(
                LogLevel::Warn,
                "too many agents are missing after a leader change, not marking any unreachable",
                fields,
            );
            self.fleet.removals.paused_until_ms = self.now.cluster_ms + self.config.agent_grace_ms.max(1_000);
        }
        Some(self.fleet.removals.paused_until_ms)
    }
}
