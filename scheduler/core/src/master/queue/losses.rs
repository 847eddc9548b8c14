//! The services that frameworks have lost. Each loss makes one task of a service demand an urgent replacement.
//!
//! The masters see the losses themselves, so a framework cannot get ahead by calling new work a replacement.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tepui_proto::resources::{Millis, Resources};
use tepui_proto::sharing::{TaskTraits, Workload};
use tepui_proto::v1::{self, TaskState, task_status::Reason};

use super::Queue;
use crate::ids::{self, AgentId, FrameworkId, TaskId, TaskKey};
use crate::master::Context;
use crate::registry::{TaskRecord, role_of, unallocated};
use crate::status::wall_ms_of;

const LOSS_LIFETIME_MS: u64 = 3_600_000;
/// A service that fails sooner is more likely broken than lost, and would evict on every attempt.
const MIN_UPTIME_MS: u64 = 600_000;
/// A replacement may be this many times as large as the lost task, to allow for an executor's overhead.
const MAX_GROWTH: i64 = 2;
const MAX_LOSSES_PER_FRAMEWORK: usize = 4096;
/// The history is searched this far back for a task that has just been lost.
const RECENT_HISTORY: usize = 256;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LossState {
    /// The task's host is silent, and may respond again.
    Suspected,
    HostLost,
    TaskFailed,
    /// Kept so that a repeated status update does not count as another loss.
    Replaced,
}

#[derive(Clone, Debug)]
pub(super) struct Loss {
    state: LossState,
    expires_at_ms: u64,
    agent: AgentId,
    is_movable: bool,
    pub(super) is_one_per_agent: bool,
    pub(super) role: Arc<str>,
    /// The scalars of the task and its executor, as unreserved resources.
    pub(super) scalars: Resources,
    pub(super) port_count: u32,
}

impl Loss {
    /// Returns the loss of a task, if it is a service.
    fn of(record: &TaskRecord, state: LossState, expires_at_ms: u64) -> Option<Self> {
        let task = record.task.as_ref()?;
        let traits = TaskTraits::from_labels(task.labels.as_ref());
        if traits.workload != Workload::Service {
            return None;
        }

        let mut resources = unallocated(&task.resources);
        if let Some(executor) = &record.executor {
            resources += &unallocated(&executor.resources);
        }
        let scalars = resources.scalars();
        Some(Self {
            state,
            expires_at_ms,
            agent: record.agent_id(),
            is_movable: traits.movable,
            is_one_per_agent: traits.one_per_agent,
            role: role_of(&task.resources),
            scalars: Resources::from_scalars(scalars.iter().map(|(name, amount)| (&**name, *amount))),
            port_count: u32::try_from(resources.ports().count()).unwrap_or(u32::MAX),
        })
    }

    /// Returns whether a task of this size can be the replacement.
    pub(super) fn covers(&self, task: &Resources) -> bool {
        let is_within =
            |name: &str| task.scalar(name) <= Millis(self.scalars.scalar(name).0.saturating_mul(MAX_GROWTH));
        self.state != LossState::Replaced && ["cpus", "mem", "gpus"].into_iter().all(is_within)
    }
}

#[derive(Debug, Default)]
pub(super) struct Losses {
    by_framework: BTreeMap<FrameworkId, BTreeMap<TaskId, Loss>>,
    /// The frameworks whose losses under earlier leaders have been read from the registry.
    restored: BTreeSet<FrameworkId>,
}

impl Losses {
    pub(super) fn has_any(&self, framework: &FrameworkId) -> bool {
        self.by_framework.contains_key(framework)
    }

    pub(super) fn list(&self, framework: &FrameworkId) -> impl Iterator<Item = &Loss> + use<'_> {
        self.by_framework.get(framework).into_iter().flat_map(BTreeMap::values)
    }

    /// Returns the tasks that were lost with their host and whose replacement fits on any agent.
    pub(super) fn list_movable(
        &self,
        framework: &FrameworkId,
    ) -> impl Iterator<Item = (&TaskId, &Loss)> + use<'_> {
        let losses = self.by_framework.get(framework).into_iter().flatten();
        losses.filter(|(_, loss)| {
            loss.is_movable && matches!(loss.state, LossState::Suspected | LossState::HostLost)
        })
    }

    fn insert(&mut self, key: &TaskKey, loss: Loss) {
        let losses = self.by_framework.entry(key.framework.clone()).or_default();
        let is_new = losses.get(&key.task).is_none_or(|known| known.state == LossState::Suspected);
        if is_new && losses.len() < MAX_LOSSES_PER_FRAMEWORK {
            losses.insert(key.task.clone(), loss);
        }
    }

    /// Records the launch of a service, which replaces the smallest loss that covers it.
    pub(super) fn mark_replaced(&mut self, framework: &FrameworkId, task: &v1::TaskInfo) {
        let Some(losses) = self.by_framework.get_mut(framework) else { return };
        let resources = unallocated(&task.resources);

        let covering = losses.values_mut().filter(|loss| loss.covers(&resources));
        if let Some(loss) =
            covering.min_by_key(|loss| (loss.scalars.scalar("cpus"), loss.scalars.scalar("mem")))
        {
            loss.state = LossState::Replaced;
        }
    }

    pub(super) fn forget(&mut self, framework: &FrameworkId) {
        self.by_framework.remove(framework);
        self.restored.remove(framework);
    }

    fn retain(&mut self, keep: impl Fn(&Loss) -> bool) {
        self.by_framework.retain(|_, losses| {
            losses.retain(|_, loss| keep(loss));
            !losses.is_empty()
        });
    }

    pub(super) fn expire(&mut self, now_ms: u64) {
        self.retain(|loss| loss.expires_at_ms > now_ms);
    }
}

impl Queue {
    /// Records a loss if this status update reports one, and cancels it if the task has returned.
    pub(crate) fn track_loss(&mut self, cx: &Context, framework: &FrameworkId, status: &v1::TaskStatus) {
        // Reconciliation repeats old states, and reports the tasks of a silent host as running.
        let may_have_returned = status.state() == TaskState::TaskRunning && self.losses.has_any(framework);
        if !(may_have_returned || may_be_loss(status.state()))
            || status.reason == Some(Reason::Reconciliation as i32)
        {
            return;
        }

        let key = TaskKey { framework: framework.clone(), task: ids::from_wire(status.task_id.as_ref()) };
        if may_have_returned {
            // A task that its framework has given up is killed when it returns, and still needs its replacement.
            let is_given_up = cx.registry.tasks.get(&key).is_some_and(|row| row.kill_requested);
            if !is_given_up && let Some(losses) = self.losses.by_framework.get_mut(framework) {
                losses.remove(&key.task);
            }
            return;
        }

        let in_history = || {
            let recent = cx.registry.history.get(framework)?.iter().rev();
            recent.take(RECENT_HISTORY).find(|row| row.key == key)
        };
        let Some(row) = cx.registry.tasks.get(&key).or_else(in_history) else { return };
        if let Some(loss) = classify_loss(cx, &row.decode(), status.state(), cx.now.wall_ms) {
            self.losses.insert(&key, loss);
            self.mark_changed();
        }
    }

    /// Counts the services on a silent host as lost, because their frameworks may replace them at once.
    pub(crate) fn suspect_services_on(&mut self, cx: &Context, agent: &AgentId) {
        let expires_at_ms = cx.now.cluster_ms + LOSS_LIFETIME_MS;
        for row in cx.registry.rows_on(agent).filter(|row| !row.kill_requested && !row.state().is_terminal())
        {
            if let Some(loss) = Loss::of(&row.decode(), LossState::Suspected, expires_at_ms) {
                self.losses.insert(&row.key, loss);
            }
        }
    }

    pub(crate) fn clear_suspected_services(&mut self, agent: &AgentId) {
        self.losses.retain(|loss| loss.state != LossState::Suspected || loss.agent != *agent);
    }

    /// Reads a framework's earlier losses from the registry, once in a leadership. Each service that it has started
    /// after a loss counts as that one's replacement.
    pub(super) fn restore_losses(&mut self, cx: &Context, framework: &FrameworkId) {
        if !self.losses.restored.insert(framework.clone()) {
            return;
        }

        let unreachable = cx.registry.unreachable_of(framework).filter_map(|key| cx.registry.tasks.get(key));
        let ended = cx.registry.history.get(framework).into_iter().flatten();
        let agent_timeout_ms = cx.config.agent_ping_interval_ms * u64::from(cx.config.agent_ping_timeouts);
        let mut losses = Vec::new();
        for row in unreachable.chain(ended).filter(|row| may_be_loss(row.state())) {
            let record = row.decode();
            let reported_wall_ms = record.last_status.as_ref().and_then(wall_ms_of);
            let Some(lost_wall_ms) = row.unreachable_wall_ms.or(reported_wall_ms) else { continue };
            if let Some(loss) = classify_loss(cx, &record, row.state(), lost_wall_ms) {
                // A framework may have given up a silent task, and replaced it, before its agent was unreachable.
                let lead_ms = if row.kill_requested { agent_timeout_ms } else { 0 };
                losses.push((lost_wall_ms.saturating_sub(lead_ms), row.key.clone(), loss));
            }
        }
        if losses.is_empty() {
            return;
        }

        let mut starts = list_service_starts(cx, framework);
        losses.sort_by_key(|(lost_wall_ms, ..)| *lost_wall_ms);
        for (lost_wall_ms, key, mut loss) in losses.into_iter().rev() {
            if starts.pop_if(|started_wall_ms| *started_wall_ms >= lost_wall_ms).is_some() {
                loss.state = LossState::Replaced;
            }
            self.losses.insert(&key, loss);
        }
    }
}

/// Returns the loss of a task that reached `state` at this wall-clock time, if that is one.
fn classify_loss(cx: &Context, record: &TaskRecord, state: TaskState, lost_wall_ms: u64) -> Option<Loss> {
    let age_ms = cx.now.wall_ms.saturating_sub(lost_wall_ms);
    if !may_be_loss(state) || age_ms >= LOSS_LIFETIME_MS {
        return None;
    }

    let agent = cx.registry.agents.get(&record.agent_id());
    let state = if agent.is_none_or(|agent| agent.unreachable_ms.is_some()) {
        // A kill marker proves nothing here, because frameworks kill an unreachable task in case it returns.
        LossState::HostLost
    } else if record.kill.is_some() {
        return None;
    } else {
        let uptime_ms = lost_wall_ms.saturating_sub(started_wall_ms(record)?);
        let has_host_failed = state != TaskState::TaskFailed && state != TaskState::TaskLost;
        (has_host_failed || uptime_ms >= MIN_UPTIME_MS).then_some(LossState::TaskFailed)?
    };
    Loss::of(record, state, cx.now.cluster_ms + LOSS_LIFETIME_MS - age_ms)
}

/// Returns the wall-clock times at which the framework's services started, in ascending order.
fn list_service_starts(cx: &Context, framework: &FrameworkId) -> Vec<u64> {
    let live = cx.registry.tasks_of(framework).into_iter().filter_map(|key| cx.registry.task(&key));
    let live = live.filter(|record| record.unreachable_wall_ms.is_none());
    let ended = cx.registry.history.get(framework).into_iter().flatten().map(|row| row.decode());
    let is_service = |record: &TaskRecord| {
        let labels = record.task.as_ref().and_then(|task| task.labels.as_ref());
        TaskTraits::from_labels(labels).workload == Workload::Service
    };
    let start_of = |record: TaskRecord| {
        let is_starting = matches!(record.state(), TaskState::TaskStaging | TaskState::TaskStarting);
        if is_starting { Some(cx.now.wall_ms) } else { started_wall_ms(&record) }
    };

    let mut starts: Vec<u64> = live.chain(ended).filter(is_service).filter_map(start_of).collect();
    starts.sort_unstable();
    starts
}

fn may_be_loss(state: TaskState) -> bool {
    use TaskState::{TaskFailed, TaskGone, TaskGoneByOperator, TaskLost, TaskUnreachable};
    matches!(state, TaskFailed | TaskLost | TaskUnreachable | TaskGone | TaskGoneByOperator)
}

/// Returns the time of the first status that shows the task as starting or running.
fn started_wall_ms(record: &TaskRecord) -> Option<u64> {
    let mut statuses = record.task.as_ref()?.statuses.iter();
    wall_ms_of(
        statuses.find(|status| matches!(status.state(), TaskState::TaskStarting | TaskState::TaskRunning))?,
    )
}
