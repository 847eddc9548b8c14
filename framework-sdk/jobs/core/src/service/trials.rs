//! Trials: which of a service's unavailable indexes get a version that is not proven yet.
//!
//! Replacing an instance that is down makes no further index unavailable, but it may have been about to recover, and
//! the new version may be bad. Such indexes therefore take *turns*, `max_unavailable` at a time. One without a turn
//! keeps its task, or is *restored* on the stable version if that has ended. An index whose agent is silent or absent
//! holds a turn, because it may be the reason why the others are not ready.
//!
//! A turn ends when the successor is proven. In a *repair*, which is a rollout of a service that has been down since
//! before it began, a turn also ends when the successor has run for half of `healthy_deadline`, because a member of a
//! quorum cannot be ready before a majority has the fix.

use std::collections::BTreeSet;

use super::index::{Health, IndexState};
use super::observe::{Observation, find_strict_budget};
use crate::context::Deadlines;
use crate::job::Job;
use crate::spec::JobSpec;
use crate::storage::records::RecordId;

impl Job {
    /// Returns the version of the next task of an index.
    pub(crate) fn version_to_start(&self, index: u32) -> u64 {
        match self.record.stable_version {
            Some(stable) if self.service.restored.contains(&index) => stable,
            _ => self.record.version,
        }
    }

    pub(crate) fn spec_to_start(&self, index: u32) -> &JobSpec {
        &self.specs[&self.version_to_start(index)]
    }

    /// Returns the stable version if an index waits to be restored on it.
    pub(crate) fn version_to_restore(&self) -> Option<u64> {
        let is_wanted = self.service.wanted.iter().any(|index| self.service.restored.contains(index));
        if is_wanted { self.record.stable_version } else { None }
    }

    /// Returns whether unavailable indexes take turns. They do not in a return to the stable version, or if no version
    /// has been healthy.
    pub(super) fn takes_turns(&self) -> bool {
        let Some(stable) = self.record.stable_version else { return false };
        let is_returning =
            stable == self.record.version && self.tasks.values().any(|task| task.record.version != stable);
        find_strict_budget(self.spec()).is_some() && !is_returning
    }

    /// Returns how long a successor keeps its turn in a repair. The rest of the deadline is to start it.
    pub(super) fn trial_time_ms(&self) -> u64 {
        self.spec().update.healthy_deadline_ms / 2
    }

    /// Notes whether the rollout or restart that begins now is a repair.
    pub(super) fn detect_repair(&mut self) {
        self.set_repair(self.takes_turns() && !self.tasks.values().any(|task| task.is_serving()));
    }

    pub(crate) fn set_repair(&mut self, is_repair: bool) {
        if std::mem::replace(&mut self.service.is_repair, is_repair) != is_repair {
            self.unsaved.insert(RecordId::Repair);
        }
    }

    /// Chooses the vacant indexes that are restored. Returns how many unhealthy tasks may be replaced, if that is
    /// limited.
    pub(super) fn share_turns(
        &mut self,
        observation: &Observation,
        deadlines: &mut Deadlines,
    ) -> Option<usize> {
        let unavailable = observation.count_unavailable();
        if unavailable < observation.indexes.len() {
            self.set_repair(false);
        }

        self.service.restored.clear();
        if self.is_halted() {
            self.service.restored = self.list_untouched_vacancies();
            return None;
        }

        if !self.takes_turns() {
            return None;
        }

        let is_update = self.record.stable_version != Some(self.record.version);
        let interrupted = if is_update { self.service.interrupted.clone() } else { BTreeSet::new() };
        let limit = find_strict_budget(self.spec())?.max(1) as usize;

        let mut turns = limit;
        for (index, _) in &observation.indexes {
            let is_candidate = interrupted.contains(index) && !self.lacks_agent(*index);
            if !is_candidate && self.has_turn(observation, *index, deadlines) {
                turns = turns.saturating_sub(1);
            }
        }

        for index in interrupted {
            let is_updated = if self.lacks_agent(index) {
                unavailable <= limit
            } else {
                let has_turn = turns > 0;
                turns = turns.saturating_sub(1);
                has_turn
            };

            if is_updated {
                self.service.backoffs.remove(&index);
            } else {
                self.service.restored.insert(index);
            }
        }
        Some(turns)
    }

    /// Returns whether an index is being replaced and the result is still open, or whether it is out of reach.
    fn has_turn(&self, observation: &Observation, index: u32, deadlines: &mut Deadlines) -> bool {
        let state = observation.state_of(index);
        match (state, state.current()) {
            (IndexState::Stopping, _) => true,
            (IndexState::Vacant, _) if self.pins.contains_key(&index) => true,
            // One that finds no room anywhere says nothing about the version.
            (IndexState::Vacant, _) => {
                self.service.backoffs.contains_key(&index) || !observation.stranded.contains(&index)
            }
            (_, None) => matches!(state.health(), Some(Health::Unconfirmed | Health::Silent)),
            (_, Some(task)) => match task.health {
                Health::Proven => false,
                Health::Unhealthy if self.service.is_repair => {
                    let since_ms = self.tasks[&task.launch].record.running_at_ms;
                    !since_ms.is_some_and(|since_ms| deadlines.has_elapsed(since_ms, self.trial_time_ms()))
                }
                _ => true,
            },
        }
    }

    /// Returns the vacant indexes whose latest task had the stable version. Another may have data of the failed one.
    fn list_untouched_vacancies(&self) -> BTreeSet<u32> {
        let is_untouched = |index: &u32| {
            let latest = self.record.terminated.iter().rfind(|task| task.index == *index);
            self.service.interrupted.contains(index)
                || latest.is_some_and(|task| Some(task.version) == self.record.stable_version)
        };
        self.service.vacant_since_ms.keys().copied().filter(is_untouched).collect()
    }
}
