//! Agent draining and deactivation: DRAIN_AGENT, DEACTIVATE_AGENT and REACTIVATE_AGENT.

use std::collections::BTreeSet;

use tepui_proto::drain::parse_notice_ms;
use tepui_proto::tepui::agent_link::{Event, event};
use tepui_proto::v1::{DurationInfo, KillPolicy, TaskState, TaskStatus, task_status::Reason};

use super::super::core::Master;
use super::super::effect::{LocalChange, LogLevel};
use super::super::input::RequestId;
use super::super::proposals::Pending;
use super::super::timers::Timer;
use super::{FleetPending, FleetTimer};
use crate::ids::{AgentId, DRIVERS_FRAMEWORK, FrameworkId, TaskKey};
use crate::registry::{
    ActivateAgent, AgentRecord, DrainAgent, DrainedAgent, MarkGone, Operation, Outcome, Registry,
    SHARING_LEVEL, TaskRecord,
};
use crate::validation::RejectionKind;

/// The time in which frameworks can replace their tasks on a draining agent. It starts again with each leader.
#[derive(Debug)]
pub(super) struct DrainNotice {
    start_ms: u64,
    /// The frameworks that get inverse offers.
    pub(super) frameworks: BTreeSet<FrameworkId>,
    /// The tasks for which their driver stays on the agent, so that it can stop them and acknowledge their end.
    awaited_tasks: Vec<TaskKey>,
}

impl Master {
    pub(super) fn on_drain(
        &mut self,
        request: RequestId,
        id: &AgentId,
        max_grace_ms: Option<u64>,
        mark_gone: bool,
    ) {
        if self.reject_if_unknown(request, id) {
            return;
        }
        let drain = DrainAgent { agent_id: id.as_str().to_owned(), max_grace_ms, mark_gone };
        let pending = FleetPending::Drain { agent: id.clone(), request };
        self.propose_fleet(Operation::DrainAgent(drain), pending);
    }

    pub(super) fn on_deactivate(&mut self, request: RequestId, id: &AgentId) {
        if !self.reject_if_unknown(request, id) {
            self.propose_activation(request, id, false);
        }
    }

    pub(super) fn on_reactivate(&mut self, request: RequestId, id: &AgentId) {
        if self.reject_if_unknown(request, id) {
            return;
        }

        let record = self.registry.agents.get(id);
        if record.is_some_and(|record| !record.deactivated) {
            self.reject(request, RejectionKind::Invalid, format!("agent {id} is not deactivated"));
        } else if self.fleet.draining.contains(id) && !self.can_cancel_drain(id) {
            self.reject(request, RejectionKind::Invalid, format!("agent {id} is still being drained"));
        } else {
            self.propose_activation(request, id, true);
        }
    }

    /// As in Mesos, a drain cannot be canceled, unless a task or data holds it so that it might never finish.
    fn can_cancel_drain(&self, id: &AgentId) -> bool {
        self.registry.feature_level >= SHARING_LEVEL
            && (self.registry.is_drain_held(id) || self.registry.is_retirement_held(id))
    }

    fn propose_activation(&mut self, request: RequestId, id: &AgentId, active: bool) {
        let cancels_drain = active && self.fleet.draining.contains(id);
        let activate = ActivateAgent { agent_id: id.as_str().to_owned(), active, cancels_drain };
        let pending = FleetPending::Activation { agent: id.clone(), request };
        self.propose_fleet(Operation::ActivateAgent(activate), pending);
    }

    /// Rejects the request if the agent is unknown or is being marked gone. Returns whether it did.
    fn reject_if_unknown(&mut self, request: RequestId, id: &AgentId) -> bool {
        if !self.registry.agents.contains_key(id) {
            self.reject(request, RejectionKind::Invalid, format!("agent {id} cannot be found"));
        } else if self.is_being_marked_gone(id) {
            self.reject(request, RejectionKind::Conflict, format!("agent {id} is being marked gone"));
        } else {
            return false;
        }
        true
    }

    pub(super) fn on_drain_started(&mut self, id: &AgentId) {
        self.log(LogLevel::Info, "agent is being drained", vec![("agent_id", id.to_string())]);
        self.fleet.draining.insert(id.clone());
        self.on_activation_changed(id);
        self.kill_drained_tasks(id);
    }

    pub(super) fn on_activation_changed(&mut self, id: &AgentId) {
        if self.registry.agents.get(id).is_some_and(|record| record.drain.is_none()) {
            self.fleet.draining.remove(id);
        }
        self.rescind_offers_on(id);
        self.sync_allocator_agent(id);
        self.send_drain_if_changed(id);
        self.notify_changed(LocalChange::Agent(id.clone()));
    }

    /// Sends kills for the remaining tasks of a draining agent. Called again whenever the agent re-registers.
    pub(in super::super) fn kill_drained_tasks(&mut self, id: &AgentId) {
        let drain = self.registry.agents.get(id).and_then(|record| record.drain.clone());
        let Some(drain) = drain.filter(|drain| !drain.drained) else { return };

        let start_ms = self.fleet.notices.get(id).map_or(self.now.cluster_ms, |notice| notice.start_ms);
        let mut frameworks = BTreeSet::new();
        let mut awaited_tasks = Vec::new();
        let mut next_kill_ms = u64::MAX;
        for key in self.registry.tasks_on(id) {
            let Some(record) = self.registry.tasks.get(&key).cloned() else { continue };
            // Tasks of a removed framework are already being shut down.
            let ended = self.reports.pending(&key).is_some_and(|report| report.latest.is_terminal());
            if ended || record.state().is_terminal() || self.registry.is_orphan(&key) {
                continue;
            }

            // A task that asked for a drain notice runs until the notice ends, unless its kill was requested.
            let is_holding = self.registry.is_holding_drain(&record);
            let record = record.decode();
            let guarded = self.find_tasks_guarded_by(&key, id);
            let notice_ms = if is_holding || !guarded.is_empty() {
                u64::MAX
            } else {
                record.task.as_ref().and_then(|task| parse_notice_ms(task.labels.as_ref())).unwrap_or(0)
            };
            let kill_ms = start_ms.saturating_add(notice_ms.min(drain.max_grace_ms.unwrap_or(u64::MAX)));
            if kill_ms > self.now.cluster_ms && record.kill.is_none() {
                frameworks.insert(key.framework);
                awaited_tasks.extend(guarded);
                next_kill_ms = next_kill_ms.min(kill_ms);
                continue;
            }

            let kill = event::KillTask {
                framework_id: Some(key.framework.to_proto()),
                task_id: Some(key.task.to_proto()),
                kill_policy: kill_policy(&record, drain.max_grace_ms),
                max_grace_ms: drain.max_grace_ms,
            };
            self.send_to_agent(
                id,
                Event {
                    r#type: Some(event::Type::KillTask as i32),
                    kill_task: Some(kill),
                    ..Default::default()
                },
            );
        }

        if next_kill_ms < u64::MAX {
            self.timers.arm(next_kill_ms, Timer::Fleet(FleetTimer::DrainNotice(id.clone())));
        }
        if !frameworks.is_empty() {
            self.fleet.notices.insert(id.clone(), DrainNotice { start_ms, frameworks, awaited_tasks });
            self.queue_inverse_offers(id);
        } else if let Some(notice) = self.fleet.notices.get_mut(id) {
            notice.awaited_tasks.clear();
        }
    }

    /// If `key` is a driver, returns the tasks of its framework that hold the drain of the agent.
    fn find_tasks_guarded_by(&self, key: &TaskKey, agent: &AgentId) -> Vec<TaskKey> {
        if key.framework.as_str() != DRIVERS_FRAMEWORK {
            return Vec::new();
        }
        let Some(driver) = self.registry.drivers.values().find(|driver| driver.task_id == key.task.as_str())
        else {
            return Vec::new();
        };

        let framework = FrameworkId::from(driver.framework_id.as_str());
        let rows = self.registry.tasks_between(&framework, agent);
        let holding = rows.filter(|row| self.registry.is_holding_drain(row));
        holding.map(|row| row.key.clone()).collect()
    }

    /// Continues the drains in which a driver stayed for a task that has ended since.
    fn release_guarding_drivers(&mut self) {
        let has_ended = |key: &TaskKey| !self.registry.tasks.contains_key(key);
        let due = self.fleet.notices.iter().filter(|(_, notice)| notice.awaited_tasks.iter().any(has_ended));
        let due: Vec<AgentId> = due.map(|(id, _)| id.clone()).collect();
        for id in due {
            self.kill_drained_tasks(&id);
        }
    }

    /// Discards the notices of the agents that are drained or removed.
    fn discard_ended_notices(&mut self) {
        let draining = &self.registry.agent_index.draining;
        let ended: Vec<_> = self.fleet.notices.extract_if(.., |id, _| !draining.contains(id)).collect();
        for (id, _) in ended {
            self.timers.cancel(&Timer::Fleet(FleetTimer::DrainNotice(id.clone())));
            self.reset_inverse_offers_on(&id);
        }
    }

    /// Reports a task as dropped when its launch never reached the agent and will not be resent, for example because
    /// the agent is draining.
    pub(in super::super) fn drop_undelivered(
        &mut self,
        key: &TaskKey,
        agent: AgentId,
        reason: Reason,
        message: &str,
    ) {
        let partition_aware =
            self.registry.frameworks.get(&key.framework).is_some_and(|record| record.is_partition_aware());
        let state = TaskState::TaskDropped.for_framework(partition_aware);
        let status = self.build_status(key, Some(agent.to_proto()), state, reason, message);
        self.report_status(&agent, key, status.clone(), state);
        self.send_update(&key.framework.clone(), status, state);
    }

    /// Proposes the completion of the drain for each draining agent that has become empty.
    pub(in super::super) fn complete_drains(&mut self) {
        self.discard_ended_notices();
        self.release_guarding_drivers();

        let empty = self.fleet.draining.iter().filter(|id| {
            let registered = self.agents.get(*id).is_some_and(|session| session.registered().is_some());
            registered
                && !self.fleet.completing.contains(*id)
                && !self.registry.tasks_by_agent.contains_key(*id)
                && self.proposals.launches_on(id).next().is_none()
                && !self.is_drain_pending(id)
                && !self.registry.is_retirement_held(id)
        });
        let empty: Vec<AgentId> = empty.cloned().collect();

        for id in empty {
            let drain = self.registry.agents.get(&id).and_then(|record| record.drain.clone());
            let Some(drain) = drain else {
                self.fleet.draining.remove(&id);
                continue;
            };

            self.fleet.completing.insert(id.clone());
            let agent_id = id.as_str().to_owned();
            if drain.mark_gone {
                let pending = FleetPending::Gone { agent: id, request: None };
                self.propose_fleet(Operation::MarkGone(MarkGone { agent_id }), pending);
            } else {
                let pending = FleetPending::Drained { agent: id };
                self.propose_fleet(Operation::DrainedAgent(DrainedAgent { agent_id }), pending);
            }
        }
    }

    /// Returns whether another drain of the agent is in flight. It would be applied first and may change `mark_gone`.
    fn is_drain_pending(&self, id: &AgentId) -> bool {
        let mut all = self.proposals.all();
        all.any(|pending| matches!(pending, Pending::Fleet(FleetPending::Drain { agent, .. }) if agent == id))
    }

    /// Retries drain completions whose proposals failed.
    pub(in super::super) fn retry_drains(&mut self) {
        self.fleet.completing.clear();
        self.complete_drains();
    }

    /// Catches up with drains that were started or ended by proposals with an unknown outcome, so that agents
    /// eventually learn of them.
    pub(in super::super) fn resync_drains(&mut self) {
        let draining = self.registry.agent_index.draining.iter();
        let untracked: Vec<AgentId> =
            draining.filter(|id| !self.fleet.draining.contains(*id)).cloned().collect();
        for id in untracked {
            self.on_drain_started(&id);
        }

        let connected: Vec<AgentId> = self.agents.keys().cloned().collect();
        for id in connected {
            self.send_drain_if_changed(&id);
        }
    }

    pub(super) fn on_drain_completed(&mut self, id: &AgentId, outcome: &Outcome) {
        self.fleet.completing.remove(id);
        self.discard_ended_notices();

        let drained = self.registry.agents.get(id).and_then(|record| record.drain.as_ref());
        if drained.is_none_or(|drain| drain.drained) {
            self.fleet.draining.remove(id);
        }
        self.send_drain_if_changed(id);

        if *outcome == Outcome::Done {
            self.log(LogLevel::Info, "agent is drained", vec![("agent_id", id.to_string())]);
            self.notify_changed(LocalChange::Agent(id.clone()));
        }
    }
}

/// Returns the kill policy for a task on a draining agent: that of the framework's KILL, or else the task's own, capped
/// at the operator's maximum grace period. Without a policy, the agent applies the cap to its own default.
fn kill_policy(record: &TaskRecord, max_grace_ms: Option<u64>) -> Option<KillPolicy> {
    let requested = record.kill.as_ref().and_then(|marker| marker.kill_policy);
    let policy = requested.or_else(|| record.task.as_ref().and_then(|task| task.kill_policy))?;
    let grace = policy.grace_period.and_then(|grace| grace.nanoseconds);
    let Some(max_ms) = max_grace_ms else { return Some(policy) };
    let Some(grace) = grace else { return Some(policy) };

    let max = i64::try_from(max_ms).unwrap_or(i64::MAX).saturating_mul(1_000_000);
    Some(KillPolicy { grace_period: Some(DurationInfo { nanoseconds: Some(grace.min(max)) }) })
}

/// Rewrites a status update from a draining agent so that kills are attributed to the drain.
pub(in super::super) fn rewrite_drain_status(
    registry: &Registry,
    agent: Option<&AgentRecord>,
    framework: &FrameworkId,
    status: &mut TaskStatus,
    latest: TaskState,
) -> TaskState {
    let Some(agent) = agent.filter(|agent| agent.is_draining()) else { return latest };
    if status.state() == TaskState::TaskKilled {
        status.reason = Some(Reason::AgentDraining as i32);
        status.state = Some(registry.drained_state(agent, framework, TaskState::TaskKilled) as i32);
    }
    registry.drained_state(agent, framework, latest)
}
