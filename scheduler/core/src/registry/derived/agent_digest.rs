//! The registry's view of an agent's state digest. It equals the digest that the agent computes if the agent has
//! nothing new to report.

use bytes::Bytes;
use tepui_proto::state_digest::{AgentFacts, StateDigest, TaskFacts};

use crate::ids::AgentId;
use crate::registry::tables::Registry;

impl Registry {
    /// Returns the state digest expected from an agent that is in sync with the registry.
    ///
    /// Returns `None` if the agent must send its full state regardless of its digest: it was marked unreachable, or the
    /// registry has entries that await its report.
    pub fn agent_state_digest(&self, id: &AgentId) -> Option<Bytes> {
        let agent = self.agents.get(id)?;
        if agent.unreachable_ms.is_some() || !agent.orphaned.is_empty() {
            return None;
        }

        let mut hasher = StateDigest::new(AgentFacts {
            boot_id: &agent.boot_id,
            version: &agent.version,
            ip: &agent.ip,
            info: agent.info.as_ref()?,
            resources_version: agent.resources_version,
        });

        for row in self.rows_on(id) {
            let key = &row.key;
            if row.unreachable_wall_ms.is_some() || self.is_orphan(key) {
                return None;
            }
            hasher.task(TaskFacts {
                framework: key.framework.as_str(),
                task: key.task.as_str(),
                launch_seq: row.launch_seq,
                state: row.state(),
                uuid: &row.status_uuid(),
            });
        }

        for (key, executor) in self.executors_on(id) {
            if !executor.confirmed || !self.frameworks.contains_key(&key.framework) {
                return None;
            }
            hasher.executor(key.framework.as_str(), key.executor.as_str());
        }

        Some(hasher.digest())
    }
}
