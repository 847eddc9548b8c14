//! Task reconciliation (the RECONCILE call): returns the last state sent for a known task, or infers a state for an
//! unknown one.
//!
//! Requests can be queued. Large ones are processed over several turns. Requests about an agent that has not
//! re-registered with a new leader are held until it does.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use tepui_proto::v1::scheduler::call;
use tepui_proto::v1::{self, TaskState, task_status::Reason};

use super::core::Master;
use super::timers::Timer;
use crate::ids::{self, AgentId, FrameworkId, TaskKey};
use crate::registry::TaskRow;
use crate::status::{seconds, time_info};

/// End of the warning for a task that gets no reconciliation response.
pub(super) const UNANSWERED: &str =
    "state is unknown until agents re-register: no update is sent, retry later";

/// Maximum number of tasks reconciled in one turn. After a leader change every framework reconciles all its tasks while
/// agents are waiting to re-register.
const ANSWERS_PER_TURN: usize = 256;
/// Interval for checking whether reconciliation and offers may resume while agents are re-registering.
pub(super) const AGENTS_FIRST_PAUSE_MS: u64 = 20;
/// Maximum number of queued tasks. The excess is processed immediately, which delays all other work.
const QUESTIONS_MAX: usize = 1_000_000;

/// Queue of reconciliation requests to process in later turns.
#[derive(Debug, Default)]
pub(super) struct Questions {
    open: BTreeMap<TaskKey, Question>,
    /// Requests about agents that have not re-registered yet. The previous leader may have forwarded updates that it
    /// never committed, and only the agents have those.
    held: BTreeMap<AgentId, BTreeMap<TaskKey, Question>>,
    /// Held requests whose agents have since re-registered. They are merged into `open` lazily, as they are processed.
    released: VecDeque<BTreeMap<TaskKey, Question>>,
    /// Number of requests in `held` and `released`.
    held_count: usize,
    /// Tasks of re-registered agents that have an unacknowledged update, each with any request received for it since.
    /// The agent resends the update immediately, and it may be newer than the state known here.
    repeated: BTreeMap<AgentId, BTreeMap<TaskKey, Option<Question>>>,
    armed: bool,
}

#[derive(Debug)]
struct Question {
    /// The agent that the framework named for an unknown task.
    agent: Option<AgentId>,
    /// Whether the task existed at the time of the request. If it is gone now, its terminal update has been
    /// acknowledged, and no update may follow that.
    known: bool,
    /// Whether this is implicit reconciliation, which excludes unreachable tasks.
    for_all: bool,
    /// Whether the request was held for the agent, whose own update takes precedence.
    held: bool,
}

impl Questions {
    fn room(&self) -> usize {
        QUESTIONS_MAX.saturating_sub(self.open.len() + self.held_count)
    }

    /// Holds a request until its agent re-registers. Returns `false` if the queue is full.
    fn hold(&mut self, agent: AgentId, key: &TaskKey, question: Question) -> bool {
        let room = self.room() > 0;
        let held = self.held.entry(agent).or_default();
        if !room && !held.contains_key(key) {
            return false;
        }
        self.held_count += usize::from(held.insert(key.clone(), question).is_none());
        true
    }

    /// Records which tasks of a registering agent have an unacknowledged update that it will resend.
    pub(super) fn will_repeat(&mut self, agent: &AgentId, tasks: BTreeSet<TaskKey>) {
        let mut before = self.repeated.remove(agent).unwrap_or_default();
        if !tasks.is_empty() {
            let asked = |key: TaskKey| {
                let question = before.remove(&key).flatten();
                (key, question)
            };
            self.repeated.insert(agent.clone(), tasks.into_iter().map(asked).collect());
        }
    }

    /// Records that the agent resent a task's update, which serves as the response to any pending request.
    pub(super) fn has_repeated(&mut self, agent: &AgentId, key: &TaskKey) {
        self.take_repeated(agent, key);
    }

    fn take_repeated(&mut self, agent: &AgentId, key: &TaskKey) -> Option<Question> {
        let tasks = self.repeated.get_mut(agent)?;
        let question = tasks.remove(key).flatten();
        if tasks.is_empty() {
            self.repeated.remove(agent);
        }
        question
    }
}

impl Master {
    pub(super) fn on_reconcile(&mut self, id: &FrameworkId, reconcile: call::Reconcile) {
        let mut asked: Vec<(TaskKey, Question)> = if reconcile.tasks.is_empty() {
            let mut keys = self.pipeline.tasks_of(id);
            keys.extend(self.registry.tasks_of(id));
            let question = || Question { agent: None, known: true, for_all: true, held: false };
            keys.into_iter().map(|key| (key, question())).collect()
        } else {
            self.hold_what_must_wait(id, &reconcile.tasks)
        };
        let room = self.questions.room();
        let at_once = if self.agents_come_first() { 0 } else { ANSWERS_PER_TURN };
        let later = asked.split_off(at_once.max(asked.len().saturating_sub(room)).min(asked.len()));
        for (key, question) in asked {
            if !self.answer_question(&key, question) {
                self.warn(format!("'reconcile.tasks' names '{}', whose {UNANSWERED}", key.task));
            }
        }
        self.questions.open.extend(later);
        self.arm_questions();
    }

    /// Holds the requests about agents that have not re-registered yet and returns the others. After a leader change
    /// nearly all are held.
    fn hold_what_must_wait(
        &mut self,
        id: &FrameworkId,
        tasks: &[call::reconcile::Task],
    ) -> Vec<(TaskKey, Question)> {
        // Share the registry's copy of the ID, which compares faster.
        let framework = self.registry.frameworks.get_key_value(id).map_or(id, |(known, _)| known).clone();
        let mut others = Vec::new();
        for task in tasks {
            let key = TaskKey { framework: framework.clone(), task: ids::of(task.task_id.as_ref()) };
            let launching = self.pipeline.holds_task(&key);
            let on = self.registry.tasks.get(&key).map(|row| row.agent_id());
            let known = launching || on.is_some();
            // Ignore the agent ID in the request if the task is known.
            let told = task.agent_id.as_ref().filter(|agent| !known && !agent.value().is_empty());
            let question = Question { agent: told.map(AgentId::from), known, for_all: false, held: false };
            let on = on.or_else(|| question.agent.clone());
            if let Some(on) = on.filter(|on| !launching && self.is_awaited(on))
                && self.questions.room() > 0
            {
                self.questions.hold(on, &key, Question { held: true, ..question });
            } else {
                others.push((key, question));
            }
        }
        others
    }

    /// Processes one turn's share of the queued requests.
    pub(super) fn answer_more(&mut self) {
        self.questions.armed = false;
        let count = if self.agents_come_first() { 0 } else { ANSWERS_PER_TURN };
        while self.questions.open.len() < count
            && let Some(released) = self.questions.released.pop_front()
        {
            self.questions.held_count -= released.len();
            for (key, question) in released {
                // An existing entry is a newer request.
                self.questions.open.entry(key).or_insert(question);
            }
        }
        for _ in 0..count {
            let Some((key, question)) = self.questions.open.pop_first() else { break };
            // The framework retries if it gets no response.
            self.answer_question(&key, question);
        }
        self.arm_questions();
    }

    fn arm_questions(&mut self) {
        let any = !self.questions.open.is_empty() || !self.questions.released.is_empty();
        if any && !self.questions.armed {
            self.questions.armed = true;
            let pause_ms = if self.agents_come_first() { AGENTS_FIRST_PAUSE_MS } else { 1 };
            self.timers.arm(self.now.cluster_ms + pause_ms, Timer::Questions);
        }
    }

    /// Releases the requests held for an agent that has re-registered, become unreachable or been removed.
    pub(super) fn answer_held(&mut self, agent: &AgentId) {
        let Some(held) = self.questions.held.remove(agent) else { return };
        self.questions.released.push_back(held);
        self.arm_questions();
    }

    /// Handles the acknowledgement of an update that a re-registered agent may still resend. The resent copy is
    /// filtered out, so a request waiting for it is queued for a response, unless the update was terminal: no update
    /// may follow that.
    pub(super) fn will_not_hear_again(&mut self, agent: &AgentId, key: &TaskKey) {
        let question = self.questions.take_repeated(agent, key);
        let has_ended = self.told_state(key).is_some_and(TaskState::is_terminal);
        if let Some(question) = question.filter(|_| !has_ended) {
            self.questions.open.insert(key.clone(), question);
            self.arm_questions();
        }
    }

    /// Responds to one request or holds it. Returns `false` if the state is not known yet and the request cannot be
    /// held.
    fn answer_question(&mut self, key: &TaskKey, question: Question) -> bool {
        if self.pipeline.holds_task(key) {
            self.answer_pending(&key.framework, key);
            return true;
        }
        let row = self.registry.tasks.get(key).cloned();
        let on = row.as_ref().map(|row| row.agent_id()).or_else(|| question.agent.clone());
        if let Some(on) = on.filter(|on| self.is_awaited(on)) {
            return self.questions.hold(on, key, Question { held: true, ..question });
        }
        if let Some(row) = &row
            && let Some(tasks) = self.questions.repeated.get_mut(&row.agent)
            && let Some(asked) = tasks.get_mut(key)
        {
            *asked = Some(question);
            return true;
        }
        match row {
            Some(record) if question.for_all || question.held => {
                // An unreachable task was already reported when its agent was marked unreachable.
                if record.unreachable_wall_ms.is_none() {
                    self.answer_known(&key.framework, key, &record);
                }
                true
            }
            None if question.known || (question.held && self.has_ended(key)) => true,
            _ => self.reconcile_one(&key.framework, key, question.agent),
        }
    }

    /// Returns whether the agent has yet to start or complete its re-registration with this leader.
    ///
    /// An unreachable agent is not awaited, because it may connect and disconnect without any update being sent. Until
    /// it re-registers, its tasks keep the state last sent to their frameworks.
    fn is_awaited(&self, id: &AgentId) -> bool {
        let Some(record) = self.registry.agents.get(id) else { return false };
        let has_to_tell = self.agents.get(id).is_some_and(|session| !session.registered);
        self.registry.agent_awaited(record) || (has_to_tell && record.unreachable_ms.is_none())
    }

    /// Returns whether the history has a task with this ID. It may have been launched after the request arrived.
    fn has_ended(&self, key: &TaskKey) -> bool {
        self.registry.history.get(&key.framework).is_some_and(|ended| ended.iter().any(|row| row.key == *key))
    }

    /// Sends the reconciliation response for one task. Sends nothing and returns `false` if the state depends on an
    /// agent that has not re-registered yet.
    pub(super) fn reconcile_one(&mut self, id: &FrameworkId, key: &TaskKey, agent: Option<AgentId>) -> bool {
        if self.pipeline.holds_task(key) {
            self.answer_pending(id, key);
            return true;
        }
        if let Some(record) = self.registry.tasks.get(key).cloned() {
            self.answer_known(id, key, &record);
            return true;
        }
        let Some(state) = self.state_of_unknown(agent.as_ref()) else { return false };
        let aware = self.registry.frameworks.get(id).is_some_and(|record| record.partition_aware());
        let mut status = self.verdict(
            key,
            agent.as_ref().map(AgentId::to_proto),
            state.for_framework(aware),
            Reason::Reconciliation,
            "reconciliation: the task is unknown",
        );
        if state == TaskState::TaskUnreachable
            && let Some(record) = agent.and_then(|agent| self.registry.agents.get(&agent))
        {
            status.unreachable_time = Some(time_info(record.unreachable_wall_ms));
        }
        let state = status.state();
        self.tell(id, status, state);
        true
    }

    fn state_of_unknown(&self, agent: Option<&AgentId>) -> Option<TaskState> {
        let Some(id) = agent else {
            let mut awaited = self.timers.agents_awaited().filter_map(|id| self.registry.agents.get(id));
            let waiting = awaited.any(|record| self.registry.agent_awaited(record));
            return (!waiting && !self.arms_deadlines()).then_some(TaskState::TaskUnknown);
        };
        if self.registry.is_gone(id) {
            return Some(TaskState::TaskGoneByOperator);
        }
        match self.registry.agents.get(id) {
            None => Some(TaskState::TaskUnknown),
            Some(record) if record.unreachable_ms.is_some() => Some(TaskState::TaskUnreachable),
            Some(record) if self.registry.agent_awaited(record) => None,
            Some(_) => Some(TaskState::TaskGone),
        }
    }

    fn answer_pending(&mut self, id: &FrameworkId, key: &TaskKey) {
        let Some((launch, _)) = self.pipeline.task(key) else { return };
        let status = self.verdict(
            key,
            Some(launch.agent.to_proto()),
            TaskState::TaskStaging,
            Reason::Reconciliation,
            "reconciliation: the latest state of the task",
        );
        self.tell(id, status, TaskState::TaskStaging);
    }

    fn answer_known(&mut self, id: &FrameworkId, key: &TaskKey, record: &TaskRow) {
        let seen = self.reports.seen(key);
        let state = seen.map(|seen| seen.status.state()).or(record.told).unwrap_or(TaskState::TaskStaging);
        let last = seen.map(|seen| seen.status.clone()).or_else(|| record.last_status());
        let mut status = last.unwrap_or_default();
        status.task_id = Some(key.task.to_proto());
        status.agent_id = Some(record.agent.to_proto());
        // Agents normally set the executor ID, so the full record is rarely decoded.
        let known = || record.read().task?.executor_id;
        status.executor_id = status.executor_id.or_else(known).or_else(|| self.executor_under_way(key));
        status.state = Some(state as i32);
        status.source = Some(v1::task_status::Source::Master as i32);
        status.reason = Some(Reason::Reconciliation as i32);
        status.message = Some("reconciliation: the latest state of the task".to_owned());
        status.timestamp = Some(seconds(self.now.wall_ms));
        status.uuid = None;
        self.tell(id, status, state);
    }

    /// Returns the state last sent to the framework.
    pub(super) fn told_state(&self, key: &TaskKey) -> Option<TaskState> {
        if let Some(seen) = self.reports.seen(key) {
            return Some(seen.status.state());
        }
        self.registry.tasks.get(key)?.told
    }
}
