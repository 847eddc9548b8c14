//! Finds the tasks that were reported lost while their kill was pending, and have returned.
//!
//! A kill is sent to the agent immediately, and again whenever the agent re-registers.

use std::collections::BTreeSet;
use std::sync::Arc;

use tepui_proto::v1::TaskState;

use crate::ids::{AgentId, FrameworkId};
use crate::registry::{Registry, TaskRow};

/// The agents that may have tasks which were reported lost while a kill was pending.
#[derive(Debug, Default)]
pub(crate) struct LostKills {
    /// `None` until the first agent registers.
    agents: Option<BTreeSet<AgentId>>,
}

impl LostKills {
    pub(crate) fn watch_agent(&mut self, registry: &Registry, id: &AgentId) {
        self.lost_kill_agents(registry).insert(id.clone());
    }

    /// Returns the agents for which the task history must be searched for lost kills: those with an unconfirmed kill in
    /// the history when this leader first read it, and those that have reported tasks since. The history is thus read
    /// only once when ten thousand agents re-register by digest.
    fn lost_kill_agents(&mut self, registry: &Registry) -> &mut BTreeSet<AgentId> {
        self.agents.get_or_insert_with(|| {
            let ended = registry.history.values().flatten();
            let lost = ended.filter(|row| row.kill_requested && row.state() != TaskState::TaskKilled);
            lost.map(|row| row.agent.clone()).collect()
        })
    }

    pub(crate) fn find_returned(&mut self, registry: &Registry, id: &AgentId) -> Vec<Arc<TaskRow>> {
        if !self.lost_kill_agents(registry).contains(id) {
            return Vec::new();
        }

        let mut frameworks: Vec<&FrameworkId> = registry.rows_on(id).map(|row| &row.key.framework).collect();
        // The keys are sorted.
        frameworks.dedup();

        let histories = frameworks.into_iter().filter_map(|framework| registry.history.get(framework));
        let has_returned = |lost: &TaskRow| {
            registry.tasks.get(&lost.key).is_some_and(|row| {
                let is_same = row.agent == lost.agent && row.launch_seq == lost.launch_seq;
                is_same && !row.kill_requested && !row.state().is_terminal()
            })
        };
        let to_kill =
            histories.flatten().filter(|lost| lost.kill_requested && lost.agent == *id && has_returned(lost));
        to_kill.cloned().collect()
    }
}
