//! Task reconciliation (the RECONCILE call): returns the last state sent for a known task, or infers a state for an
//! unknown one.
//!
//! Requests can be queued. Large ones are processed over several turns. Requests about an agent that has not
//! re-registered with a new leader are held until it does.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use tepui_proto::outcome::{Cause, TaskOutcome};
use tepui_proto::v1::scheduler::call;
use tepui_proto::v1::{self, TaskState, task_status::Reason};

use crate::ids::{self, AgentId, FrameworkId, TaskKey};
use crate::master::core::Master;
use crate::master::timers::Timer;
use crate::registry::TaskRow;
use crate::status::{seconds, time_info};

/// End of the warning for a task that gets no reconciliation response.
pub(crate) const UNKNOWN_STATE_WARNING: &str =
    "state is unknown until agents re-register: no update is sent, retry later";

/// Maximum number of tasks reconciled in one turn. After a leader change every framework reconciles all its tasks while
/// agents are waiting to re-register.
const MAX_TASKS_PER_TURN: usize = 256;
/// Interval for checking whether reconciliation and offers may resume while agents are re-registering.
pub(crate) const AGENT_PRIORITY_DELAY_MS: u64 = 20;
/// Maximum number of queued tasks. The excess is processed immediately, which delays all other work.
const MAX_QUEUED_TASKS: usize = 1_000_000;

/// Queue of reconciliation requests to process in later turns.
#[derive(Debug, Default)]
pub(crate) struct ReconcileQueue {
    ready: BTreeMap<TaskKey, ReconcileRequest>,
    /// Requests about agents that have not re-registered yet. The previous leader may have forwarded updates that it
    /// never committed, and only the agents have those.
    held: BTreeMap<AgentId, BTreeMap<TaskKey, ReconcileRequest>>,
    /// Held requests whose agents have since re-registered. They are merged into `ready` lazily, as they are processed.
    released: VecDeque<BTreeMap<TaskKey, ReconcileRequest>>,
    /// Number of requests in `held` and `released`.
    held_count: usize,
    /// Tasks of re-registered agents that have an unacknowledged update, each with any request received for it since.
    /// The agent resends the update immediately, and it may be newer than the state known here.
    awaiting_resend: BTreeMap<AgentId, BTreeMap<TaskKey, Option<ReconcileRequest>>>,
    armed: bool,
}

#[derive(Debug)]
struct ReconcileRequest {
    /// The agent that the framework named for an unknown task.
    agent: Option<AgentId>,
    /// Whether the task existed at the time of the request. If it is gone now, its terminal update has been
    /// acknowledged, and no update may follow that.
    known: bool,
    /// Whether this is implicit reconciliation, which excludes unreachable tasks.
    implicit: bool,
    /// Whether the request was held for the agent, whose own update takes precedence.
    held: bool,
}

impl ReconcileQueue {
    fn remaining_capacity(&self) -> usize {
        MAX_QUEUED_TASKS.saturating_sub(self.ready.len() + self.held_count)
    }

    /// Holds a request until its agent re-registers. Returns `false` if the queue is full.
    fn hold(&mut self, agent: AgentId, key: &TaskKey, request: ReconcileRequest) -> bool {
        let has_capacity = self.remaining_capacity() > 0;
        let held = self.held.entry(agent).or_default();
        if !has_capacity && !held.contains_key(key) {
            return false;
        }
        if held.insert(key.clone(), request).is_none() {
            self.held_count += 1;
        }
        true
    }

    /// Records which tasks of a registering agent have an unacknowledged update that it will resend.
    pub(crate) fn expect_resends(&mut self, agent: &AgentId, tasks: BTreeSet<TaskKey>) {
        let mut before = self.awaiting_resend.remove(agent).unwrap_or_default();
        if !tasks.is_empty() {
            let with_request = |key: TaskKey| {
                let request = before.remove(&key).flatten();
                (key, request)
            };
            self.awaiting_resend.insert(agent.clone(), tasks.into_iter().map(with_request).collect());
        }
    }

    /// Records that the agent resent a task's update, which serves as the response to any pending request.
    pub(crate) fn record_resend(&mut self, agent: &AgentId, key: &TaskKey) {
        self.take_awaiting_resend(agent, key);
    }

    fn take_awaiting_resend(&mut self, agent: &AgentId, key: &TaskKey) -> Option<ReconcileRequest> {
        let tasks = self.awaiting_resend.get_mut(agent)?;
        let request = tasks.remove(key).flatten();
        if tasks.is_empty() {
            self.awaiting_resend.remove(agent);
        }
        request
    }
}

impl Master {
    pub(crate) fn on_reconcile(&mut self, id: &FrameworkId, reconcile: call::Reconcile) {
        if self.respond_to_probe(id, &reconcile) {
            return;
        }

        let mut requests: Vec<(TaskKey, ReconcileRequest)> = if reconcile.tasks.is_empty() {
            let mut keys = self.proposals.tasks_of(id);
            keys.extend(self.registry.tasks_of(id));
            let request = || ReconcileRequest { agent: None, known: true, implicit: true, held: false };
            keys.into_iter().map(|key| (key, request())).collect()
        } else {
            self.hold_for_awaited_agents(id, &reconcile.tasks)
        };

        // One turn's share is processed now and the rest is queued. What the queue cannot take is processed now too.
        let capacity = self.reconcile_queue.remaining_capacity();
        let immediate = if self.agents_have_priority() { 0 } else { MAX_TASKS_PER_TURN };
        let overflow = requests.len().saturating_sub(capacity);
        let deferred = requests.split_off(immediate.max(overflow).min(requests.len()));

        for (key, request) in requests {
            if !self.process_reconcile_request(&key, request) {
                self.warn(format!("'reconcile.tasks' names '{}', whose {UNKNOWN_STATE_WARNING}", key.task));
            }
        }

        self.reconcile_queue.ready.extend(deferred);
        self.arm_reconcile_queue();
    }

    /// Holds the requests about agents that have not re-registered yet and returns the others. After a leader change
    /// nearly all are held.
    fn hold_for_awaited_agents(
        &mut self,
        id: &FrameworkId,
        tasks: &[call::reconcile::Task],
    ) -> Vec<(TaskKey, ReconcileRequest)> {
        // Share the registry's copy of the ID, which compares faster.
        let framework = self.registry.frameworks.get_key_value(id).map_or(id, |(known, _)| known).clone();

        let mut others = Vec::new();
        for task in tasks {
            let key = TaskKey { framework: framework.clone(), task: ids::from_wire(task.task_id.as_ref()) };
            let launching = self.proposals.has_task(&key);
            let agent_id = self.registry.tasks.get(&key).map(|row| row.agent_id());
            let known = launching || agent_id.is_some();

            // Ignore the agent ID in the request if the task is known.
            let named_agent = task.agent_id.as_ref().filter(|agent| !known && !agent.value().is_empty());
            let request = ReconcileRequest {
                agent: named_agent.map(AgentId::from),
                known,
                implicit: false,
                held: false,
            };

            let agent_id = agent_id.or_else(|| request.agent.clone());
            if let Some(agent_id) = agent_id.filter(|agent_id| !launching && self.is_agent_awaited(agent_id))
                && self.reconcile_queue.remaining_capacity() > 0
            {
                self.reconcile_queue.hold(agent_id, &key, ReconcileRequest { held: true, ..request });
                self.report_silence(&key);
            } else {
                others.push((key, request));
            }
        }
        others
    }

    /// Processes one turn's share of the queued requests.
    pub(crate) fn process_reconcile_queue(&mut self) {
        self.reconcile_queue.armed = false;
        let count = if self.agents_have_priority() { 0 } else { MAX_TASKS_PER_TURN };

        while self.reconcile_queue.ready.len() < count
            && let Some(released) = self.reconcile_queue.released.pop_front()
        {
            self.reconcile_queue.held_count -= released.len();
            for (key, request) in released {
                // An existing entry is a newer request.
                self.reconcile_queue.ready.entry(key).or_insert(request);
            }
        }

        for _ in 0..count {
            let Some((key, request)) = self.reconcile_queue.ready.pop_first() else { break };
            // The framework retries if it gets no response.
            self.process_reconcile_request(&key, request);
        }

        self.arm_reconcile_queue();
    }

    fn arm_reconcile_queue(&mut self) {
        let has_work = !self.reconcile_queue.ready.is_empty() || !self.reconcile_queue.released.is_empty();
        if has_work && !self.reconcile_queue.armed {
            self.reconcile_queue.armed = true;
            let delay_ms = if self.agents_have_priority() { AGENT_PRIORITY_DELAY_MS } else { 1 };
            self.timers.arm(self.now.cluster_ms + delay_ms, Timer::Reconciliation);
        }
    }

    /// Releases the requests held for an agent that has re-registered, become unreachable or been removed.
    pub(crate) fn release_reconcile_requests(&mut self, agent: &AgentId) {
        let Some(held) = self.reconcile_queue.held.remove(agent) else { return };
        self.reconcile_queue.released.push_back(held);
        self.arm_reconcile_queue();
    }

    /// Handles the acknowledgement of an update that a re-registered agent may still resend. The resent copy is
    /// filtered out, so a request waiting for it is queued for a response, unless the update was terminal: no update
    /// may follow that.
    pub(crate) fn cancel_expected_resend(&mut self, agent: &AgentId, key: &TaskKey) {
        let request = self.reconcile_queue.take_awaiting_resend(agent, key);
        if let Some(request) = request
            && !self.last_sent_state(key).is_some_and(TaskState::is_terminal)
        {
            self.reconcile_queue.ready.insert(key.clone(), request);
            self.arm_reconcile_queue();
        }
    }

    /// Responds to one request or holds it. Returns `false` if the state is not known yet and the request cannot be
    /// held.
    fn process_reconcile_request(&mut self, key: &TaskKey, request: ReconcileRequest) -> bool {
        if self.proposals.has_task(key) {
            self.reconcile_pending_task(&key.framework, key);
            return true;
        }

        let row = self.registry.tasks.get(key).cloned();
        let agent_id = row.as_ref().map(|row| row.agent_id()).or_else(|| request.agent.clone());
        if let Some(agent_id) = agent_id.filter(|agent_id| self.is_agent_awaited(agent_id)) {
            return self.reconcile_queue.hold(agent_id, key, ReconcileRequest { held: true, ..request });
        }

        if let Some(row) = &row
            && let Some(tasks) = self.reconcile_queue.awaiting_resend.get_mut(&row.agent)
            && let Some(slot) = tasks.get_mut(key)
        {
            *slot = Some(request);
            return true;
        }

        match row {
            Some(record) if request.implicit || request.held => {
                // An unreachable task was already reported when its agent was marked unreachable.
                if record.unreachable_wall_ms.is_none() {
                    self.reconcile_known_task(&key.framework, key, &record);
                }
                true
            }
            None if request.known || (request.held && self.is_in_history(key)) => true,
            _ => self.reconcile_task(&key.framework, key, request.agent),
        }
    }

    /// Returns whether the agent has yet to start or complete its re-registration with this leader.
    ///
    /// An unreachable agent is not awaited, because it may connect and disconnect without any update being sent. Until
    /// it re-registers, its tasks keep the state last sent to their frameworks.
    fn is_agent_awaited(&self, id: &AgentId) -> bool {
        let Some(record) = self.registry.agents.get(id) else { return false };
        let is_registering = self.agents.get(id).is_some_and(|session| session.registered().is_none());
        self.registry.is_agent_awaited(record) || (is_registering && record.unreachable_ms.is_none())
    }

    /// Returns whether the history has a task with this ID. It may have been launched after the request arrived.
    fn is_in_history(&self, key: &TaskKey) -> bool {
        self.registry.history.get(&key.framework).is_some_and(|ended| ended.iter().any(|row| row.key == *key))
    }

    /// Sends the reconciliation response for one task. Sends nothing and returns `false` if the state depends on an
    /// agent that has not re-registered yet.
    pub(crate) fn reconcile_task(&mut self, id: &FrameworkId, key: &TaskKey, agent: Option<AgentId>) -> bool {
        if self.proposals.has_task(key) {
            self.reconcile_pending_task(id, key);
            return true;
        }
        if let Some(record) = self.registry.tasks.get(key).cloned() {
            self.reconcile_known_task(id, key, &record);
            return true;
        }

        let Some(state) = self.state_of_unknown_task(agent.as_ref()) else { return false };
        let state = super::probes::adapt_to_old_job_driver(key, state);
        let partition_aware =
            self.registry.frameworks.get(id).is_some_and(|record| record.is_partition_aware());
        let mut status = self.build_status(
            key,
            agent.as_ref().map(AgentId::to_proto),
            state.for_framework(partition_aware),
            Reason::Reconciliation,
            "reconciliation: the task is unknown",
        );
        status.tepui_outcome = Some(Box::new(TaskOutcome::new(Cause::NotInRegistry)));
        if state == TaskState::TaskUnreachable
            && let Some(record) = agent.and_then(|agent| self.registry.agents.get(&agent))
        {
            status.unreachable_time = Some(time_info(record.unreachable_wall_ms));
        }

        let state = status.state();
        self.send_update(id, status, state);
        true
    }

    pub(super) fn state_of_unknown_task(&self, agent: Option<&AgentId>) -> Option<TaskState> {
        let Some(id) = agent else {
            let mut awaited = self.timers.agents_awaited().filter_map(|id| self.registry.agents.get(id));
            let waiting = awaited.any(|record| self.registry.is_agent_awaited(record));
            return (!waiting && !self.is_arming_deadlines()).then_some(TaskState::TaskUnknown);
        };

        if self.registry.is_gone(id) {
            return Some(TaskState::TaskGoneByOperator);
        }
        match self.registry.agents.get(id) {
            None => Some(TaskState::TaskUnknown),
            Some(record) if record.unreachable_ms.is_some() => Some(TaskState::TaskUnreachable),
            Some(record) if self.registry.is_agent_awaited(record) => None,
            Some(_) => Some(TaskState::TaskGone),
        }
    }

    fn reconcile_pending_task(&mut self, id: &FrameworkId, key: &TaskKey) {
        let Some((launch, _)) = self.proposals.task(key) else { return };
        let mut status = self.build_status(
            key,
            Some(launch.agent.to_proto()),
            TaskState::TaskStaging,
            Reason::Reconciliation,
            "reconciliation: the latest state of the task",
        );
        status.tepui_outcome = Some(Box::new(TaskOutcome::new(Cause::LatestState)));
        self.send_update(id, status, TaskState::TaskStaging);
    }

    fn reconcile_known_task(&mut self, id: &FrameworkId, key: &TaskKey, record: &TaskRow) {
        let report = self.reports.pending(key);
        let state = report
            .map(|report| report.status.state())
            .or(record.forwarded_state)
            .unwrap_or(TaskState::TaskStaging);
        let last = report.map(|report| report.status.clone()).or_else(|| record.last_status());

        let mut status = last.unwrap_or_default();
        status.task_id = Some(key.task.to_proto());
        status.agent_id = Some(record.agent.to_proto());
        // Agents normally set the executor ID, so the full record is rarely decoded.
        let known = || record.decode().task?.executor_id;
        status.executor_id = status.executor_id.or_else(known).or_else(|| self.pending_executor_of(key));
        // A scheduler may learn of a task's end only from this response, so it keeps the message that says why.
        let explains_end = state.is_terminal() && status.state() == state && status.message.is_some();
        if !explains_end {
            status.message = Some("reconciliation: the latest state of the task".to_owned());
        }
        status.state = Some(state as i32);
        status.source = Some(v1::task_status::Source::Master as i32);
        status.reason = Some(Reason::Reconciliation as i32);
        let mut outcome = self.describe_latest_state(record);
        if explains_end && let Some(reported) = &status.tepui_outcome {
            outcome.exit_code = reported.exit_code;
            outcome.signal = reported.signal;
        }
        status.tepui_outcome = Some(Box::new(outcome));
        status.tepui_preemption = self.find_preemption(key, state);
        status.timestamp = Some(seconds(self.now.wall_ms));
        status.uuid = None;

        self.send_update(id, status, state);
    }

    /// Returns the state last sent to the framework.
    pub(crate) fn last_sent_state(&self, key: &TaskKey) -> Option<TaskState> {
        if let Some(report) = self.reports.pending(key) {
            return Some(report.status.state());
        }
        self.registry.tasks.get(key)?.forwarded_state
    }
}
