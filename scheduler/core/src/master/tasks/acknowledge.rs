//! Handler of the ACKNOWLEDGE call: forwards a framework's acknowledgement so that the agent stops retrying the status
//! update.

use bytes::Bytes;
use tepui_proto::v1::TaskState;
use tepui_proto::v1::scheduler::call;

use super::reports::Acknowledgement;
use crate::ids::{self, AgentId, FrameworkId, TaskKey};
use crate::master::agents::session::AgentSession;
use crate::master::core::Master;
use crate::master::input::ConnectionId;

/// Error for an acknowledgement that is dropped.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AcknowledgeError {
    #[error("'agent_id' names '{0}', which is not registered now")]
    AgentNotRegistered(AgentId),
    #[error("'agent_id' is '{given}' but the task is on agent '{actual}'")]
    WrongAgent { given: AgentId, actual: AgentId },
    #[error("no update of the task was forwarded by this master")]
    NoUpdateForwarded,
    #[error("'uuid' is not that of the last update that was forwarded")]
    NotLastUpdate,
}

impl Master {
    pub(crate) fn on_acknowledge(&mut self, id: &FrameworkId, call: call::Acknowledge) {
        let agent: AgentId = ids::from_wire(call.agent_id.as_ref());
        let key = TaskKey { framework: id.clone(), task: ids::from_wire(call.task_id.as_ref()) };
        let uuid = call.uuid.unwrap_or_default();
        let forwarded = self.acknowledge(&agent, &key, uuid.clone());

        let stream = forwarded.as_ref().ok().copied();
        if let Some(session) = self.frameworks.get_mut(id)
            && session.deduplicator.record_ack(self.now.cluster_ms, &key.task, &uuid, stream)
        {
            self.cancel_expected_resend(&agent, &key);
        }

        if let Err(reason) = forwarded {
            self.warn(format!("'acknowledge' of task '{}' is dropped: {reason}", key.task));
        }
    }

    /// Forwards an acknowledgement to the agent and returns the agent stream that carries it.
    ///
    /// The acknowledgement of a terminal update is held until the registry has the terminal state. Until then the agent
    /// must keep the task, because it may have the only record of that state.
    pub(crate) fn acknowledge(
        &mut self,
        agent: &AgentId,
        key: &TaskKey,
        uuid: Bytes,
    ) -> Result<ConnectionId, AcknowledgeError> {
        let Some(stream) = self.agents.get(agent).and_then(AgentSession::registered) else {
            // The agent retries the update after it re-registers.
            return Err(AcknowledgeError::AgentNotRegistered(agent.clone()));
        };

        let acknowledgement = Acknowledgement { agent: agent.clone(), task: key.clone(), uuid: uuid.clone() };
        let known = self.registry.tasks.get(key);
        if let Some(record) = known
            && record.agent != *agent
        {
            return Err(AcknowledgeError::WrongAgent { given: agent.clone(), actual: record.agent_id() });
        }

        // A report that is not committed yet is newer than the registry's row.
        let mut is_last_update = false;
        let mut forwarded_state = None;
        let mut latest_state = None;
        if let Some(report) = self.reports.pending(key) {
            is_last_update = report.status.uuid.as_ref() == Some(&uuid);
            forwarded_state = Some(report.status.state());
            latest_state = Some(report.latest);
        } else if let Some(row) = known {
            is_last_update = !uuid.is_empty() && *row.status_uuid() == *uuid;
            forwarded_state = row.forwarded_state;
            latest_state = Some(row.state());
        }

        if known.is_some() && !is_last_update {
            if forwarded_state.is_none() {
                return Err(AcknowledgeError::NoUpdateForwarded);
            }
            if latest_state.is_some_and(TaskState::is_terminal) {
                // This may acknowledge a terminal update that an earlier leader forwarded and this one has not seen.
                // That update would be lost if the agent forgot it now. The agent retries unacknowledged updates.
                return Err(AcknowledgeError::NotLastUpdate);
            }
        }

        if known.is_some() && is_last_update && forwarded_state.is_some_and(TaskState::is_terminal) {
            self.report_acknowledgement(acknowledgement);
        } else {
            self.forward_ack(acknowledgement);
        }
        Ok(stream)
    }
}
