//! Vacancies: why the indexes of a service have no task, when they get one, and which get a version that is not proven.
//!
//! Replacing an instance that is down makes no further index unavailable, but it may have been about to recover, and
//! the new version may be bad. Such indexes therefore take *turns*, `max_unavailable` at a time. One without a turn
//! keeps its task, or is *restored* on the stable version if that has ended. An index whose agent is silent or absent
//! holds a turn, because it may be the reason why the others are not ready.
//!
//! A turn ends when the successor is proven. In a *repair*, which is a rollout of a service that has been down since
//! before it began, a turn also ends when the successor has run for half of `healthy_deadline`, because a member of a
//! quorum cannot be ready before a majority has the fix.

use std::collections::{BTreeMap, BTreeSet};

use super::index::{Health, IndexState};
use super::observe::{Observation, find_strict_budget};
use crate::context::{Context, Deadlines};
use crate::job::backoff_ms;
use crate::spec::JobSpec;
use crate::storage::job::StoredJob;
use crate::storage::records::{RecordId, TaskRecord};
use crate::tasks::TaskEnd;
use crate::volumes::transfers::Transfers;

/// An instance that was healthy for this long restarts with the initial delay.
const BACKOFF_RESET_MS: u64 = 60_000;
/// An index that has had no task for this long is not just between two of them.
const STRANDED_AFTER_MS: u64 = 10_000;

#[derive(Default)]
pub(crate) struct Vacancies {
    /// Consecutive failures and the end of the backoff, by index.
    backoffs: BTreeMap<u32, (u16, u64)>,
    vacant_since_ms: BTreeMap<u32, u64>,
    /// Vacant indexes whose agent has been seen draining, deactivated or lost.
    evicted: BTreeSet<u32>,
    /// Vacant indexes whose task had the stable version, and ended without being told to stop.
    interrupted: BTreeSet<u32>,
    /// Vacant indexes that start on the stable version instead of the current one.
    restored: BTreeSet<u32>,
    /// No index has been available since before the latest rollout or restart began. This is stored.
    is_repair: bool,
    /// Whether this driver has observed the service before.
    is_observed: bool,
}

impl Vacancies {
    pub(crate) fn recover_repair(&mut self) {
        self.is_repair = true;
    }

    pub(crate) fn is_repair(&self) -> bool {
        self.is_repair
    }

    pub(super) fn restored(&self) -> &BTreeSet<u32> {
        &self.restored
    }

    pub(crate) fn is_evicted(&self, index: u32) -> bool {
        self.evicted.contains(&index)
    }

    /// The next observation drops the mark of an index that has a task.
    pub(crate) fn mark_evicted(&mut self, index: u32) {
        self.evicted.insert(index);
    }

    /// An index whose agent makes offers again no longer pauses a rollout, which may not fit there.
    pub(crate) fn on_offers(&mut self, job: &StoredJob, is_offered: impl Fn(&str) -> bool) {
        self.evicted.retain(|index| !job.pins.get(index).is_some_and(|pin| is_offered(&pin.agent)));
    }

    pub(crate) fn backoff_end_ms(&self, index: u32) -> Option<u64> {
        self.backoffs.get(&index).map(|(_, end_ms)| *end_ms)
    }

    /// Ends the backoff of an index, and returns its consecutive failures.
    pub(crate) fn end_backoff(&mut self, index: u32) -> u16 {
        self.backoffs.remove(&index).map_or(0, |(failures, _)| failures)
    }

    /// Returns the version of the next task of an index.
    pub(crate) fn version_to_start(&self, job: &StoredJob, index: u32) -> u64 {
        match job.record.stable_version {
            Some(stable) if self.restored.contains(&index) => stable,
            _ => job.record.version,
        }
    }

    pub(crate) fn spec_to_start<'a>(&self, job: &'a StoredJob, index: u32) -> &'a JobSpec {
        &job.specs[&self.version_to_start(job, index)]
    }

    /// Returns the stable version if an index waits to be restored on it.
    pub(crate) fn version_to_restore(&self, job: &StoredJob, wanted: &[u32]) -> Option<u64> {
        let is_wanted = wanted.iter().any(|index| self.restored.contains(index));
        if is_wanted { job.record.stable_version } else { None }
    }

    /// Ends all backoffs for the rollout or restart that begins now, and notes whether it is a repair.
    pub(super) fn begin_rollout(&mut self, job: &mut StoredJob) {
        self.backoffs.clear();
        self.set_repair(job, job.takes_turns() && !job.tasks.values().any(|task| task.is_serving()));
    }

    pub(crate) fn set_repair(&mut self, job: &mut StoredJob, is_repair: bool) {
        if std::mem::replace(&mut self.is_repair, is_repair) != is_repair {
            job.unsaved.insert(RecordId::Repair);
        }
    }

    /// Chooses the vacant indexes that are restored. Returns how many unhealthy tasks may be replaced, if that is
    /// limited.
    pub(super) fn share_turns(
        &mut self,
        job: &mut StoredJob,
        observation: &Observation,
        deadlines: &mut Deadlines,
    ) -> Option<usize> {
        let unavailable = observation.count_unavailable();
        if unavailable < observation.indexes.len() {
            self.set_repair(job, false);
        }

        self.restored.clear();
        if job.is_halted() {
            self.restored = self.list_untouched_vacancies(job);
            return None;
        }

        if !job.takes_turns() {
            return None;
        }

        let is_update = job.record.stable_version != Some(job.record.version);
        let interrupted = if is_update { self.interrupted.clone() } else { BTreeSet::new() };
        let limit = find_strict_budget(job.spec())?.max(1) as usize;

        let mut turns = limit;
        for (index, _) in &observation.indexes {
            let is_candidate = interrupted.contains(index) && !self.lacks_agent(job, *index);
            if !is_candidate && self.has_turn(job, observation, *index, deadlines) {
                turns = turns.saturating_sub(1);
            }
        }

        for index in interrupted {
            let is_updated = if self.lacks_agent(job, index) {
                unavailable <= limit
            } else {
                let has_turn = turns > 0;
                turns = turns.saturating_sub(1);
                has_turn
            };

            if is_updated {
                self.backoffs.remove(&index);
            } else {
                self.restored.insert(index);
            }
        }
        Some(turns)
    }

    /// Returns whether an index is being replaced and the result is still open, or whether it is out of reach.
    fn has_turn(
        &self,
        job: &StoredJob,
        observation: &Observation,
        index: u32,
        deadlines: &mut Deadlines,
    ) -> bool {
        let state = observation.state_of(index);
        match (state, state.current()) {
            (IndexState::Stopping, _) => true,
            (IndexState::Vacant, _) if job.pins.contains_key(&index) => true,
            // One that finds no room anywhere says nothing about the version.
            (IndexState::Vacant, _) => {
                self.backoffs.contains_key(&index) || !observation.stranded.contains(&index)
            }
            (_, None) => matches!(state.health(), Some(Health::Unconfirmed | Health::Silent)),
            (_, Some(task)) => match task.health {
                Health::Proven => false,
                Health::Unhealthy if self.is_repair => {
                    let since_ms = job.tasks[&task.launch].record.running_at_ms;
                    !since_ms.is_some_and(|since_ms| deadlines.has_elapsed(since_ms, job.trial_time_ms()))
                }
                _ => true,
            },
        }
    }

    /// Returns the vacant indexes whose latest task had the stable version. Another may have data of the failed one.
    fn list_untouched_vacancies(&self, job: &StoredJob) -> BTreeSet<u32> {
        let is_untouched = |index: &u32| {
            let latest = job.record.terminated.iter().rfind(|task| task.index == *index);
            self.interrupted.contains(index)
                || latest.is_some_and(|task| Some(task.version) == job.record.stable_version)
        };
        self.vacant_since_ms.keys().copied().filter(is_untouched).collect()
    }

    /// Notes which indexes are vacant, and why. Returns those that are stranded.
    pub(super) fn track(
        &mut self,
        job: &StoredJob,
        transfers: &Transfers,
        context: &Context,
        observation: &Observation,
        deadlines: &mut Deadlines,
    ) -> Vec<u32> {
        let mut stranded = Vec::new();
        let known_vacancies = std::mem::take(&mut self.vacant_since_ms);
        for &(index, state) in &observation.indexes {
            if state == IndexState::Vacant {
                let since_ms = known_vacancies.get(&index).copied().unwrap_or(context.now_ms);
                self.vacant_since_ms.insert(index, since_ms);
                if deadlines.has_elapsed(since_ms, STRANDED_AFTER_MS) {
                    stranded.push(index);
                }
                let is_closed = job.pins.get(&index).is_some_and(|pin| context.is_closed(&pin.agent));
                if is_closed || transfers.holds(index) {
                    self.evicted.insert(index);
                }
            } else if state.health() == Some(Health::Silent) {
                stranded.push(index);
            }
        }

        // An earlier driver has left only the history, in which a drain appears as a stop.
        if !std::mem::replace(&mut self.is_observed, true) {
            for index in self.vacant_since_ms.keys() {
                let last = job.record.terminated.iter().rfind(|task| task.index == *index);
                if last.is_some_and(|task| task.state == "stopped" || task.state == "lost") {
                    self.evicted.insert(*index);
                }
            }
        }

        let Self { evicted, interrupted, vacant_since_ms, .. } = self;
        evicted.retain(|index| vacant_since_ms.contains_key(index));
        interrupted.retain(|index| vacant_since_ms.contains_key(index));
        stranded
    }

    /// Returns whether a vacant index waits for the agent that it is pinned to.
    pub(super) fn lacks_agent(&self, job: &StoredJob, index: u32) -> bool {
        job.pins.get(&index).is_some_and(|pin| pin.agent_unknown || self.evicted.contains(&index))
    }

    /// Notes the end of a task. Returns whether that is a failure, after which its index backs off.
    pub(super) fn on_end(
        &mut self,
        job: &StoredJob,
        now_ms: u64,
        task: &TaskRecord,
        outcome: TaskEnd,
    ) -> bool {
        if outcome == TaskEnd::Lost {
            self.evicted.insert(task.index);
        }
        if task.stop.is_some() {
            return false;
        }

        let is_stable = job.record.stable_version == Some(task.version);
        if is_stable {
            self.interrupted.insert(task.index);
        }

        let exited = matches!(outcome, TaskEnd::Succeeded | TaskEnd::Failed);
        let has_current_version = task.version == job.record.version;
        let may_be_restored = is_stable && (job.takes_turns() || job.is_halted());
        if !exited || !(has_current_version || may_be_restored) {
            return false;
        }

        let has_lasted = task.healthy_at_ms.is_some_and(|at_ms| at_ms + BACKOFF_RESET_MS <= now_ms);
        let failures = if has_lasted { 0 } else { task.failures };
        let end_ms = now_ms.saturating_add(backoff_ms(job.spec().restart, failures));
        self.backoffs.insert(task.index, (failures.saturating_add(1), end_ms));
        true
    }
}
