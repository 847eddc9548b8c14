//! Rollouts and restarts: when they begin, complete and fail.
//!
//! Neither has a stored position. A rollout is the current version, a rollback is a rollout of an earlier version, and
//! a restart is the launch number up to which tasks are outdated.

use super::ServiceState;
use super::index::{Health, IndexState};
use super::observe::Observation;
use super::plan::{Hold, Step};
use crate::command::Rejection;
use crate::context::{Context, Deadlines};
use crate::job::Job;
use crate::spec::UpdatePolicy;
use crate::storage::records::{RecordId, TaskRecord};

/// Failures of new tasks that fail a rollout or a restart.
const MAX_ROLLOUT_FAILURES: u32 = 3;

/// The most progress so far, and when it was reached.
#[derive(Clone, Copy, Default)]
pub(super) struct RolloutClock {
    proven: usize,
    on_trial: usize,
    at_ms: u64,
    is_paused: bool,
}

/// What a rollout or a restart has achieved.
#[derive(Clone, Copy)]
pub(super) struct Progress {
    proven: usize,
    /// Successors that have taken their turns in a repair, and may wait for a majority.
    on_trial: usize,
    desired: usize,
    /// It waits for something that is not the fault of the new tasks.
    is_paused: bool,
}

/// The part of a restart that a successor does without.
#[derive(Default)]
pub(crate) struct RestartState {
    clock: RolloutClock,
    pub(super) failures: u32,
    /// The event that reported the failure of the latest restart.
    pub(crate) failure: Option<String>,
}

impl RolloutClock {
    fn starting_at(at_ms: u64) -> Self {
        Self { at_ms, ..Self::default() }
    }

    /// The deadline restarts with each further proven instance or turn, with each subscription, and after a pause.
    fn is_overdue(
        &mut self,
        context: &Context,
        progress: Progress,
        policy: UpdatePolicy,
        deadlines: &mut Deadlines,
    ) -> bool {
        let Progress { proven, on_trial, is_paused, .. } = progress;
        if is_paused || self.is_paused {
            *self = Self { proven, on_trial, at_ms: context.now_ms, is_paused };
        }
        if proven > self.proven || on_trial > self.on_trial {
            self.proven = self.proven.max(proven);
            self.on_trial = self.on_trial.max(on_trial);
            self.at_ms = context.now_ms;
        }

        let since_ms = self.at_ms.max(context.subscribed_at_ms.unwrap_or(context.now_ms));
        let limit_ms = policy.healthy_deadline_ms.saturating_add(policy.min_healthy_time_ms);
        !is_paused && deadlines.has_elapsed(since_ms, limit_ms)
    }
}

impl Job {
    /// Returns whether a task has the current version, and no restart is to replace it.
    pub(crate) fn is_current(&self, task: &TaskRecord) -> bool {
        task.version == self.record.version && self.restart_through.is_none_or(|launch| task.launch > launch)
    }

    /// Returns whether the rollout has failed without a rollback.
    pub(super) fn is_halted(&self) -> bool {
        self.record.failed_version == Some(self.record.version)
    }

    /// Makes a version current. Tasks with its template belong to it without a restart.
    pub(crate) fn switch_version(&mut self, now_ms: u64, version: u64) {
        self.service.is_rolling_back = version < self.record.version;
        let record = self.edit();
        record.version = version;
        record.failed_version = None;
        record.rollout_failures = 0;
        if !self.is_service() {
            return;
        }

        let ServiceState { wanted, backoffs, clock, rollout_failure, check_pins_at_ms, .. } =
            &mut self.service;
        wanted.clear();
        backoffs.clear();
        *clock = RolloutClock::starting_at(now_ms);
        *rollout_failure = None;
        *check_pins_at_ms = 0;
        self.service.restart = RestartState { clock: self.service.clock, ..RestartState::default() };
        self.endpoints_changed = true;
        self.demand.renewed = true;

        let mut adopted = Vec::new();
        for (launch, task) in &mut self.tasks {
            if self.specs[&task.record.version].task == self.specs[&version].task {
                task.record.version = version;
                adopted.push(*launch);
            }
        }
        for launch in adopted {
            self.mark_task_unsaved(launch);
        }

        // A new count or policy has nothing to prove.
        if self.record.stable_version.is_some_and(|stable| self.specs[&stable].task == self.spec().task) {
            self.mark_stable();
        }
        self.detect_repair();
    }

    fn mark_stable(&mut self) {
        let record = self.edit();
        if record.stable_version != Some(record.version) {
            record.previous_version = record.stable_version.replace(record.version);
        }
        record.stable_count = record.count;
        record.failed_version = None;
        self.service.rollout_failure = None;
    }

    /// Makes a first version that serves, but is not proven yet, the target of its successor's rollback.
    pub(crate) fn keep_serving_version(&mut self) {
        let mut current = self.tasks.values().filter(|task| task.record.version == self.record.version);
        if self.record.stable_version.is_none() && current.any(|task| task.is_listed()) {
            self.mark_stable();
        }
    }

    /// A rollback would wait for an absent agent just as the rollout does, so that wait is no reason to fail.
    pub(super) fn measure_progress(&self, observation: &Observation, step: &Step) -> Progress {
        let lacks_agent = observation.indexes.iter().any(|(index, state)| match state {
            IndexState::Vacant => self.lacks_agent(*index),
            _ => state.health() == Some(Health::Silent),
        });
        let unhealthy = observation.count_current(Health::Unhealthy);
        let is_at_fault = unhealthy > 0
            || step
                .held_updates
                .iter()
                .any(|held| matches!(held.hold, Hold::Unplaceable(_) | Hold::Checking));

        Progress {
            proven: observation.count_current(Health::Proven),
            on_trial: if self.service.is_repair { unhealthy } else { 0 },
            desired: observation.indexes.len(),
            is_paused: self.awaits_dependencies() || (lacks_agent && !is_at_fault),
        }
    }

    /// Completes or fails a rollout. Returns whether it failed.
    pub(super) fn check_rollout(
        &mut self,
        context: &Context,
        progress: Progress,
        deadlines: &mut Deadlines,
    ) -> bool {
        let now_ms = context.now_ms;
        let version = self.record.version;
        let stable = self.record.stable_version;

        if progress.proven == progress.desired {
            self.service.is_rolling_back = false;
        }

        // There is nothing to roll out. But a service on each agent may have no index because its update fits on none.
        let lacks_places = self.spec().per_agent && !self.record.stopped && self.asks_for_other_places();
        if stable == Some(version) || (progress.desired == 0 && !lacks_places) {
            self.service.clock = RolloutClock { is_paused: true, ..RolloutClock::starting_at(now_ms) };
            return false;
        }

        // One instance makes a first version worth returning to.
        if progress.proven > 0 && (progress.proven == progress.desired || stable.is_none()) {
            self.mark_stable();
            self.log(now_ms, &format!("version {version} is healthy"));
            return false;
        }

        // A rollout fails only once.
        if self.is_halted() {
            return false;
        }

        let policy = self.spec().update;
        let is_overdue = self.service.clock.is_overdue(context, progress, policy, deadlines);
        let Some(reason) = self.explain_failure(context, self.record.rollout_failures, is_overdue) else {
            return false;
        };
        self.fail_rollout(now_ms, &reason);
        true
    }

    /// Returns whether the current version may fit on other agents than the stable one.
    fn asks_for_other_places(&self) -> bool {
        let Some(stable) = self.record.stable_version.and_then(|version| self.specs.get(&version)) else {
            return false;
        };

        let old = &stable.task;
        let new = &self.spec().task;
        old.resources != new.resources
            || old.constraints != new.constraints
            || old.ports != new.ports
            || old.fixed_ports != new.fixed_ports
            || old.persistent_volumes != new.persistent_volumes
    }

    fn explain_failure(&self, context: &Context, failures: u32, is_overdue: bool) -> Option<String> {
        if failures >= MAX_ROLLOUT_FAILURES {
            return Some(self.last_failure().to_owned());
        }

        is_overdue.then(|| {
            let waiting = self.explain_demand(context).or_else(|| self.blocked_reason.clone());
            let waiting = waiting.map(|reason| format!(" ({})", reason.text)).unwrap_or_default();
            format!("an instance was not healthy within healthy_deadline{waiting}")
        })
    }

    /// Marks the current version as failed, and returns to the stable one if the job asks for that.
    pub(crate) fn fail_rollout(&mut self, now_ms: u64, reason: &str) {
        let version = self.record.version;
        let target = if self.spec().update.auto_rollback { self.record.stable_version } else { None };
        if let Some(stable) = target {
            self.edit().count = self.record.stable_count;
            self.switch_version(now_ms, stable);
        }

        // After the switch, which clears the mark.
        self.edit().failed_version = Some(version);
        let action =
            target.map(|stable| format!(" and was rolled back to version {stable}")).unwrap_or_default();
        self.log(now_ms, &format!("version {version} failed{action}: {reason}"));
        self.service.rollout_failure = self.record.events.back().map(|event| event.message.clone());
    }

    pub(crate) fn set_restart(&mut self, through_launch: Option<u64>) {
        if std::mem::replace(&mut self.restart_through, through_launch) != through_launch {
            self.unsaved.insert(RecordId::Restart);
        }
    }

    /// Has every task that exists now replaced.
    pub(crate) fn begin_restart(&mut self, context: &Context) -> Result<(), Rejection> {
        if self.is_halted() {
            return Err(Rejection::Conflict(format!(
                "version {} of job '{}' has failed; run its file to try it again, or roll it back",
                self.record.version, self.name
            )));
        }

        self.set_restart(Some(context.record.last_launch));
        self.service.clock = RolloutClock::starting_at(context.now_ms);
        self.service.restart = RestartState { clock: self.service.clock, ..RestartState::default() };
        self.service.check_pins_at_ms = 0;
        self.service.backoffs.clear();
        self.demand.renewed = true;
        self.detect_repair();
        self.log(context.now_ms, "restarting");
        Ok(())
    }

    /// Completes or gives up a restart. Returns whether it gave up, after which the remaining tasks stay.
    pub(super) fn check_restart(
        &mut self,
        context: &Context,
        progress: Progress,
        deadlines: &mut Deadlines,
    ) -> bool {
        if self.restart_through.is_none() {
            return false;
        }

        let is_done = |task: &TaskRecord| task.stop.is_some() || self.is_current(task);
        if progress.proven == progress.desired && self.tasks.values().all(|task| is_done(&task.record)) {
            self.set_restart(None);
            self.log(context.now_ms, "restarted");
            return false;
        }

        let policy = self.spec().update;
        let is_overdue = self.service.restart.clock.is_overdue(context, progress, policy, deadlines);
        let Some(reason) = self.explain_failure(context, self.service.restart.failures, is_overdue) else {
            return false;
        };

        self.set_restart(None);
        self.log(context.now_ms, &format!("the restart failed, and replaces no further instances: {reason}"));
        self.service.restart.failure = self.record.events.back().map(|event| event.message.clone());
        true
    }
}
