//! Probes: reconciliations that ask about agents instead of a task.
//!
//! A full agent and a deactivated one both make no offers. A framework that is about to stop a task, in order to start
//! its successor in the same place, must tell them apart.

use tepui_jobs_status::constraint::attributes_with_domain;
use tepui_proto::placement::PROBE_PREFIX;
use tepui_proto::resources::Ranges;
use tepui_proto::tepui::sharing::{AgentReport, agent_report};
use tepui_proto::v1::scheduler::call;
use tepui_proto::v1::task_status::Reason;

use crate::ids::{self, AgentId, FrameworkId, TaskKey};
use crate::master::core::Master;
use crate::registry::{AgentRecord, unallocated};

const MAX_REPORTED_AGENTS: usize = 64;

impl Master {
    /// Responds to a call that is a probe, and returns whether it is one. A report takes a scan of an agent's tasks or
    /// of all agents, so a probe must be the only task of its call.
    pub(super) fn respond_to_probe(&mut self, id: &FrameworkId, reconcile: &call::Reconcile) -> bool {
        let [task] = reconcile.tasks.as_slice() else { return false };
        let key = TaskKey { framework: id.clone(), task: ids::from_wire(task.task_id.as_ref()) };
        let is_known = self.proposals.has_task(&key) || self.registry.tasks.contains_key(&key);
        if !key.task.as_str().starts_with(PROBE_PREFIX) || is_known {
            return false;
        }

        // The framework asks again while agents are re-registering.
        let agent = task.agent_id.as_ref().map(AgentId::from);
        let Some(state) = self.state_of_unknown_task(agent.as_ref()) else { return true };

        let agents = match &agent {
            Some(agent) => Vec::from_iter(self.report_agent(agent)),
            None => self.report_closed_agents(),
        };
        let message = "reconciliation: the task is unknown";
        let mut status =
            self.build_status(&key, task.agent_id.clone(), state, Reason::Reconciliation, message);
        status.tepui_agents = Some(Box::new(AgentReport { agents }));
        self.send_update(id, status, state);
        true
    }

    fn report_agent(&self, id: &AgentId) -> Option<agent_report::Agent> {
        let record = self.registry.agents.get(id)?;
        let total = unallocated(record.total());
        let reserved = total.filter(|identity| identity.is_dynamically_reserved()).ports();
        let used =
            self.registry.charges.get(id).map_or_else(Ranges::default, |charges| charges.total.ports());
        let taken = self.list_port_claims(id).ports().union(&reserved).union(&used);
        Some(agent_report::Agent {
            taken_ports: Some(taken.to_proto()),
            ..self.describe_for_probe(id, record)
        })
    }

    fn report_closed_agents(&self) -> Vec<agent_report::Agent> {
        let closed = self.registry.agents.iter().filter(|(id, _)| !self.allocator.is_offerable(id));
        closed.take(MAX_REPORTED_AGENTS).map(|(id, record)| self.describe_for_probe(id, record)).collect()
    }

    fn describe_for_probe(&self, id: &AgentId, record: &AgentRecord) -> agent_report::Agent {
        let info = record.info.as_ref();
        let attributes = info.map(|info| attributes_with_domain(&info.attributes, info.domain.as_ref()));
        agent_report::Agent {
            id: Some(id.as_str().to_owned()),
            hostname: info.and_then(|info| info.hostname.clone()),
            attributes: attributes.unwrap_or_default(),
            offerable: Some(self.allocator.is_offerable(id)),
            taken_ports: None,
        }
    }
}
