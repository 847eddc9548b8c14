//! Probes: questions to the masters about agents, in the form of a reconciliation of a task that does not exist.

use tepui_proto::outcome::{Cause, TaskOutcome};
use tepui_proto::placement::{PROBE_PREFIX, VOLUME_PROBE_SUFFIX};
use tepui_proto::v1::scheduler::call::reconcile;
use tepui_proto::v1::{self, TaskState};

use crate::calls;
use crate::context::Context;
use crate::job::Job;
use crate::scheduler::JobScheduler;
use crate::storage::job::StoredJob;
use crate::tasks::parse_task_id;

pub(super) const PROBE_INTERVAL_MS: u64 = 2_000;
/// Of a probe about an agent with abandoned volumes. No job has an empty name.
pub(super) const ABANDONED_SUBJECT: &str = ":abandoned";
const MAX_VACANCY_PROBES: usize = 16;

/// Asks about the agent of an instance, or else about the agents that make no offers.
pub(super) fn send_probe(context: &mut Context, job: &str, instance: Option<(u32, &str)>) {
    if let Some((index, agent)) = instance {
        return send_agent_probe(context, &format!("{job}:{index}"), agent);
    }

    let task_id = Some(v1::TaskId { value: Some(format!("{PROBE_PREFIX}{job}")) });
    context.outbox.effects.push(calls::reconcile(vec![reconcile::Task { task_id, agent_id: None }]));
}

pub(super) fn send_agent_probe(context: &mut Context, subject: &str, agent: &str) {
    let task = calls::task_reference(format!("{PROBE_PREFIX}{subject}"), agent);
    context.outbox.effects.push(calls::reconcile(vec![task]));
}

/// Asks whether the agents of vacant indexes are closed, in which case a rollout or a restart waits for them.
pub(crate) fn probe_vacancies(job: &StoredJob, context: &mut Context, vacant: impl Iterator<Item = u32>) {
    if job.record.stable_version == Some(job.record.version) && job.restart_through.is_none() {
        return;
    }

    let pins = vacant.filter_map(|index| job.pins.get_key_value(&index));
    for (index, pin) in pins.take(MAX_VACANCY_PROBES) {
        send_probe(context, &job.name, Some((*index, &pin.agent)));
    }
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
            self.changed.insert(job.stored.name.clone());
        }
        true
    }

    fn on_probe_response(&mut self, subject: &str, status: &v1::TaskStatus) {
        let agents = status.tepui_agents.as_ref().map_or(&[][..], |report| &report.agents);
        if subject == ABANDONED_SUBJECT {
            let agent = status.agent_id.as_ref().map_or("", v1::AgentId::value);
            return self.on_abandoned_agent(agent, agents.first());
        }

        let (name, index) = subject.split_once(':').unwrap_or((subject, ""));
        let Some(job) = self.jobs.get_mut(name) else { return };
        let Job { stored, service, placement, transfers, demand, .. } = &mut **job;
        let context = &self.context;
        match index.parse() {
            Ok(index) => {
                if let Some((pin, report)) = stored.pins.get(&index).zip(agents.first())
                    && report.id() == pin.agent
                    && !report.offerable()
                {
                    service.vacancies.mark_evicted(index);
                }
                placement.inquiries.on_report(stored, &placement.ports, context, index, agents.first());
            }
            Err(_) if subject.ends_with(VOLUME_PROBE_SUFFIX) => {
                let rejections = placement.volume_search.on_report(stored, transfers, context, agents);
                demand.note_rejections(context, rejections);
            }
            Err(_) => placement.spread.on_closed_agents(stored, context.now_ms, agents),
        }
        self.changed.insert(job.stored.name.clone());
    }
}
