//! KILL: now, and again whenever the agent comes back.

use std::collections::BTreeSet;
use std::sync::Arc;

use tepui_proto::v1::{self, KillPolicy, TaskState, scheduler::call, task_status::Reason};

use super::core::Master;
use super::pipeline::Pending;
use super::reconcile::UNANSWERED;
use super::registration::kill_event;
use crate::ids::{self, AgentId, FrameworkId, TaskKey};
use crate::registry::{MarkKill, Operation, TaskRow};
use crate::status::{Verdict, master_status};

impl Master {
    pub(super) fn on_kill(&mut self, id: &FrameworkId, kill: call::Kill) {
        let key = TaskKey { framework: id.clone(), task: ids::of(kill.task_id.as_ref()) };
        let asked: AgentId = ids::of(kill.agent_id.as_ref());
        let agent = match (self.pipeline.task(&key), self.registry.tasks.get(&key)) {
            (Some((launch, _)), _) => launch.agent.clone(),
            (None, Some(record)) => record.agent_id(),
            (None, None) => {
                let agent = Some(asked).filter(|agent| !agent.as_str().is_empty());
                if !self.reconcile_one(id, &key, agent) {
                    self.warn(format!("'kill.task_id' names '{}', of which {UNANSWERED}", key.task));
                }
                return;
            }
        };
        if asked.as_str().is_empty() || asked == agent {
            self.kill_task(&key, kill.kill_policy);
            if self.registry.tasks.get(&key).is_some_and(|record| record.unreachable_wall_ms.is_some()) {
                // Nobody can say more for now; when its agent is back, it is told.
                self.reconcile_one(id, &key, Some(agent));
            }
        } else {
            let task = &key.task;
            self.warn(format!(
                "'kill.agent_id' is '{asked}' but task '{task}' is on agent '{agent}': ignored"
            ));
        }
    }

    /// Commits the wish and tells the agent, if it is there. A task that is not committed yet will never be sent.
    pub(super) fn kill_task(&mut self, key: &TaskKey, kill_policy: Option<KillPolicy>) {
        let mark = MarkKill {
            framework_id: key.framework.as_str().to_owned(),
            task_id: key.task.as_str().to_owned(),
            kill_policy,
        };
        if self.pipeline.holds_task(key) {
            // Behind the launch, so that a new leader will not deliver it either.
            if self.pipeline.mark_killed(key) {
                self.propose(Operation::MarkKill(mark), Pending::Kill);
            }
            return;
        }
        let Some(record) = self.registry.task(key) else { return };
        let known = record.kill.as_ref().map(|marker| &marker.kill_policy);
        if known != Some(&kill_policy) && !record.state().is_terminal() {
            self.propose(Operation::MarkKill(mark), Pending::Kill);
        }
        self.send_to_agent(&record.agent_id(), kill_event(key, kill_policy));
    }

    /// Returns the agents for which the history is worth reading: those that it names with a kill that nobody saw carried out, as this leader found it, and
    /// those that have told of their tasks since. For ten thousand that come back with a digest it is read once.
    pub(super) fn may_have_lost(&mut self) -> &mut BTreeSet<AgentId> {
        self.attachments.may_have_lost.get_or_insert_with(|| {
            let ended = self.registry.history.values().flatten();
            let lost = ended.filter(|row| row.kill_asked && row.state() != TaskState::TaskKilled);
            lost.map(|row| row.agent.clone()).collect()
        })
    }

    /// An agent is back, perhaps with tasks that were taken for lost while it was away. To the Registry they are new: that their frameworks
    /// were promised their end stands only in the history. It is read each time, since a leader may die before the promise is written anew.
    pub(super) fn kill_what_was_lost(&mut self, id: &AgentId) {
        if !self.may_have_lost().contains(id) {
            return;
        }
        let mut frameworks: Vec<&FrameworkId> =
            self.registry.rows_on(id).map(|row| &row.key.framework).collect();
        // The keys are in order.
        frameworks.dedup();
        let histories = frameworks.into_iter().filter_map(|framework| self.registry.history.get(framework));
        let is_back = |lost: &TaskRow| {
            self.registry.tasks.get(&lost.key).is_some_and(|row| {
                let is_same = row.agent == lost.agent && row.launch_seq == lost.launch_seq;
                is_same && !row.kill_asked && !row.state().is_terminal()
            })
        };
        let asked = histories.flatten().filter(|lost| lost.kill_asked && lost.agent == *id && is_back(lost));
        let asked: Vec<Arc<TaskRow>> = asked.cloned().collect();
        for lost in asked {
            let kill_policy = lost.read().kill.and_then(|marker| marker.kill_policy);
            self.kill_task(&lost.key, kill_policy);
        }
    }

    /// A task was killed before it was sent: it ends here and now, and was never anywhere.
    pub(super) fn never_sent(&mut self, key: &TaskKey, agent: AgentId) {
        let status = self.verdict(
            key,
            Some(agent.to_proto()),
            TaskState::TaskKilled,
            Reason::TaskKilledDuringLaunch,
            "killed before it was sent to its agent",
        );
        self.report_status(&agent, key, status.clone(), TaskState::TaskKilled);
        self.tell(&key.framework.clone(), status, TaskState::TaskKilled);
    }

    /// Returns a status that this master makes itself.
    pub(super) fn verdict(
        &self,
        key: &TaskKey,
        agent: Option<v1::AgentId>,
        state: TaskState,
        reason: Reason,
        message: &str,
    ) -> v1::TaskStatus {
        let verdict = Verdict { state, reason, message, wall_ms: self.now.wall_ms };
        let mut status = master_status(Some(key.task.to_proto()), agent, verdict);
        status.executor_id = self.executor_of(key);
        status
    }

    /// A verdict on a task that was not launched: it names its own executor, since there may be another task of the same id.
    pub(super) fn verdict_on(
        &self,
        key: &TaskKey,
        task: &v1::TaskInfo,
        agent: Option<v1::AgentId>,
        state: TaskState,
        reason: Reason,
        message: &str,
    ) -> v1::TaskStatus {
        let executor_id = task.executor.as_ref().and_then(|executor| executor.executor_id.clone());
        v1::TaskStatus { executor_id, ..self.verdict(key, agent, state, reason, message) }
    }

    /// The executor that the task names, if the task is known and names one.
    pub(super) fn executor_of(&self, key: &TaskKey) -> Option<v1::ExecutorId> {
        let known = self.registry.task(key).and_then(|record| record.task?.executor_id);
        known.or_else(|| self.executor_under_way(key))
    }

    /// The same of a task that is being launched.
    pub(super) fn executor_under_way(&self, key: &TaskKey) -> Option<v1::ExecutorId> {
        self.pipeline.task(key)?.1.info.executor.as_ref()?.executor_id.clone()
    }
}
