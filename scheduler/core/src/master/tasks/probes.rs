//! Probes: reconciliations that ask about agents instead of a task.
//!
//! A full agent and a deactivated one both make no offers. A framework that is about to stop a task, in order to start
//! its successor in the same place, must tell them apart.

use tepui_jobs_status::constraint::attributes_with_domain;
use tepui_proto::job_driver;
use tepui_proto::placement::{PROBE_PREFIX, VOLUME_PROBE_SUFFIX, WAITS_SUFFIX, parse_volume_id};
use tepui_proto::resources::Ranges;
use tepui_proto::tepui::sharing::{AgentReport, agent_report};
use tepui_proto::v1::TaskState;
use tepui_proto::v1::scheduler::call;
use tepui_proto::v1::task_status::Reason;

use crate::conversion::volume_name;
use crate::ids::{self, AgentId, DRIVER_FRAMEWORK_PREFIX, FrameworkId, TaskKey};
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

        let agent = task.agent_id.as_ref().map(AgentId::from);
        let volumes_of = key.task.as_str()[PROBE_PREFIX.len()..].strip_suffix(VOLUME_PROBE_SUFFIX);
        let state = match self.state_of_unknown_task(agent.as_ref()) {
            _ if volumes_of.is_some() && self.is_settling_after_restore() => return true,
            Some(state) => state,
            None if volumes_of.is_some() && self.registry.former_clusters.is_empty() => {
                TaskState::TaskUnknown
            }
            // The framework asks again while agents are re-registering.
            None => return true,
        };

        let agents = match (volumes_of, &agent) {
            (Some(job), _) => self.report_unclaimed_volumes(id, job),
            (None, Some(agent)) => Vec::from_iter(self.report_agent(agent)),
            (None, None) => self.report_closed_agents(),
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

    /// Returns the agents that have, or may have, unclaimed volumes of a job in one of the framework's roles.
    fn report_unclaimed_volumes(&self, framework: &FrameworkId, job: &str) -> Vec<agent_report::Agent> {
        let roles = self.registry.frameworks.get(framework).map(|record| record.roles()).unwrap_or_default();
        let mut agents = Vec::new();
        for (id, record) in
            self.registry.agents.iter().filter(|(_, record)| !record.unclaimed_volumes.is_empty())
        {
            let is_in_role = |wanted: &str| {
                let volumes = record.list_job_volumes().filter(|(id, _)| *id == wanted);
                volumes.filter_map(|(_, volume)| volume_name(volume)).any(|(role, _)| roles.contains(&role))
            };

            let mut unclaimed_volumes = record.unclaimed_volumes.clone();
            unclaimed_volumes
                .retain(|id| parse_volume_id(id).is_some_and(|(name, _)| name == job) && is_in_role(id));
            if !unclaimed_volumes.is_empty() {
                agents.push(agent_report::Agent { unclaimed_volumes, ..self.describe_for_probe(id, record) });
            }
        }

        let away =
            self.registry.agents.iter().filter(|(_, record)| self.registry.is_away_since_restore(record));
        for (id, record) in away.take(MAX_REPORTED_AGENTS) {
            agents.push(agent_report::Agent {
                away_since_restore: Some(true),
                ..self.describe_for_probe(id, record)
            });
        }
        agents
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
            unclaimed_volumes: Vec::new(),
            away_since_restore: None,
            taken_ports: None,
        }
    }
}

/// Returns the state to report for an unknown task.
///
/// A job driver asks about the agent of an instance with the task `JOB.0.INDEX.0`. Up to release 0.3.0, it starts the
/// instance on empty volumes if that agent is gone, but waits for the user's decision if it is unknown.
pub(super) fn adapt_to_old_job_driver(key: &TaskKey, state: TaskState) -> TaskState {
    let driver = key.framework.as_str().strip_prefix(DRIVER_FRAMEWORK_PREFIX);
    let task = key.task.as_str();
    let would_drop_volumes = state == TaskState::TaskGoneByOperator
        && driver.is_some_and(job_driver::is_reserved)
        && task.split('.').nth(3) == Some("0")
        && !task.ends_with(WAITS_SUFFIX);
    if would_drop_volumes { TaskState::TaskUnknown } else { state }
}
