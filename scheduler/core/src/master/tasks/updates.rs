//! Handler of status updates from agents: forwards them to the framework immediately and commits them in batches.

use tepui_proto::v1::{self, TaskState};

use super::reports::Acknowledgement;
use crate::ids::{self, AgentId, DRIVERS_FRAMEWORK, FrameworkId, TaskKey};
use crate::master::core::Master;
use crate::master::fleet::rewrite_drain_status;

impl Master {
    pub(crate) fn on_status(
        &mut self,
        agent: &AgentId,
        framework: &FrameworkId,
        mut status: v1::TaskStatus,
        latest: Option<TaskState>,
    ) {
        // The registry's copy of the ID compares by pointer with the keys of its tasks.
        let shared_id = self.registry.frameworks.get_key_value(framework).map_or(framework, |(id, _)| id);
        let key = TaskKey { framework: shared_id.clone(), task: ids::from_wire(status.task_id.as_ref()) };
        self.reconcile_queue.record_resend(agent, &key);

        status.agent_id.get_or_insert_with(|| agent.to_proto());
        let latest = latest.unwrap_or_else(|| status.state());
        let uuid = status.uuid.clone().filter(|uuid| !uuid.is_empty());
        let acknowledgement =
            uuid.clone().map(|uuid| Acknowledgement { agent: agent.clone(), task: key.clone(), uuid });

        let record = self.registry.tasks.get(&key).cloned();
        if record.as_ref().is_some_and(|record| record.agent != *agent) {
            // A task with the same ID runs on another agent. This copy was sent a kill, and its updates are not
            // forwarded.
            if let Some(acknowledgement) = acknowledgement {
                self.forward_ack(acknowledgement);
            }
            return;
        }

        let Some(owner) = self.registry.frameworks.get(framework).cloned() else {
            self.on_orphan_status(agent, &key, status, latest, acknowledgement);
            return;
        };

        let partition_aware = owner.is_partition_aware() || framework.as_str() == DRIVERS_FRAMEWORK;
        status.state = Some(status.state().for_framework(partition_aware) as i32);
        let latest = latest.for_framework(partition_aware);
        let agent_record = self.registry.agents.get(agent).map(|record| &**record);
        let latest = rewrite_drain_status(&self.registry, agent_record, framework, &mut status, latest);
        self.attribute_to_preemption(&key, &mut status);

        // A retried update may carry a newer latest state, such as a terminal one that frees resources.
        let known = self.reports.pending(&key).map(|report| report.latest);
        let known = known.or_else(|| record.as_ref().map(|record| record.state()));
        let is_duplicate = uuid.is_some() && known == Some(latest) && uuid == self.last_uuid(&key);
        if !is_duplicate && (record.is_some() || self.proposals.has_task(&key)) {
            self.report_status(agent, &key, status.clone(), latest);

            let has_exited = matches!(latest, TaskState::TaskFinished | TaskState::TaskFailed);
            if has_exited && !known.is_some_and(TaskState::is_terminal) {
                self.arm_early_allocation(framework);
            }
        }

        self.send_update(framework, status, latest);
    }

    /// Handles an update for a removed framework. The master acknowledges it on the framework's behalf.
    fn on_orphan_status(
        &mut self,
        agent: &AgentId,
        key: &TaskKey,
        status: v1::TaskStatus,
        latest: TaskState,
        acknowledgement: Option<Acknowledgement>,
    ) {
        let charged = self.registry.tasks.contains_key(key);
        if charged && (latest.is_terminal() || status.state().is_terminal()) {
            self.report_status(agent, key, status, latest);
            if let Some(acknowledgement) = acknowledgement {
                self.forward_ack_after_commit(acknowledgement);
            }
        } else if let Some(acknowledgement) = acknowledgement {
            self.forward_ack(acknowledgement);
        }
    }

    /// Returns the UUID of the update last sent to the framework.
    pub(crate) fn last_uuid(&self, key: &TaskKey) -> Option<bytes::Bytes> {
        match self.reports.pending(key) {
            Some(report) => report.status.uuid.clone(),
            None => {
                let uuid = self.registry.tasks.get(key)?.status_uuid();
                (!uuid.is_empty()).then(|| bytes::Bytes::copy_from_slice(&uuid))
            }
        }
    }
}
