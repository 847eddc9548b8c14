//! The sharing workload: tenants that keep the cluster full, and an operator who changes their quotas.
//!
//! ```text
//! Faults ──healed──► Calm ──every demand that can fit is served──► WindDown
//! ```

pub(crate) mod catalog;
mod offers;
mod operator;
pub(crate) mod tenants;

use crate::event::Event;
use crate::event_queue::MS;
use crate::world::World;

const STEP_INTERVAL_MS: u64 = 500;
/// The shortest calm phase, in which the checks of fairness can observe the full cluster.
const MIN_CALM_MS: u64 = 40_000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Phase {
    #[default]
    Faults,
    /// The cluster is whole and stays full. Each class of bursts has its last one.
    Calm { since_ms: u64 },
    /// The tenants kill their tasks.
    WindDown,
}

#[derive(Debug, Default)]
pub(crate) struct SharingWorkload {
    pub(crate) phase: Phase,
    submitted_drivers: u64,
    created_volumes: u64,
}

impl World {
    pub(crate) fn sharing_step(&mut self) -> Result<(), String> {
        self.after(STEP_INTERVAL_MS * MS, Event::SharingStep);
        for framework in 0..self.frameworks.len() {
            self.tenant_step(framework);
        }

        let now_ms = self.now_ms();
        match self.sharing.phase {
            Phase::Faults if !self.faulty && self.is_healed() => {
                self.log(|| "the calm phase starts".to_owned());
                self.sharing.phase = Phase::Calm { since_ms: now_ms };
                self.start_last_bursts();
            }
            Phase::Calm { since_ms } => {
                self.check_idle_offers(since_ms)?;
                self.check_silent_share()?;
                if self.check_demands_served(since_ms)? && now_ms >= since_ms + MIN_CALM_MS {
                    self.log(|| "the tenants wind down".to_owned());
                    self.sharing.phase = Phase::WindDown;
                }
            }
            Phase::Faults | Phase::WindDown => {}
        }
        Ok(())
    }

    /// Returns whether the run has no sharing workload, or that has ended.
    pub(crate) fn is_sharing_done(&self) -> bool {
        !self.settings.sharing || self.sharing.phase == Phase::WindDown
    }

    /// Returns whether every agent and tenant is connected, no offers are suppressed, and the final quotas are set.
    fn is_healed(&self) -> bool {
        let Some(node) = self.serving_node() else { return false };
        let registry = &self.nodes[node].registry;
        let connected = registry.agents.values().filter(|agent| registry.is_agent_connected(agent)).count();
        let reachable = registry.agents.values().filter(|agent| agent.unreachable_ms.is_none()).count();

        connected == self.agents.len()
            && reachable == connected
            && self.network.isolated.is_empty()
            && self.frameworks.iter().all(|framework| framework.subscribed)
            && registry.frameworks.values().all(|framework| framework.suppressed_roles.is_empty())
            && self.find_final_change(node).is_none()
    }
}
