//! Agent draining: which tasks are killed when, and when a drain is complete.

use std::collections::BTreeSet;

use tepui_proto::drain::parse_notice_ms;
use tepui_proto::tepui::agent_link::event;
use tepui_proto::v1::{DurationInfo, KillPolicy, TaskState, TaskStatus, task_status::Reason};

use super::{Fleet, FleetPending, FleetTimer};
use crate::ids::{AgentId, DRIVERS_FRAMEWORK, FrameworkId, TaskKey};
use crate::master::{Context, Outbox, Pending, Timer};
use crate::registry::{AgentRecord, DrainedAgent, MarkGone, Operation, Registry, TaskRecord};

/// The time in which frameworks can replace their tasks on a draining agent. It starts again with each leader.
#[derive(Debug)]
pub(super) struct DrainNotice {
    start_ms: u64,
    /// The frameworks that get inverse offers.
    pub(super) frameworks: BTreeSet<FrameworkId>,
    /// The tasks for which their driver stays on the agent, so that it can stop them and acknowledge their end.
    awaited_tasks: Vec<TaskKey>,
}

impl Fleet {
    pub(crate) fn start_drain(&mut self, id: &AgentId) {
        self.draining.insert(id.clone());
    }

    pub(crate) fn end_drain(&mut self, id: &AgentId) {
        self.draining.remove(id);
    }

    pub(crate) fn is_draining(&self, id: &AgentId) -> bool {
        self.draining.contains(id)
    }

    /// Records that the proposal to complete a drain has its outcome.
    pub(crate) fn end_completion(&mut self, id: &AgentId) {
        self.completing.remove(id);
    }

    /// Sends kills for the remaining tasks of a draining agent. Called again whenever the agent re-registers.
    pub(crate) fn kill_drained_tasks(&mut self, cx: &Context, out: &mut Outbox, id: &AgentId) {
        let drain = cx.registry.agents.get(id).and_then(|record| record.drain.clone());
        let Some(drain) = drain.filter(|drain| !drain.drained) else { return };

        let start_ms = self.notices.get(id).map_or(cx.now.cluster_ms, |notice| notice.start_ms);
        let mut frameworks = BTreeSet::new();
        let mut awaited_tasks = Vec::new();
        let mut next_kill_ms = u64::MAX;
        for key in cx.registry.tasks_on(id) {
            let Some(record) = cx.registry.tasks.get(&key).cloned() else { continue };
            // Tasks of a removed framework are already being shut down.
            let ended = cx.reports.pending(&key).is_some_and(|report| report.latest.is_terminal());
            if ended || record.state().is_terminal() || cx.registry.is_orphan(&key) {
                continue;
            }

            // A task that asked for a drain notice runs until the notice ends, unless its kill was requested.
            let is_holding = cx.registry.is_holding_drain(&record);
            let record = record.decode();
            let guarded = find_tasks_guarded_by(&cx.registry, &key, id);
            let notice_ms = if is_holding || !guarded.is_empty() {
                u64::MAX
            } else {
                record.task.as_ref().and_then(|task| parse_notice_ms(task.labels.as_ref())).unwrap_or(0)
            };
            let kill_ms = start_ms.saturating_add(notice_ms.min(drain.max_grace_ms.unwrap_or(u64::MAX)));
            if kill_ms > cx.now.cluster_ms && record.kill.is_none() {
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
            out.send_to_agent(cx, id, kill);
        }

        if next_kill_ms < u64::MAX {
            out.timers.arm(next_kill_ms, Timer::Fleet(FleetTimer::DrainNotice(id.clone())));
        }
        if !frameworks.is_empty() {
            self.notices.insert(id.clone(), DrainNotice { start_ms, frameworks, awaited_tasks });
            self.queue_inverse_offers(cx, out, id);
        } else if let Some(notice) = self.notices.get_mut(id) {
            notice.awaited_tasks.clear();
        }
    }

    /// Continues the drains in which a driver stayed for a task that has ended since.
    fn release_guarding_drivers(&mut self, cx: &Context, out: &mut Outbox) {
        let has_ended = |key: &TaskKey| !cx.registry.tasks.contains_key(key);
        let due = self.notices.iter().filter(|(_, notice)| notice.awaited_tasks.iter().any(has_ended));
        let due: Vec<AgentId> = due.map(|(id, _)| id.clone()).collect();
        for id in due {
            self.kill_drained_tasks(cx, out, &id);
        }
    }

    /// Discards the notices of the agents that are drained or removed.
    pub(crate) fn discard_ended_notices(&mut self, cx: &Context, out: &mut Outbox) {
        let draining = &cx.registry.agent_index.draining;
        let ended: Vec<_> = self.notices.extract_if(.., |id, _| !draining.contains(id)).collect();
        for (id, _) in ended {
            out.timers.cancel(&Timer::Fleet(FleetTimer::DrainNotice(id.clone())));
            self.reset_inverse_offers_on(cx, out, &id);
        }
    }

    /// Advances the drains, and returns the proposals that complete those of empty agents.
    pub(crate) fn plan_completions(
        &mut self,
        cx: &Context,
        out: &mut Outbox,
    ) -> Vec<(Operation, FleetPending)> {
        self.discard_ended_notices(cx, out);
        self.release_guarding_drivers(cx, out);

        let empty = self.draining.iter().filter(|id| {
            cx.is_registered(id)
                && !self.completing.contains(*id)
                && cx.registry.is_vacated(id)
                && cx.proposals.launches_on(id).next().is_none()
                && !is_drain_pending(cx, id)
                && !cx.registry.is_retirement_held(id)
        });
        let empty: Vec<AgentId> = empty.cloned().collect();

        let mut proposals = Vec::new();
        for id in empty {
            let drain = cx.registry.agents.get(&id).and_then(|record| record.drain.clone());
            let Some(drain) = drain else {
                self.end_drain(&id);
                continue;
            };

            self.completing.insert(id.clone());
            let agent_id = id.as_str().to_owned();
            if drain.mark_gone {
                let pending = FleetPending::Gone { agent: id, request: None };
                proposals.push((Operation::MarkGone(MarkGone { agent_id }), pending));
            } else {
                let pending = FleetPending::Drained { agent: id };
                proposals.push((Operation::DrainedAgent(DrainedAgent { agent_id }), pending));
            }
        }
        proposals
    }

    /// Lets the completions whose proposals failed be planned again.
    pub(crate) fn retry_drains(&mut self) {
        self.completing.clear();
    }

    pub(crate) fn load_drains(&mut self, registry: &Registry) {
        self.draining = registry.agent_index.draining.iter().cloned().collect();
    }
}

/// If `key` is a driver, returns the tasks of its framework that hold the drain of the agent.
fn find_tasks_guarded_by(registry: &Registry, key: &TaskKey, agent: &AgentId) -> Vec<TaskKey> {
    if key.framework.as_str() != DRIVERS_FRAMEWORK {
        return Vec::new();
    }
    let Some(driver) = registry.drivers.values().find(|driver| driver.task_id == key.task.as_str()) else {
        return Vec::new();
    };

    let framework = FrameworkId::from(driver.framework_id.as_str());
    let rows = registry.tasks_between(&framework, agent);
    let holding = rows.filter(|row| registry.is_holding_drain(row));
    holding.map(|row| row.key.clone()).collect()
}

/// Returns whether another drain of the agent is in flight. It would be applied first and may change `mark_gone`.
fn is_drain_pending(cx: &Context, id: &AgentId) -> bool {
    let mut all = cx.proposals.all();
    all.any(|pending| matches!(pending, Pending::Fleet(FleetPending::Drain { agent, .. }) if agent == id))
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
