//! Rollouts and restarts: when they begin, complete and fail.
//!
//! Neither has a stored position. A rollout is the current version, a rollback is a rollout of an earlier version, and
//! a restart is the launch number up to which tasks are outdated.

use super::ServiceState;
use super::index::{Health, IndexState};
use super::observe::Observation;
use super::plan::{Hold, Step};
use crate::context::{Context, Deadlines};
use crate::spec::UpdatePolicy;
use crate::storage::job::StoredJob;
use crate::storage::records::TaskRecord;

/// Failures of new tasks that fail a rollout or a restart.
const MAX_ROLLOUT_FAILURES: u32 = 3;

/// The most progress so far, and when it was reached.
#[derive(Clone, Copy, Default)]
struct RolloutClock {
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

/// Why a rollout or a restart has failed.
#[derive(Clone, Copy)]
pub(super) enum Failure {
    TasksFailed,
    Overdue,
}

/// The state of rollouts and restarts that a successor does without.
#[derive(Default)]
pub(crate) struct Rollout {
    /// The current version is the target of a rollback, and has not had all its instances since.
    is_rolling_back: bool,
    update: Attempt,
    restart: Attempt,
    /// Those of an update are stored.
    restart_failures: u32,
}

#[derive(Default)]
struct Attempt {
    clock: RolloutClock,
    /// The event that reported its failure.
    failure: Option<String>,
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

impl Rollout {
    pub(crate) fn is_rolling_back(&self) -> bool {
        self.is_rolling_back
    }

    pub(crate) fn update_failure(&self) -> Option<&String> {
        self.update.failure.as_ref()
    }

    pub(crate) fn restart_failure(&self) -> Option<&String> {
        self.restart.failure.as_ref()
    }

    /// Makes a version current. Tasks with its template belong to it without a restart.
    pub(super) fn switch_version(&mut self, job: &mut StoredJob, now_ms: u64, version: u64) {
        self.is_rolling_back = version < job.record.version;
        let record = job.edit();
        record.version = version;
        record.failed_version = None;
        record.rollout_failures = 0;
        if !job.is_service() {
            return;
        }

        self.reset(now_ms);
        self.update.failure = None;
        job.endpoints_changed = true;
        job.renews_offers = true;

        let mut adopted = Vec::new();
        for (launch, task) in &mut job.tasks {
            if job.specs[&task.record.version].task == job.specs[&version].task {
                task.record.version = version;
                adopted.push(*launch);
            }
        }
        for launch in adopted {
            job.mark_task_unsaved(launch);
        }

        // A new count or policy has nothing to prove.
        if job.record.stable_version.is_some_and(|stable| job.specs[&stable].task == job.spec().task) {
            self.mark_stable(job);
        }
    }

    /// Starts the deadlines again, and forgets the latest restart.
    pub(super) fn reset(&mut self, now_ms: u64) {
        self.update.clock = RolloutClock::starting_at(now_ms);
        self.restart = Attempt { clock: self.update.clock, failure: None };
        self.restart_failures = 0;
    }

    pub(super) fn count_failure(&mut self, job: &mut StoredJob, task: &TaskRecord) {
        if task.version == job.record.version {
            job.edit().rollout_failures = job.record.rollout_failures.saturating_add(1);
        }
        if job.is_current(task) {
            self.restart_failures = self.restart_failures.saturating_add(1);
        }
    }

    fn mark_stable(&mut self, job: &mut StoredJob) {
        let record = job.edit();
        if record.stable_version != Some(record.version) {
            record.previous_version = record.stable_version.replace(record.version);
        }
        record.stable_count = record.count;
        record.failed_version = None;
        self.update.failure = None;
    }

    /// Makes a first version that serves, but is not proven yet, the target of its successor's rollback.
    pub(crate) fn keep_serving_version(&mut self, job: &mut StoredJob) {
        let mut current = job.tasks.values().filter(|task| task.record.version == job.record.version);
        if job.record.stable_version.is_none() && current.any(|task| task.is_listed()) {
            self.mark_stable(job);
        }
    }

    /// Completes a rollout, or returns why it has failed.
    pub(super) fn check_update(
        &mut self,
        job: &mut StoredJob,
        context: &Context,
        progress: Progress,
        deadlines: &mut Deadlines,
    ) -> Option<Failure> {
        let now_ms = context.now_ms;
        let version = job.record.version;
        let stable = job.record.stable_version;

        if progress.proven == progress.desired {
            self.is_rolling_back = false;
        }

        // There is nothing to roll out. But a service on each agent may have no index because its update fits on none.
        let lacks_places = job.spec().per_agent && !job.record.stopped && asks_for_other_places(job);
        if stable == Some(version) || (progress.desired == 0 && !lacks_places) {
            self.update.clock = RolloutClock { is_paused: true, ..RolloutClock::starting_at(now_ms) };
            return None;
        }

        // One instance makes a first version worth returning to.
        if progress.proven > 0 && (progress.proven == progress.desired || stable.is_none()) {
            self.mark_stable(job);
            job.log(now_ms, &format!("version {version} is healthy"));
            return None;
        }

        // A rollout fails only once.
        if job.is_halted() {
            return None;
        }

        let policy = job.spec().update;
        let is_overdue = self.update.clock.is_overdue(context, progress, policy, deadlines);
        find_failure(job.record.rollout_failures, is_overdue)
    }

    /// Marks the current version as failed, and returns to the stable one if the job asks for that. Returns
    /// whether it did.
    pub(super) fn fail(&mut self, job: &mut StoredJob, now_ms: u64, reason: &str) -> bool {
        let version = job.record.version;
        let target = if job.spec().update.auto_rollback { job.record.stable_version } else { None };
        if let Some(stable) = target {
            job.edit().count = job.record.stable_count;
            self.switch_version(job, now_ms, stable);
        }

        // After the switch, which clears the mark.
        job.edit().failed_version = Some(version);
        let action =
            target.map(|stable| format!(" and was rolled back to version {stable}")).unwrap_or_default();
        job.log(now_ms, &format!("version {version} failed{action}: {reason}"));
        self.update.failure = job.record.events.back().map(|event| event.message.clone());
        target.is_some()
    }

    /// Completes a restart, or returns why it has failed.
    pub(super) fn check_restart(
        &mut self,
        job: &mut StoredJob,
        context: &Context,
        progress: Progress,
        deadlines: &mut Deadlines,
    ) -> Option<Failure> {
        job.restart_through?;

        let is_done = |task: &TaskRecord| task.stop.is_some() || job.is_current(task);
        if progress.proven == progress.desired && job.tasks.values().all(|task| is_done(&task.record)) {
            job.set_restart(None);
            job.log(context.now_ms, "restarted");
            return None;
        }

        let policy = job.spec().update;
        let is_overdue = self.restart.clock.is_overdue(context, progress, policy, deadlines);
        find_failure(self.restart_failures, is_overdue)
    }

    /// Gives up a restart, after which the remaining tasks stay.
    pub(super) fn fail_restart(&mut self, job: &mut StoredJob, now_ms: u64, reason: &str) {
        job.set_restart(None);
        job.log(now_ms, &format!("the restart failed, and replaces no further instances: {reason}"));
        self.restart.failure = job.record.events.back().map(|event| event.message.clone());
    }
}

/// A rollback would wait for an absent agent just as the rollout does, so that wait is no reason to fail.
pub(super) fn measure_progress(
    job: &StoredJob,
    service: &ServiceState,
    observation: &Observation,
    step: &Step,
) -> Progress {
    let lacks_agent = observation.indexes.iter().any(|(index, state)| match state {
        IndexState::Vacant => service.vacancies.lacks_agent(job, *index),
        _ => state.health() == Some(Health::Silent),
    });
    let unhealthy = observation.count_current(Health::Unhealthy);
    let is_at_fault = unhealthy > 0
        || step.held_updates.iter().any(|held| matches!(held.hold, Hold::Unplaceable(_) | Hold::Checking));

    Progress {
        proven: observation.count_current(Health::Proven),
        on_trial: if service.vacancies.is_repair() { unhealthy } else { 0 },
        desired: observation.indexes.len(),
        is_paused: service.gate.holds(job) || (lacks_agent && !is_at_fault),
    }
}

/// Returns whether the current version may fit on other agents than the stable one.
fn asks_for_other_places(job: &StoredJob) -> bool {
    let Some(stable) = job.record.stable_version.and_then(|version| job.specs.get(&version)) else {
        return false;
    };

    let old = &stable.task;
    let new = &job.spec().task;
    old.resources != new.resources
        || old.constraints != new.constraints
        || old.ports != new.ports
        || old.fixed_ports != new.fixed_ports
        || old.persistent_volumes != new.persistent_volumes
}

fn find_failure(failures: u32, is_overdue: bool) -> Option<Failure> {
    if failures >= MAX_ROLLOUT_FAILURES {
        Some(Failure::TasksFailed)
    } else {
        is_overdue.then_some(Failure::Overdue)
    }
}
