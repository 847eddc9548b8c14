//! Probes: questions to the masters about agents, in the form of a reconciliation of a task that does not exist.

use tepui_proto::outcome::{Cause, TaskOutcome};
use tepui_proto::placement::PROBE_PREFIX;
use tepui_proto::v1::scheduler::call::reconcile;
use tepui_proto::v1::{self, TaskState};

use crate::calls;
use crate::context::Context;
use crate::scheduler::JobScheduler;
use crate::tasks::parse_task_id;

pub(super) const PROBE_INTERVAL_MS: u64 = 2_000;

/// Asks about the agent of an instance, or else about the agents that make no offers.
pub(super) fn send_probe(context: &mut Context, job: &str, instance: Option<(u32, &str)>) {
    let task = match instance {
        Some((index, agent)) => calls::task_reference(format!("{PROBE_PREFIX}{job}:{index}"), agent),
        None => reconcile::Task {
            task_id: Some(v1::TaskId { value: Some(format!("{PROBE_PREFIX}{job}")) }),
            agent_id: None,
        },
    };
    context.outbox.effects.push(calls::reconcile(vec![task]));
}

impl JobScheduler {
    /// Handles an update that is about an agent rather than a task. Returns whether it is one.
    pub(crate) fn on_placement_update(&mut self, status: &v1::TaskStatus) -> bool {
        let id = status.task_id.as_ref().map_or("", v1::TaskId::value);
        if let Some(subject) = id.strip_prefix(PROBE_PREFIX) {
            self.on_probe_response(subject, status);
            return true;
        }

        // Only the masters refuse a launch, and they expect no acknowledgement.
        let is_refusal = status.state() == TaskState::TaskError && status.uuid.is_none();
        if !is_refusal || TaskOutcome::of_status(status).cause() != Cause::FixedPortTaken {
            return false;
        }

        let (name, _, launch) = parse_task_id(id).unwrap_or_default();
        if let Some(job) = self.jobs.get_mut(name) {
            job.on_port_refused(&mut self.context, launch, status.message());
            self.changed.insert(job.name.clone());
        }
        true
    }

    fn on_probe_response(&mut self, subject: &str, status: &v1::TaskStatus) {
        let (name, index) = subject.split_once(':').unwrap_or((subject, ""));
        let Some(job) = self.jobs.get_mut(name) else { return };

        let agents = status.tepui_agents.as_ref().map_or(&[][..], |report| &report.agents);
        match index.parse() {
            Ok(index) => job.on_agent_report(&self.context, index, agents.first()),
            Err(_) => job.on_closed_agents(self.context.now_ms, agents),
        }
        self.changed.insert(job.name.clone());
    }
}
