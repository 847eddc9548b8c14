//! Services: one task for each index, with restarts, rolling updates, rollbacks and moves off draining agents.
//!
//! A rollout has no stored position. Each step is derived from the tasks' versions and health, so a successor resumes
//! it, and a rollback is a rollout of an earlier version.

use std::collections::{BTreeMap, BTreeSet};

use crate::context::{Context, Deadlines};
use crate::job::{Job, backoff_ms};
use crate::spec::JobSpec;
use crate::storage::records::{StopCause, TaskRecord};
use crate::tasks::{Task, TaskOutcome};

/// Failures of a new version's tasks that fail its rollout.
const MAX_ROLLOUT_FAILURES: u32 = 3;
/// An instance that was healthy for this long restarts with the initial delay.
const BACKOFF_RESET_MS: u64 = 60_000;

/// The part of a service's state that a successor does without.
#[derive(Default)]
pub(crate) struct ServiceState {
    /// Indexes that need a task now.
    pub(crate) wanted: Vec<u32>,
    /// Consecutive failures and the end of the backoff, by index.
    pub(crate) backoffs: BTreeMap<u32, (u16, u64)>,
    /// The highest number of proven instances of this version, and when it was reached.
    progress: (usize, u64),
    pub(crate) check_pins_at_ms: u64,
}

/// The next step towards the spec.
#[derive(Default)]
struct ServiceStep {
    start: Vec<u32>,
    stop: Vec<u64>,
    /// Indexes whose task of the current version has been healthy for `min_healthy_time`.
    proven: usize,
}

/// Returns whether instances are bound to their agents.
pub(crate) fn is_pinned(spec: &JobSpec) -> bool {
    spec.per_agent || !spec.task.persistent_volumes.is_empty()
}

impl Job {
    pub(crate) fn desired_indexes(&self) -> BTreeSet<u32> {
        match self.spec().per_agent {
            _ if self.record.stopped => BTreeSet::new(),
            true => self.pins.keys().copied().collect(),
            false => (0..self.record.count).collect(),
        }
    }

    /// Makes a version current. Tasks with its template belong to it without a restart.
    pub(crate) fn switch_version(&mut self, now_ms: u64, version: u64) {
        let record = self.edit();
        (record.version, record.failed_version, record.rollout_failures) = (version, None, 0);
        if !self.is_service() {
            return;
        }
        self.service = ServiceState { progress: (0, now_ms), ..ServiceState::default() };
        (self.endpoints_changed, self.demand.renewed) = (true, true);
        let mut adopted = Vec::new();
        for (launch, task) in &mut self.tasks {
            if self.specs[&task.record.version].task == self.specs[&version].task {
                task.record.version = version;
                adopted.push(*launch);
            }
        }
        adopted.into_iter().for_each(|launch| self.mark_task(launch));
        // A new count or policy has nothing to prove.
        if self.record.stable_version.is_some_and(|stable| self.specs[&stable].task == self.spec().task) {
            self.mark_stable();
        }
    }

    fn mark_stable(&mut self) {
        let record = self.edit();
        if record.stable_version != Some(record.version) {
            record.previous_version = record.stable_version.replace(record.version);
        }
        (record.stable_count, record.failed_version) = (record.count, None);
    }

    /// Returns how many tasks can start now.
    pub(crate) fn advance_service(&mut self, context: &mut Context, deadlines: &mut Deadlines) -> u32 {
        self.check_pins(context, deadlines);
        let mut step = self.plan_step(context, deadlines);
        if self.check_rollout(context, step.proven, deadlines) {
            step = self.plan_step(context, deadlines);
        }
        for launch in step.stop {
            self.stop_task(context, launch, StopCause::Unwanted);
        }
        let missing = step.start.len();
        step.start.retain(|index| {
            self.service.backoffs.get(index).is_none_or(|(_, end_ms)| deadlines.is_due(*end_ms))
        });
        if step.start.len() < missing {
            self.blocked_reason = Some(format!("backing off before a restart: {}", self.last_failure()));
        }
        self.service.wanted = step.start;
        self.service.wanted.len() as u32
    }

    fn plan_step(&self, context: &Context, deadlines: &mut Deadlines) -> ServiceStep {
        let (spec, version, mut step) = (self.spec(), self.record.version, ServiceStep::default());
        let mut by_index: BTreeMap<u32, Vec<&Task>> =
            self.desired_indexes().into_iter().map(|index| (index, Vec::new())).collect();
        for (launch, task) in &self.tasks {
            match by_index.get_mut(&task.record.index) {
                Some(tasks) => tasks.push(task),
                None => step.stop.push(*launch),
            }
        }
        let stops_first = is_pinned(spec) || spec.max_per_agent.is_some();
        let is_draining = |task: &Task| context.is_draining(&task.record.agent);
        let (mut outdated, mut in_progress) = (Vec::new(), 0);
        for (index, mut tasks) in by_index {
            let is_vacant = tasks.is_empty();
            tasks.retain(|task| task.record.stop.is_none());
            tasks.sort_by_key(|task| !task.is_listed());
            let is_current = |task: &Task| task.record.version == version && !is_draining(task);
            let current = tasks.iter().find(|task| is_current(task));
            let healthy_at_ms =
                current.filter(|task| task.confirmed).and_then(|task| task.record.healthy_at_ms);
            let is_proven = healthy_at_ms
                .is_some_and(|at_ms| deadlines.has_elapsed(at_ms, spec.update.min_healthy_time_ms));
            // A predecessor serves until its successor is proven. A pinned one has nowhere to move.
            let can_serve = |task: &Task| task.is_listed() && !(is_pinned(spec) && is_draining(task));
            let predecessor = tasks.iter().find(|task| !is_proven && !is_current(task) && can_serve(task));
            let kept = [current, predecessor].map(|task| task.map(|task| task.record.launch));
            step.stop.extend(
                tasks.iter().map(|task| task.record.launch).filter(|launch| !kept.contains(&Some(*launch))),
            );
            step.proven += usize::from(is_proven);
            match (current, predecessor) {
                (None, Some(old)) if !is_draining(old) => outdated.push(&old.record),
                _ => {
                    in_progress += u32::from(!is_proven && (stops_first || predecessor.is_some()));
                    step.start
                        .extend((current.is_none() && (is_vacant || !is_pinned(spec))).then_some(index));
                }
            }
        }
        if self.record.failed_version == Some(version) {
            outdated.clear();
        }
        for old in outdated.into_iter().take(spec.update.max_parallel.saturating_sub(in_progress) as usize) {
            if stops_first { step.stop.push(old.launch) } else { step.start.push(old.index) }
        }
        step
    }

    /// Completes or fails a rollout. Returns whether it rolled back.
    fn check_rollout(&mut self, context: &Context, proven: usize, deadlines: &mut Deadlines) -> bool {
        let (version, stable, now_ms) = (self.record.version, self.record.stable_version, context.now_ms);
        let Some(subscribed_at_ms) = context.subscribed_at_ms else { return false };
        let desired = self.desired_indexes().len();
        if stable == Some(version) || desired == 0 {
            self.service.progress = (0, now_ms);
            return false;
        }
        // One instance makes a first version worth returning to.
        if proven == desired || (stable.is_none() && proven > 0) {
            self.mark_stable();
            self.log(now_ms, &format!("version {version} is healthy"));
            return false;
        }
        if proven > self.service.progress.0 {
            self.service.progress = (proven, now_ms);
        }
        let policy = self.spec().update;
        let limit_ms = policy.healthy_deadline_ms.saturating_add(policy.min_healthy_time_ms);
        let reason = if self.record.failed_version == Some(version) {
            return false;
        } else if self.record.rollout_failures >= MAX_ROLLOUT_FAILURES {
            self.last_failure().to_owned()
        } else if deadlines.has_elapsed(self.service.progress.1.max(subscribed_at_ms), limit_ms) {
            let waiting =
                self.explain_demand(now_ms).map(|reason| format!(" ({reason})")).unwrap_or_default();
            format!("an instance was not healthy within healthy_deadline{waiting}")
        } else {
            return false;
        };
        let target = stable.filter(|_| policy.auto_rollback);
        if let Some(stable) = target {
            self.edit().count = self.record.stable_count;
            self.switch_version(now_ms, stable);
        }
        self.edit().failed_version = Some(version);
        let action =
            target.map(|stable| format!(" and was rolled back to version {stable}")).unwrap_or_default();
        self.log(now_ms, &format!("version {version} failed{action}: {reason}"));
        target.is_some()
    }

    /// Makes a first version that serves, but is not proven yet, the target of its successor's rollback.
    pub(crate) fn keep_serving_version(&mut self) {
        let mut current = self.tasks.values().filter(|task| task.record.version == self.record.version);
        if self.record.stable_version.is_none() && current.any(|task| task.is_listed()) {
            self.mark_stable();
        }
    }

    fn last_failure(&self) -> &str {
        let failure =
            self.record.terminated.iter().rfind(|task| task.state == "failed" || task.state == "succeeded");
        failure.map_or("a task failed", |task| &task.message)
    }

    pub(crate) fn on_instance_ended(&mut self, context: &Context, task: &TaskRecord, outcome: TaskOutcome) {
        self.demand.renewed = true;
        self.service.check_pins_at_ms = 0;
        let exited = matches!(outcome, TaskOutcome::Succeeded | TaskOutcome::Failed);
        if !exited || task.stop.is_some() || task.version != self.record.version {
            return;
        }
        let was_stable = task.healthy_at_ms.is_some_and(|at_ms| at_ms + BACKOFF_RESET_MS <= context.now_ms);
        let failures = if was_stable { 0 } else { task.failures };
        let end_ms = context.now_ms.saturating_add(backoff_ms(self.spec().restart, failures));
        self.service.backoffs.insert(task.index, (failures.saturating_add(1), end_ms));
        self.edit().rollout_failures = self.record.rollout_failures.saturating_add(1);
    }
}
