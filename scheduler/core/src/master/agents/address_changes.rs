//! Decides whether an agent's ID may move to another IP address.
//!
//! A copy of an agent's work directory, as in a machine image, has that agent's ID and certificate. If both hosts could
//! register, they would take the ID from each other, and each would run the launches that the other has just received.
//! So the registered address keeps the ID while its agent is connected or may be about to reconnect.

use super::registration::RegistrationError;
use super::session::AgentSession;
use crate::ids::AgentId;
use crate::master::core::Master;
use crate::registry::AgentRecord;

impl Master {
    /// Rejects a registration from `ip` while another address holds the agent's ID.
    pub(super) fn validate_address(&self, id: &AgentId, ip: &str) -> Result<(), RegistrationError> {
        let Some(record) = self.registry.agents.get(id) else { return Ok(()) };

        let has_moved = !record.ip.is_empty() && !ip.is_empty() && record.ip != ip;
        if has_moved && self.holds_its_id(id, record) {
            return Err(RegistrationError::IdInUse { holder: record.ip.clone(), claimant: ip.to_owned() });
        }
        Ok(())
    }

    /// An agent has one ping interval to answer a ping, or to return after a broken connection or a leader change. That
    /// leaves a host with a new address time to register before its tasks are lost.
    fn holds_its_id(&self, id: &AgentId, record: &AgentRecord) -> bool {
        let is_silent = self.agents.get(id).is_some_and(AgentSession::has_missed_ping);
        if is_silent || record.unreachable_ms.is_some() {
            return false;
        }

        let absent_since_ms = record.disconnected_ms.unwrap_or_default().max(self.lead_since_ms());
        let deadline_ms = absent_since_ms.saturating_add(self.config.agent_ping_interval_ms);
        self.registry.is_agent_connected(record) || self.now.cluster_ms < deadline_ms
    }
}
