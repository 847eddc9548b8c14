//! Services: one task for each index, with restarts, rolling updates, rollbacks and moves off draining agents.
//!
//! ```text
//! observe ──► index states ──► plan ──► tasks to start and stop
//!                  └─► trials ─►├─────► rollout: complete or fail an update or a restart
//!                               └─────► explain: why a task is held
//! ```
//!
//! Each step is derived from the tasks' versions and health, so a successor of the driver resumes where it left off.

mod dependencies;
mod explain;
mod index;
mod observe;
mod plan;
mod rollout;
mod trials;

use std::collections::{BTreeMap, BTreeSet};

use tepui_jobs_status::{Blocked, WaitingCause};

pub(crate) use self::dependencies::StartGate;
use self::index::IndexState;
use self::observe::Observation;
use self::plan::{Placement, Step, plan_step};
use self::rollout::{Progress, RestartState, RolloutClock};
use crate::context::{Context, Deadlines, JobName};
use crate::job::{Job, WaitingReason, backoff_ms};
use crate::placement::Successor;
use crate::spec::JobSpec;
use crate::storage::records::{StopCause, TaskRecord};
use crate::tasks::TaskEnd;

/// An instance that was healthy for this long restarts with the initial delay.
const BACKOFF_RESET_MS: u64 = 60_000;

/// The state of a service beyond its job record. A successor does without most of it.
#[derive(Default)]
pub(crate) struct ServiceState {
    /// Indexes that need a task now.
    pub(crate) wanted: Vec<u32>,
    /// Consecutive failures and the end of the backoff, by index.
    pub(crate) backoffs: BTreeMap<u32, (u16, u64)>,
    vacant_since_ms: BTreeMap<u32, u64>,
    /// Vacant indexes whose agent has been seen draining, deactivated or lost.
    pub(crate) evicted: BTreeSet<u32>,
    /// Vacant indexes whose task had the stable version, and ended without being told to stop.
    interrupted: BTreeSet<u32>,
    /// Vacant indexes that start on the stable version instead of the current one.
    restored: BTreeSet<u32>,
    /// No index has been available since before the latest rollout or restart began. This is stored.
    pub(crate) is_repair: bool,
    /// Whether this driver has observed the service before.
    is_observed: bool,
    pub(crate) gate: StartGate,
    /// For each draining agent, a service that starts after this one and has yet to leave it.
    drain_dependents: BTreeMap<String, JobName>,
    /// The current version is the target of a rollback, and has not had all its instances since.
    pub(crate) is_rolling_back: bool,
    clock: RolloutClock,
    /// The event that reported the failure of the latest rollout.
    pub(crate) rollout_failure: Option<String>,
    pub(crate) restart: RestartState,
    pub(crate) blocked: Vec<Blocked>,
    /// Every agent whose drain is held, although `blocked` names only some.
    held_agents: BTreeSet<String>,
    /// The draining agents whose instances only wait for their successors.
    moving_agents: BTreeSet<String>,
    pub(crate) check_pins_at_ms: u64,
}

/// Returns whether instances are bound to their agents.
pub(crate) fn is_pinned(spec: &JobSpec) -> bool {
    spec.per_agent || !spec.task.persistent_volumes.is_empty()
}

impl From<Successor> for Placement {
    fn from(successor: Successor) -> Self {
        match successor {
            Successor::Beside => Self::Beside,
            Successor::AfterStop => Self::AfterStop,
            Successor::Blocked(reason) if reason.cause == WaitingCause::Checking => Self::Checking,
            Successor::Blocked(reason) => Self::Blocked(reason.text.into_owned()),
        }
    }
}

impl Job {
    pub(crate) fn desired_indexes(&self) -> BTreeSet<u32> {
        if self.record.stopped {
            BTreeSet::new()
        } else if self.spec().per_agent {
            self.pins.keys().copied().collect()
        } else {
            (0..self.record.count).collect()
        }
    }

    /// Returns how many tasks can start now.
    pub(crate) fn advance_service(&mut self, context: &mut Context, deadlines: &mut Deadlines) -> u32 {
        self.give_up_replaced(context);
        self.check_transfers(context, deadlines);
        self.look_for_unclaimed_volumes(context, deadlines);
        self.check_pins(context, deadlines);
        self.open_obsolete_gate();

        let restored = self.service.restored.clone();
        let (mut step, progress) = self.plan_service(context, deadlines);
        self.record_failed_check();
        if context.subscribed_at_ms.is_some() {
            let has_failed = self.check_rollout(context, progress, deadlines)
                || self.check_restart(context, progress, deadlines);
            if has_failed {
                step = self.plan_service(context, deadlines).0;
            }
        }

        // Another version may fit offers that were declined.
        self.demand.renewed |= self.service.restored != restored;

        for launch in step.stop {
            self.stop_task(context, launch, StopCause::Unwanted);
        }
        for launch in step.budgeted {
            self.tasks.entry(launch).and_modify(|task| task.is_stop_revocable = true);
        }
        if self.awaits_dependencies() {
            step.start.clear();
        }

        if let Some(index) = step.start.iter().find(|index| self.transfers.holds(**index)) {
            let text = format!("the volumes of instance {index} are being copied");
            self.blocked_reason = Some(WaitingReason::other(text));
        }
        step.start.retain(|index| !self.transfers.holds(*index));

        if let Some(text) = step.start.iter().find_map(|index| self.explain_away_agent(*index)) {
            self.blocked_reason = Some(WaitingReason::other(text));
            step.start.retain(|index| !self.may_adopt_volumes(*index));
        }

        let missing = step.start.len();
        step.start.retain(|index| {
            self.service.backoffs.get(index).is_none_or(|(_, end_ms)| deadlines.is_due(*end_ms))
        });
        if step.start.len() < missing {
            let text = format!("backing off before a restart: {}", self.last_failure());
            self.blocked_reason = Some(WaitingReason::new(WaitingCause::Backoff, text));
        }

        self.service.wanted = step.start;
        self.service.wanted.len() as u32
    }

    /// Puts the report of a new instance that does not pass its checks before the reason why a rollout waits.
    fn record_failed_check(&mut self) {
        if self.record.stable_version == Some(self.record.version) && self.restart_through.is_none() {
            return;
        }

        let failing = self.tasks.values().find(|task| {
            let record = &task.record;
            let is_unhealthy = record.running_at_ms.is_some() && record.healthy_at_ms.is_none();
            let has_report = !task.message.is_empty() && !task.is_unheard();
            is_unhealthy && has_report && record.stop.is_none() && self.is_current(record)
        });
        let Some(task) = failing else { return };

        let report = format!("instance {} on {}: {}", task.record.index, task.record.host, task.message);
        self.blocked_reason = Some(match self.blocked_reason.take() {
            Some(held) => WaitingReason::new(held.cause, format!("{report}; {}", held.text)),
            None => WaitingReason::other(report),
        });
    }

    /// Applies the availability rule to the tasks as they are, and records what it holds back.
    fn plan_service(&mut self, context: &mut Context, deadlines: &mut Deadlines) -> (Step, Progress) {
        let mut observation = self.observe(context, deadlines);
        while let Some(launch) = self.find_excess_stop(&observation) {
            self.revoke_stop(launch);
            observation = self.observe(context, deadlines);
        }

        let policy = self.derive_policy(&observation);
        let mut check = |launch| Placement::from(self.plan_successor(context, launch, deadlines));
        let mut step = plan_step(policy, &observation.indexes, &mut check);

        step.stop.append(&mut observation.surplus);
        self.record_holds(&observation, policy, &step);
        let progress = self.measure_progress(&observation, &step);
        (step, progress)
    }

    /// Returns a stop that the budget no longer covers, and that can still be revoked. The shutdown delay thus also
    /// covers a host that had failed just before the stop, but was not known to be silent yet.
    fn find_excess_stop(&self, observation: &Observation) -> Option<u64> {
        let task = self.tasks.values().find(|task| {
            // Until its removal from the endpoints is committed, that commit would start the delay again.
            let is_revocable = task.is_stop_revocable && task.unlisted_at_ms.is_some();
            let is_healthy = task.confirmed && task.record.healthy_at_ms.is_some();
            is_revocable && is_healthy && observation.state_of(task.record.index) == IndexState::Stopping
        })?;

        let max_unavailable = self.derive_policy(observation).max_unavailable as usize;
        (observation.count_unavailable() > max_unavailable).then_some(task.record.launch)
    }

    /// Returns whether a vacant index waits for the agent that it is pinned to.
    fn lacks_agent(&self, index: u32) -> bool {
        self.pins.get(&index).is_some_and(|pin| pin.agent_unknown || self.service.evicted.contains(&index))
    }

    fn last_failure(&self) -> &str {
        let failure =
            self.record.terminated.iter().rfind(|task| task.state == "failed" || task.state == "succeeded");
        failure.map_or("a task failed", |task| &task.message)
    }

    pub(crate) fn on_instance_ended(&mut self, context: &Context, task: &TaskRecord, outcome: TaskEnd) {
        self.demand.renewed = true;
        self.service.check_pins_at_ms = 0;
        if outcome == TaskEnd::Lost {
            self.service.evicted.insert(task.index);
        }
        if task.stop.is_some() {
            return;
        }

        let is_stable = self.record.stable_version == Some(task.version);
        if is_stable {
            self.service.interrupted.insert(task.index);
        }

        let exited = matches!(outcome, TaskEnd::Succeeded | TaskEnd::Failed);
        let has_current_version = task.version == self.record.version;
        let may_be_restored = is_stable && (self.takes_turns() || self.is_halted());
        if !exited || !(has_current_version || may_be_restored) {
            return;
        }

        let has_lasted = task.healthy_at_ms.is_some_and(|at_ms| at_ms + BACKOFF_RESET_MS <= context.now_ms);
        let failures = if has_lasted { 0 } else { task.failures };
        let end_ms = context.now_ms.saturating_add(backoff_ms(self.spec().restart, failures));
        self.service.backoffs.insert(task.index, (failures.saturating_add(1), end_ms));

        if has_current_version {
            self.edit().rollout_failures = self.record.rollout_failures.saturating_add(1);
        }
        if self.is_current(task) {
            self.service.restart.failures = self.service.restart.failures.saturating_add(1);
        }
    }
}
