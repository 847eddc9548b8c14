//! Derives the input of the availability rule from a job: the state of each index, and the policy.

use std::collections::BTreeMap;

use super::index::{Health, IndexState, Instance};
use super::is_pinned;
use super::plan::{Direction, Policy, Strategy};
use crate::context::{Context, Deadlines, JobName};
use crate::placement::may_stop_first;
use crate::spec::JobSpec;
use crate::storage::job::StoredJob;
use crate::storage::records::hash;
use crate::tasks::Task;
use crate::volumes::transfers::Transfers;

/// How long an instance of the stable version is given to become healthy, before it is replaced without budget.
const RECOVERY_TIME_MS: u64 = 60_000;
/// A pinned instance is stopped only for a drain that the masters have named this recently, since it may be canceled.
const DRAIN_CONFIRMATION_MS: u64 = 15_000;

pub(super) struct Observation {
    /// The desired indexes, in order.
    pub(super) indexes: Vec<(u32, IndexState)>,
    /// Launch numbers of the tasks that no desired index keeps.
    pub(super) surplus: Vec<u64>,
    /// Indexes that are on a silent agent, or have been vacant for a while.
    pub(super) stranded: Vec<u32>,
    /// How many unhealthy tasks may be replaced now, if that is limited.
    pub(super) turns: Option<usize>,
}

impl Observation {
    pub(super) fn state_of(&self, index: u32) -> IndexState {
        let position = self.indexes.binary_search_by_key(&index, |(index, _)| *index);
        position.map_or(IndexState::Vacant, |position| self.indexes[position].1)
    }

    pub(super) fn count_unavailable(&self) -> usize {
        self.indexes.iter().filter(|(_, state)| !state.is_available()).count()
    }

    /// Returns the number of indexes whose current task has this health.
    pub(super) fn count_current(&self, health: Health) -> usize {
        self.indexes
            .iter()
            .filter(|(_, state)| state.current().is_some_and(|task| task.health == health))
            .count()
    }
}

fn select_strategy(spec: &JobSpec) -> Strategy {
    if is_pinned(spec) {
        Strategy::Pinned
    } else if may_stop_first(spec) {
        Strategy::StopFirst
    } else {
        Strategy::StartFirst
    }
}

/// Returns `max_unavailable` if the job sets it or has volumes. Other jobs take it from `update.max_parallel`.
pub(super) fn find_strict_budget(spec: &JobSpec) -> Option<u32> {
    let has_volumes = !spec.task.persistent_volumes.is_empty();
    spec.max_unavailable.or(has_volumes.then_some(1))
}

/// What the state of an index depends on.
pub(super) struct Observer<'a> {
    pub(super) job: &'a StoredJob,
    pub(super) transfers: &'a Transfers,
    pub(super) drain_dependents: &'a BTreeMap<String, JobName>,
}

impl Observer<'_> {
    /// Leaves `stranded` and `turns` to the vacancies, because they depend on earlier observations.
    pub(super) fn observe(&self, context: &Context, deadlines: &mut Deadlines) -> Observation {
        let job = self.job;
        let mut by_index: BTreeMap<u32, (Vec<Instance>, bool)> =
            job.desired_indexes().into_iter().map(|index| (index, Default::default())).collect();
        let mut surplus = Vec::new();

        // Of tasks that are otherwise equal, an index keeps the first, which should be one that is listed.
        let listed = job.tasks.values().filter(|task| task.is_listed());
        for task in listed.chain(job.tasks.values().filter(|task| !task.is_listed())) {
            match by_index.get_mut(&task.record.index) {
                Some((_, has_stopping_task)) if task.record.stop.is_some() => *has_stopping_task = true,
                Some(_) if task.is_last_resort => {}
                Some((instances, _)) => instances.push(self.observe_task(context, task, deadlines)),
                None => surplus.push(task.record.launch),
            }
        }

        let mut indexes = Vec::with_capacity(by_index.len());
        for (index, (instances, has_stopping_task)) in by_index {
            let state = IndexState::classify(&instances, has_stopping_task);
            let dropped = instances.iter().filter(|task| state.instances().all(|kept| kept != **task));
            surplus.extend(dropped.map(|task| task.launch));
            indexes.push((index, state));
        }

        Observation { indexes, surplus, stranded: Vec::new(), turns: None }
    }

    fn observe_task(&self, context: &Context, task: &Task, deadlines: &mut Deadlines) -> Instance {
        let job = self.job;
        let record = &task.record;
        let min_healthy_ms = job.spec().update.min_healthy_time_ms;
        let health = match record.healthy_at_ms {
            _ if task.is_unheard() => Health::Silent,
            // Health that was stored before this subscription counts only once an update has confirmed it.
            _ if !task.confirmed && record.delivered => Health::Unconfirmed,
            None if is_faltering(job, task, deadlines) => Health::Faltering,
            None => Health::Unhealthy,
            Some(at_ms) if deadlines.has_elapsed(at_ms.max(task.returned_at_ms), min_healthy_ms) => {
                Health::Proven
            }
            Some(_) => Health::Serving,
        };

        // A request to vacate an agent lapses unless the masters repeat it.
        let is_draining =
            context.draining.get(&record.agent).is_some_and(|until_ms| !deadlines.is_due(*until_ms));
        let notice = context.drain_notices.get(&record.agent);
        let is_confirmed =
            notice.is_some_and(|notice| !deadlines.has_elapsed(notice.received_at_ms, DRAIN_CONFIRMATION_MS));
        let is_draining = is_draining && (is_confirmed || !is_pinned(job.spec()));
        let drain_order = notice.map(|notice| (notice.start_ns, hash(&record.agent))).unwrap_or_default();
        Instance {
            launch: record.launch,
            health,
            is_outdated: !job.is_current(record),
            is_draining: is_draining || self.transfers.holds(record.index),
            has_dependent: self.drain_dependents.contains_key(&record.agent),
            drain_order,
        }
    }
}

fn is_faltering(job: &StoredJob, task: &Task, deadlines: &mut Deadlines) -> bool {
    let recovery_ms = RECOVERY_TIME_MS.min(job.trial_time_ms());
    // A return to the stable version has no turns, so the tasks that a restart has yet to replace wait for its end.
    find_strict_budget(job.spec()).is_some()
        && !job.is_current(&task.record)
        && job.record.stable_version == Some(task.record.version)
        && !(job.takes_turns() && deadlines.has_elapsed(task.unhealthy_since_ms, recovery_ms))
}

pub(super) fn derive_policy(job: &StoredJob, observation: &Observation) -> Policy {
    let spec = job.spec();
    let version = job.record.version;
    let was_healthy = job.record.stable_version.is_some_and(|stable| version <= stable);
    let direction = if job.is_halted() {
        Direction::Halted
    } else if was_healthy && job.tasks.values().any(|task| task.record.version != version) {
        Direction::Rollback
    } else {
        Direction::Forward
    };

    // Unless the user has asked for a limit, an index that cannot run must not keep a bad version on the others.
    let strict_budget = find_strict_budget(spec);
    let mut max_unavailable = strict_budget.unwrap_or(spec.update.max_parallel);
    if strict_budget.is_none() && direction == Direction::Rollback {
        let all_but_one = observation.indexes.len().saturating_sub(1) as u32;
        let extended = max_unavailable.saturating_add(observation.stranded.len() as u32);
        max_unavailable = max_unavailable.max(extended.min(all_but_one));
    }

    // A service that has never served has no availability to lose.
    let has_served = job.record.stable_version.is_some() || job.tasks.values().any(|task| task.is_listed());

    Policy {
        strategy: select_strategy(spec),
        max_unavailable,
        max_parallel: spec.update.max_parallel,
        turns: observation.turns,
        limits_drains: strict_budget.is_some() && has_served,
        skips_blocked: spec.per_agent || direction == Direction::Rollback,
        direction,
    }
}
