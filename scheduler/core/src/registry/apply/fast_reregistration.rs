//! Applies `FastReregisterAgents`: fast re-registration of agents whose state digest matches the registry.
//!
//! The digest is compared again here, because launches, terminations and removals may have been committed since the
//! leader checked it.

use super::ApplyContext;
use crate::ids::AgentId;
use crate::registry::fleet::{FastReregisterAgent, FastReregisterAgents};
use crate::registry::outcome::{Outcome, RejectReason};
use crate::registry::records::AgentRecord;

impl ApplyContext<'_> {
    pub(super) fn fast_reregister_agents(&mut self, request: &FastReregisterAgents) -> Outcome {
        Outcome::FastReregistered(
            request.agents.iter().map(|agent| self.fast_reregister_agent(agent)).collect(),
        )
    }

    fn fast_reregister_agent(&mut self, request: &FastReregisterAgent) -> Result<(), RejectReason> {
        let id = AgentId::from(request.agent_id.as_str());
        if self.tables.is_gone(&id) {
            return Err(RejectReason::AgentRemoved);
        }
        let old = self.agent(&id)?;
        self.reject_if_down(old.info.as_deref(), &old.ip)?;
        if self.tables.agent_state_digest(&id).is_none_or(|digest| digest != request.state_digest) {
            return Err(RejectReason::DigestMismatch);
        }

        let mut record = AgentRecord::clone(&old);
        record.connected_epoch = self.tables.epoch;
        record.disconnected_ms = None;
        record.silent = false;
        record.reregistered_wall_ms = self.tables.wall_ms;
        self.put_agent(id, record);
        Ok(())
    }
}
