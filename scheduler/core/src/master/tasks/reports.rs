//! Batching of agent reports for the Raft log: the open batch, the batches in flight, and an overlay of their changes.
//!
//! Status updates are forwarded immediately and committed in batches. Until a batch is applied, the overlay takes
//! precedence over the registry: a terminal task holds no resources, and reconciliation returns the state last sent to
//! the framework.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use tepui_proto::v1::{self, TaskState};

use crate::ids::{AgentId, DRIVERS_FRAMEWORK, FrameworkId, TaskKey};
use crate::master::core::Master;
use crate::master::proposals::Pending;
use crate::master::supervisor_adapter::acknowledge_event;
use crate::master::timers::Timer;
use crate::registry::{
    Observation, Observe, Observed, ObservedAccept, ObservedAcknowledgement, ObservedExecutorExit,
    ObservedStatus, Operation, TYPED_OUTCOME_LEVEL,
};

/// A batch is proposed early when it has this many events.
const MAX_EVENTS: usize = 4096;
/// A batch is proposed early when it reaches this size. This is well below the log's entry limit, because an oversized
/// entry is never committed.
const MAX_BATCH_BYTES: usize = 4 << 20;
/// Bytes for the protobuf tags and lengths around an event in a batch.
const EVENT_OVERHEAD: usize = 24;
/// A status larger than this is recorded without the fields that its executor supplied.
const MAX_STATUS_BYTES: usize = 64 << 10;
/// Maximum characters recorded of the message of such a status.
const MAX_MESSAGE_CHARS: usize = 1000;

/// An acknowledgement to forward to an agent.
#[derive(Clone, Debug)]
pub(crate) struct Acknowledgement {
    pub(crate) agent: AgentId,
    pub(crate) task: TaskKey,
    pub(crate) uuid: Bytes,
}

/// One event of a batch. Decoded messages are large, so both kinds are behind pointers.
#[derive(Debug)]
enum Report {
    /// Shared with the overlay.
    Status(Arc<PendingReport>),
    Other(Box<Observation>),
}

impl Report {
    fn to_observed(&self) -> Observed {
        let observation = match self {
            Self::Status(report) => Observation::Status(ObservedStatus {
                framework_id: report.key.framework.as_str().to_owned(),
                status: Some(report.status.clone()),
                latest_state: Some(report.latest as i32),
            }),
            Self::Other(observation) => (**observation).clone(),
        };
        Observed { observation: Some(observation) }
    }
}

/// Reports that are committed in one log entry.
#[derive(Debug, Default)]
pub(crate) struct ReportBatch {
    number: u64,
    events: Vec<Report>,
    /// Encoded size of the events.
    bytes: usize,
    /// Acknowledgements to forward once the batch is applied.
    acknowledgements: Vec<Acknowledgement>,
}

/// The last report for a task, not applied yet.
#[derive(Clone, Debug)]
pub(crate) struct PendingReport {
    pub(crate) latest: TaskState,
    pub(crate) status: v1::TaskStatus,
    agent: AgentId,
    key: TaskKey,
}

#[derive(Debug, Default)]
pub(crate) struct ReportBatcher {
    open: ReportBatch,
    /// Batches that failed to commit, oldest first. Each is proposed again unchanged, before any newer batch.
    failed: Vec<ReportBatch>,
    /// Highest launch sequence number that each agent reported as accepted, not applied yet.
    accepted: BTreeMap<AgentId, u64>,
    pending: BTreeMap<TaskKey, Arc<PendingReport>>,
    /// Tasks reported as terminal, by agent.
    terminated: BTreeMap<AgentId, BTreeSet<TaskKey>>,
    /// UUIDs of the terminal updates whose acknowledgements are not applied yet.
    acknowledged: BTreeSet<Bytes>,
}

impl ReportBatcher {
    /// Returns the last report for a task, if it is not applied yet.
    pub(crate) fn pending(&self, key: &TaskKey) -> Option<&PendingReport> {
        self.pending.get(key).map(|report| &**report)
    }

    /// Returns the agent's tasks that have terminated but still hold resources in the registry.
    pub(crate) fn terminated_on(&self, agent: &AgentId) -> impl Iterator<Item = &TaskKey> {
        self.terminated.get(agent).into_iter().flatten()
    }

    /// Returns whether the acknowledgement of a terminal update is on its way into the registry.
    pub(crate) fn is_acknowledged(&self, uuid: &Bytes) -> bool {
        self.acknowledged.contains(uuid)
    }

    fn insert(&mut self, report: Arc<PendingReport>) {
        if report.latest.is_terminal() {
            self.terminated.entry(report.agent.clone()).or_default().insert(report.key.clone());
        }
        self.pending.insert(report.key.clone(), report);
    }

    fn remove(&mut self, key: &TaskKey) {
        let Some(report) = self.pending.remove(key) else { return };
        if let Some(keys) = self.terminated.get_mut(&report.agent) {
            keys.remove(key);
            if keys.is_empty() {
                self.terminated.remove(&report.agent);
            }
        }
    }

    /// Drops the overlay of an agent that was marked unreachable or removed, which supersedes its earlier reports.
    pub(crate) fn remove_agent(&mut self, agent: &AgentId) {
        self.terminated.remove(agent);
        self.pending.retain(|_, report| report.agent != *agent);
        self.accepted.remove(agent);
    }
}

impl Master {
    /// Adds a forwarded status to the open batch.
    pub(crate) fn report_status(
        &mut self,
        agent: &AgentId,
        key: &TaskKey,
        mut status: v1::TaskStatus,
        latest: TaskState,
    ) {
        trim_status(&mut status);
        self.trim_outcome(key.framework.as_str(), &mut status);
        let bytes = status.encoded_len() + key.framework.as_str().len();
        let report = Arc::new(PendingReport { latest, status, agent: agent.clone(), key: key.clone() });
        self.reports.insert(report.clone());

        if latest.is_terminal() {
            self.usage.mark_dirty(agent);
            self.large_tasks.remove(key);
            self.track_task_end(key);
        }
        self.push_report(Report::Status(report), bytes);
    }

    /// Removes the outcome from a status that is to be committed, unless the registry keeps it. It does so for drivers,
    /// whose restart the next leader may have to decide, and for an unsuccessful exit, of which a scheduler may learn
    /// only by reconciliation. It keeps none while an older master would drop the field.
    pub(crate) fn trim_outcome(&self, framework: &str, status: &mut v1::TaskStatus) {
        // The task's kill marker already holds the eviction.
        status.tepui_preemption = None;
        status.tepui_agents = None;

        let outcome = status.tepui_outcome.as_deref();
        let has_exit = outcome.is_some_and(|outcome| outcome.exit_code.or(outcome.signal).is_some());
        let has_failed = has_exit && status.state() != TaskState::TaskFinished;
        let is_needed = framework == DRIVERS_FRAMEWORK || has_failed;
        if !is_needed || self.registry.feature_level < TYPED_OUTCOME_LEVEL {
            status.tepui_outcome = None;
        }
    }

    /// Adds an acknowledgement to the open batch and forwards it: immediately if the terminal status is already
    /// applied, and otherwise after that batch.
    pub(crate) fn report_acknowledgement(&mut self, acknowledgement: Acknowledgement) {
        let Acknowledgement { task, uuid, .. } = acknowledgement.clone();
        if self.reports.pending(&task).is_some() && !mutant!("end-acknowledged-before-its-commit") {
            self.reports.open.acknowledgements.push(acknowledgement);
        } else {
            self.forward_ack(acknowledgement);
        }

        self.reports.acknowledged.insert(uuid.clone());
        self.report(Observation::Acknowledged(ObservedAcknowledgement {
            framework_id: task.framework.as_str().to_owned(),
            task_id: task.task.as_str().to_owned(),
            uuid,
        }));
    }

    /// Forwards an acknowledgement once everything reported so far is applied.
    pub(crate) fn forward_ack_after_commit(&mut self, acknowledgement: Acknowledgement) {
        self.reports.open.acknowledgements.push(acknowledgement);
        self.arm_reports();
    }

    pub(crate) fn forward_ack(&mut self, acknowledgement: Acknowledgement) {
        let event = acknowledge_event(&acknowledgement.task, acknowledgement.uuid);
        self.send_to_agent(&acknowledgement.agent, event);
    }

    /// Records that the agent has checkpointed its launches up to `launch_seq`.
    pub(crate) fn report_accepted_launches(&mut self, agent: &AgentId, launch_seq: u64) {
        self.backlog.confirm(agent, launch_seq);

        let known = self.registry.agents.get(agent).map_or(0, |record| record.accepted_launch_seq);
        if launch_seq <= known {
            return;
        }

        // The agent has checkpointed these tasks, so the leader can drop its copies.
        let tasks = &self.registry.tasks;
        self.large_tasks.retain(|key, _| {
            tasks.get(key).is_none_or(|task| task.agent_id() != *agent || task.launch_seq > launch_seq)
        });

        let reported = self.reports.accepted.entry(agent.clone()).or_default();
        if launch_seq > *reported {
            *reported = launch_seq;
            self.arm_reports();
        }
    }

    /// Adds an executor exit to the open batch.
    pub(crate) fn report_executor_exit(
        &mut self,
        agent: &AgentId,
        framework: &FrameworkId,
        executor: Option<&v1::ExecutorId>,
        accepted_launch_seq: u64,
    ) {
        self.report(Observation::ExecutorExited(ObservedExecutorExit {
            agent_id: agent.as_str().to_owned(),
            framework_id: framework.as_str().to_owned(),
            executor_id: executor.map(|id| id.value().to_owned()).unwrap_or_default(),
            accepted_launch_seq,
        }));
    }

    pub(crate) fn report(&mut self, observation: Observation) {
        let bytes = observation.encoded_len();
        self.push_report(Report::Other(Box::new(observation)), bytes);
    }

    fn push_report(&mut self, report: Report, bytes: usize) {
        self.reports.open.bytes += bytes + EVENT_OVERHEAD;
        self.reports.open.events.push(report);
        if self.reports.open.events.len() >= MAX_EVENTS || self.reports.open.bytes >= MAX_BATCH_BYTES {
            self.propose_reports();
        } else {
            self.arm_reports();
        }
    }

    fn arm_reports(&mut self) {
        if !self.reports_armed {
            self.reports_armed = true;
            self.timers.arm(self.now.cluster_ms + self.config.observe_interval_ms, Timer::Reports);
        }
    }

    pub(crate) fn on_reports_timer(&mut self) {
        self.reports_armed = false;
        self.propose_reports();
    }

    /// Proposes any failed batches again, then the open batch unless it is empty.
    pub(crate) fn propose_reports(&mut self) {
        for batch in std::mem::take(&mut self.reports.failed) {
            self.propose_batch(batch);
        }

        let accepted = std::mem::take(&mut self.reports.accepted);
        let accepted = accepted.into_iter().map(|(agent, launch_seq)| {
            let agent_id = agent.as_str().to_owned();
            Report::Other(Box::new(Observation::Accepted(ObservedAccept { agent_id, launch_seq })))
        });
        self.reports.open.events.extend(accepted);

        let number = self.reports.open.number + 1;
        if self.reports.open.events.is_empty() && self.reports.open.acknowledgements.is_empty() {
            return;
        }
        let batch =
            std::mem::replace(&mut self.reports.open, ReportBatch { number, ..ReportBatch::default() });
        self.propose_batch(batch);
    }

    fn propose_batch(&mut self, batch: ReportBatch) {
        let observe = Observe { events: batch.events.iter().map(Report::to_observed).collect() };
        self.propose(Operation::Observe(observe), Pending::Reports(batch));
    }

    pub(crate) fn on_reports_applied(&mut self, batch: ReportBatch) {
        for event in batch.events {
            match event {
                Report::Status(report) => {
                    if self.reports.pending.get(&report.key).is_some_and(|last| Arc::ptr_eq(last, &report)) {
                        self.reports.remove(&report.key);
                    }
                    self.usage.mark_dirty(&report.agent);
                }
                Report::Other(observation) => match &*observation {
                    Observation::Acknowledged(acknowledgement) => {
                        self.reports.acknowledged.remove(&acknowledgement.uuid);
                    }
                    Observation::ExecutorExited(exited) => {
                        self.usage.mark_dirty(&AgentId::from(exited.agent_id.as_str()));
                    }
                    _ => {}
                },
            }
        }

        for acknowledgement in batch.acknowledgements {
            self.forward_ack(acknowledgement);
        }
    }

    /// Queues a batch that failed or has an unknown outcome for a retry. Applying a batch is idempotent. Batches are
    /// not merged, because the result could exceed the log's entry limit.
    pub(crate) fn on_reports_failed(&mut self, batch: ReportBatch) {
        self.reports.failed.push(batch);
        self.reports.failed.sort_by_key(|batch| batch.number);
        self.arm_reports();
    }
}

/// Removes the fields that the registry does not need: always the payload, and from an oversized status everything
/// unrelated to its state.
pub(crate) fn trim_status(status: &mut v1::TaskStatus) {
    status.data = None;
    if status.encoded_len() <= MAX_STATUS_BYTES {
        return;
    }

    status.labels = None;
    status.container_status = None;
    status.check_status = None;
    status.limitation = None;

    if let Some(message) = &mut status.message
        && let Some((end, _)) = message.char_indices().nth(MAX_MESSAGE_CHARS)
    {
        message.truncate(end);
        message.push_str("...");
    }
}
