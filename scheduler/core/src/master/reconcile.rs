//! RECONCILE: what a framework was last told about its tasks, or what can be said about those that nobody knows. Owns the questions that wait:
//! many are answered in several turns, and those about an agent that a new leader has not heard of yet are answered when it is back.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use tepui_proto::v1::scheduler::call;
use tepui_proto::v1::{self, TaskState, task_status::Reason};

use super::core::Master;
use super::timers::Timer;
use crate::ids::{self, AgentId, FrameworkId, TaskKey};
use crate::registry::TaskRow;
use crate::status::{seconds, time_info};

/// Why a task that is asked for is not answered.
pub(super) const UNANSWERED: &str = "only an agent that is not back yet can know: no answer, ask again";

/// Tasks that one turn answers for. After a change of leader every framework asks for all of its tasks, while agents wait to be let in.
const ANSWERS_PER_TURN: usize = 256;
/// While agents wait to be let in, it is looked this often whether answers and offers may go on.
pub(super) const AGENTS_FIRST_PAUSE_MS: u64 = 20;
/// Tasks that may wait for their turn. Whoever asks for more has all the others wait.
const QUESTIONS_MAX: usize = 1_000_000;

/// Tasks that frameworks asked for and that are answered in later turns.
#[derive(Debug, Default)]
pub(super) struct Questions {
    open: BTreeMap<TaskKey, Question>,
    /// About agents that are not back yet. The last leader may have told frameworks more than it lived to commit, and only they know what.
    held: BTreeMap<AgentId, BTreeMap<TaskKey, Question>>,
    /// Those of agents that are back by now, as they were held: to sort them in can wait like the answers.
    released: VecDeque<BTreeMap<TaskKey, Question>>,
    /// Of both.
    held_count: usize,
    /// Tasks of agents that are back and have an update which nobody has acknowledged, with what was asked about them since. They repeat it at
    /// once: until then it may be newer than what is known here.
    repeated: BTreeMap<AgentId, BTreeMap<TaskKey, Option<Question>>>,
    armed: bool,
}

#[derive(Debug)]
struct Question {
    /// Where the framework thinks that a task is which is not known.
    agent: Option<AgentId>,
    /// The task was there when it was asked for. If it is gone now, its end was told and acknowledged meanwhile, and nothing may follow that.
    known: bool,
    /// The framework asked for all of its tasks: those that cannot be reached are not among them.
    for_all: bool,
    /// It has waited for the agent, whose own word comes first.
    held: bool,
}

impl Questions {
    fn room(&self) -> usize {
        QUESTIONS_MAX.saturating_sub(self.open.len() + self.held_count)
    }

    /// Keeps a question until its agent is back; returns whether there is room.
    fn hold(&mut self, agent: AgentId, key: &TaskKey, question: Question) -> bool {
        let room = self.room() > 0;
        let held = self.held.entry(agent).or_default();
        if !room && !held.contains_key(key) {
            return false;
        }
        self.held_count += usize::from(held.insert(key.clone(), question).is_none());
        true
    }

    /// An agent tells of its tasks, and which of them have an update that is still to be acknowledged.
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

    /// It has told one, which answers what was asked about it.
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
                self.warn(format!("'reconcile.tasks' names '{}', of which {UNANSWERED}", key.task));
            }
        }
        self.questions.open.extend(later);
        self.arm_questions();
    }

    /// Keeps the questions about agents that are not back yet, after a change of leader nearly all of them, and returns the others.
    fn hold_what_must_wait(
        &mut self,
        id: &FrameworkId,
        tasks: &[call::reconcile::Task],
    ) -> Vec<(TaskKey, Question)> {
        // The name as the tables have it, which is quickly compared.
        let framework = self.registry.frameworks.get_key_value(id).map_or(id, |(known, _)| known).clone();
        let mut others = Vec::new();
        for task in tasks {
            let key = TaskKey { framework: framework.clone(), task: ids::of(task.task_id.as_ref()) };
            let launching = self.pipeline.holds_task(&key);
            let on = self.registry.tasks.get(&key).map(|row| row.agent_id());
            let known = launching || on.is_some();
            // Where a task is that is known, nobody need say.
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

    /// Goes on with those that wait, as many as one turn takes.
    pub(super) fn answer_more(&mut self) {
        self.questions.armed = false;
        let count = if self.agents_come_first() { 0 } else { ANSWERS_PER_TURN };
        while self.questions.open.len() < count
            && let Some(released) = self.questions.released.pop_front()
        {
            self.questions.held_count -= released.len();
            for (key, question) in released {
                // One that is there was asked later.
                self.questions.open.entry(key).or_insert(question);
            }
        }
        for _ in 0..count {
            let Some((key, question)) = self.questions.open.pop_first() else { break };
            // Without an answer it is asked again.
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

    /// An agent is back, or is given up: what was asked about it can be answered.
    pub(super) fn answer_held(&mut self, agent: &AgentId) {
        let Some(held) = self.questions.held.remove(agent) else { return };
        self.questions.released.push_back(held);
        self.arm_questions();
    }

    /// A framework has acknowledged what an agent that is back may have yet to say again. Nobody is told then, so what was asked about it
    /// meanwhile is answered, unless it was the end: nothing may follow that.
    pub(super) fn will_not_hear_again(&mut self, agent: &AgentId, key: &TaskKey) {
        let question = self.questions.take_repeated(agent, key);
        let has_ended = self.told_state(key).is_some_and(TaskState::is_terminal);
        if let Some(question) = question.filter(|_| !has_ended) {
            self.questions.open.insert(key.clone(), question);
            self.arm_questions();
        }
    }

    /// Returns false where nobody can know yet, and the question cannot wait.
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
                // Whoever gave its agent up has told of it.
                if record.unreachable_wall_ms.is_none() {
                    self.answer_known(&key.framework, key, &record);
                }
                true
            }
            None if question.known || (question.held && self.has_ended(key)) => true,
            _ => self.reconcile_one(&key.framework, key, question.agent),
        }
    }

    /// Whether a new leader has still to hear of the agent, or has not heard all yet. One that was given up may come and leave without a word:
    /// until it is back, its tasks are what their frameworks were told.
    fn is_awaited(&self, id: &AgentId) -> bool {
        let Some(record) = self.registry.agents.get(id) else { return false };
        let has_to_tell = self.agents.get(id).is_some_and(|session| !session.registered);
        self.registry.agent_awaited(record) || (has_to_tell && record.unreachable_ms.is_none())
    }

    /// Whether a task of that name is among those that are over: it may have been launched since it was asked for.
    fn has_ended(&self, key: &TaskKey) -> bool {
        self.registry.history.get(&key.framework).is_some_and(|ended| ended.iter().any(|row| row.key == *key))
    }

    /// Answers for one task; says nothing where only an agent that is not back yet can know, and returns false then.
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
            state.as_told(aware),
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
        // Agents name it, so the rest of the task is seldom read.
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

    /// Returns the state that the framework was told last.
    pub(super) fn told_state(&self, key: &TaskKey) -> Option<TaskState> {
        if let Some(seen) = self.reports.seen(key) {
            return Some(seen.status.state());
        }
        self.registry.tasks.get(key)?.told
    }
}
