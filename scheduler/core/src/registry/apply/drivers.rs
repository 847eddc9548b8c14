//! Applies operations on supervised drivers: submit, launch, renew, observe, replace and kill.
//!
//! The supervisor makes the decisions. This module only checks that they are still valid and advances the generation.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tepui_proto::tepui::operator::{Attempt, DriverSpec, DriverState, supervise::Policy};
use tepui_proto::v1;

use super::ApplyContext;
use crate::ids::{AgentId, DRIVER_FRAMEWORK_PREFIX, DRIVERS_FRAMEWORK, FrameworkId};
use crate::registry::levels::{DURABILITY_LEVEL, EVICTION_ORDER_LEVEL, SHARING_LEVEL};
use crate::registry::outcome::{Change, Outcome, RejectReason};
use crate::registry::policies::top_level_role_of;
use crate::registry::records::{DriverKill, DriverRecord, FrameworkRecord};
use crate::registry::supervision::{
    DismissFailures, KillDriver, LaunchDriver, ObserveDriver, RenewLease, ReplaceDriver, SubmitDriver,
};

/// Maximum number of drivers, including terminated ones.
pub const MAX_DRIVERS: usize = 1000;
/// Maximum number of attempts kept per driver.
pub const MAX_ATTEMPTS: usize = 50;
/// Maximum number of counted failures kept per driver, regardless of its restart budget.
const MAX_FAILURES: usize = 1000;
/// Maximum number of dismissed failures kept per driver.
const MAX_DISMISSED_FAILURES: usize = 1000;
/// Added to an exclusive lease, because cluster time is rounded and gains a millisecond with each leader.
const LEASE_MARGIN_MS: u64 = 100;

/// What the eviction of a terminated driver deletes, from the least valuable to the most.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum EvictionLoss {
    History,
    FinishedState,
    /// The registers of a failed or killed driver, which only an older feature level evicts if it can resume.
    UnfinishedState,
}

impl ApplyContext<'_> {
    pub(super) fn submit_driver(&mut self, submit: &SubmitDriver) -> Result<Outcome, RejectReason> {
        let spec = submit.spec.as_ref().ok_or(RejectReason::Malformed)?;
        let name = spec.name();
        if name.is_empty() {
            return Err(RejectReason::Malformed);
        }

        let old = self.tables.drivers.get(name).cloned();
        if let Some(old) = &old {
            // A terminated driver of the same name is run again, regardless of its spec.
            if !old.has_ended() {
                let principal = old.principal().map(str::to_owned);
                if old.spec == Some(DriverSpec { principal, ..spec.clone() }) {
                    return Ok(Outcome::Submitted { generation: old.generation, created: false });
                }
                return Err(RejectReason::DriverExists);
            }
        }

        self.check_role_bound(spec)?;
        if old.is_none() && self.tables.drivers.len() >= MAX_DRIVERS {
            self.evict_terminated_driver()?;
        }

        self.ensure_drivers_framework();
        let old = old.as_deref().cloned().unwrap_or_default();
        let framework_id = if old.framework_id.is_empty() {
            format!("{DRIVER_FRAMEWORK_PREFIX}{name}")
        } else {
            old.framework_id
        };
        let has_future_run = old.attempts.iter().any(|attempt| attempt.started_at_ms() > self.tables.wall_ms);
        let needs_boundary = has_future_run && self.tables.feature_level >= DURABILITY_LEVEL;
        self.put_driver(DriverRecord {
            spec: Some(spec.clone()),
            state: DriverState::DriverQueued as i32,
            // Keep the history of the name, so that no generation or task ID is ever reused.
            generation: old.generation,
            framework_id,
            attempts: old.attempts,
            tombstones: old.tombstones,
            scope: old.scope,
            dismissed_failures: old.dismissed_failures,
            // A driver that was killed while unreachable may still be running.
            exclusive_until_ms: old.exclusive_until_ms,
            submitted_wall_ms: self.tables.wall_ms,
            first_generation: needs_boundary.then_some(old.generation.saturating_add(1)),
            ..Default::default()
        });
        Ok(Outcome::Submitted { generation: old.generation, created: true })
    }

    pub(super) fn kill_driver(&mut self, kill: &KillDriver) -> Result<Outcome, RejectReason> {
        let mut driver = self.live_driver(&kill.name)?;
        if matches!(driver.state(), DriverState::DriverQueued | DriverState::DriverBackoff) {
            driver.set_state(DriverState::DriverKilled);
            driver.next_launch_ms = 0;
            "killed before its next launch".clone_into(&mut driver.message);
        } else {
            driver.kill = Some(DriverKill { grace_ms: kill.grace_ms });
        }

        self.put_driver(driver);
        Ok(Outcome::Done)
    }

    pub(super) fn dismiss_failures(&mut self, dismiss: &DismissFailures) -> Result<Outcome, RejectReason> {
        let stored = self.tables.driver(&dismiss.name).ok_or(RejectReason::UnknownDriver)?;
        let mut driver = DriverRecord::clone(stored);

        let dismissed = &mut driver.dismissed_failures;
        dismissed.retain(|failure| !dismiss.failures.contains(failure));
        dismissed.extend_from_slice(&dismiss.failures);
        dismissed.drain(..dismissed.len().saturating_sub(MAX_DISMISSED_FAILURES));

        self.put_driver(driver);
        Ok(Outcome::Done)
    }

    pub(super) fn replace_driver(&mut self, replace: &ReplaceDriver) -> Result<Outcome, RejectReason> {
        let mut driver = self.live_driver(&replace.name)?;
        if driver.kill.is_some() {
            return Err(RejectReason::DriverEnded);
        }

        if let Some(spec) = &replace.spec {
            if spec.name() != replace.name {
                return Err(RejectReason::Malformed);
            }
            // An update that was authorized before a handover must not undo it.
            let has_new_owner =
                driver.principal().is_some_and(|owner| spec.principal.as_deref() != Some(owner));
            if has_new_owner && self.tables.feature_level >= SHARING_LEVEL {
                return Err(RejectReason::Conflict);
            }
            self.check_role_bound(spec)?;
            driver.spec = Some(spec.clone());
        }

        if !matches!(driver.state(), DriverState::DriverStaging | DriverState::DriverRunning) {
            // A launch in flight was built from the previous spec. Advancing the generation invalidates it.
            driver.generation = self.tables.next_generation(&driver);
        }
        if matches!(driver.state(), DriverState::DriverQueued | DriverState::DriverBackoff) {
            driver.set_state(DriverState::DriverQueued);
            driver.next_launch_ms = 0;
        } else {
            driver.replace = Some(DriverKill { grace_ms: replace.grace_ms });
        }

        // Earlier failures do not count against the replacement.
        driver.failed_at_ms.clear();
        driver.backoff_ms = 0;
        self.put_driver(driver);
        Ok(Outcome::Done)
    }

    pub(super) fn launch_driver(&mut self, launch: &LaunchDriver) -> Result<Outcome, RejectReason> {
        let mut driver = self.live_driver(&launch.name)?;
        if driver.kill.is_some() {
            return Err(RejectReason::DriverEnded);
        }
        if launch.generation != self.tables.next_generation(&driver) {
            return Err(RejectReason::WrongGeneration);
        }
        if driver.holds_exclusive_lease(self.tables.cluster_ms) {
            return Err(RejectReason::LeaseHeld);
        }
        if self.tables.completed_framework(&FrameworkId::from(launch.framework_id.as_str())).is_some() {
            // A removed framework ID can never subscribe again; the supervisor must choose a new one.
            return Err(RejectReason::CompletedFramework);
        }

        // The task is added before the driver changes, because this is the last step that can fail.
        let item = launch.item.as_ref().ok_or(RejectReason::Malformed)?;
        let task_id =
            item.task.as_ref().and_then(|task| task.task_id.clone()).ok_or(RejectReason::Malformed)?;
        let agent = AgentId::from(launch.agent_id.as_str());
        let launch_seq = self.launch_one(&FrameworkId::from(DRIVERS_FRAMEWORK), &agent, item)?;

        // A previous run whose end was never observed is recorded as unreachable.
        if let Some(abandoned) = driver.attempts.last_mut().filter(|attempt| attempt.state.is_none()) {
            abandoned.state = Some(v1::TaskState::TaskUnreachable as i32);
            abandoned.message = Some(driver.message.clone()).filter(|text| !text.is_empty());
            abandoned.ended_at_ms = Some(self.tables.wall_ms);
        }

        // After the clock has gone back, this run would seem to precede its submission.
        if self.tables.wall_ms < driver.submitted_wall_ms && self.tables.feature_level >= DURABILITY_LEVEL {
            let first = driver.own_attempts().next().map_or(launch.generation, Attempt::generation);
            driver.first_generation = Some(first);
        }

        driver.set_state(DriverState::DriverStaging);
        driver.generation = launch.generation;
        driver.token_sha256 = launch.token_sha256.clone();
        driver.register_token.clone_from(&launch.register_token);
        driver.exclusive_lease_ms = launch.exclusive_lease_ms;
        driver.exclusive_until_ms = 0;
        driver.task_id = task_id.value().to_owned();
        driver.agent_id.clone_from(&launch.agent_id);
        driver.replace = None;
        driver.next_launch_ms = 0;
        driver.launched_ms = self.tables.cluster_ms;
        driver.message.clear();
        driver.launch_denied = None;
        if !launch.framework_id.is_empty() {
            driver.framework_id.clone_from(&launch.framework_id);
        }

        driver.attempts.push(Attempt {
            generation: Some(launch.generation),
            task_id: Some(task_id),
            agent_id: Some(agent.to_proto()),
            started_at_ms: Some(self.tables.wall_ms),
            ..Default::default()
        });
        if driver.attempts.len() > MAX_ATTEMPTS {
            driver.attempts.remove(0);
        }

        self.put_driver(driver);
        Ok(Outcome::Launched(vec![Ok(launch_seq)]))
    }

    pub(super) fn renew_lease(&mut self, renew: &RenewLease) -> Result<Outcome, RejectReason> {
        let mut driver = self.live_driver(&renew.name)?;
        let supervise = driver.spec.as_ref().and_then(|spec| spec.supervise).unwrap_or_default();
        // A run that could renew while its successor waits would block that successor forever.
        let is_wanted = match driver.state() {
            DriverState::DriverStaging | DriverState::DriverRunning => true,
            DriverState::DriverUnreachable => supervise.policy() == Policy::Never && driver.replace.is_none(),
            _ => false,
        };
        if !is_wanted || !driver.is_current(renew.generation, &renew.token_sha256) {
            return Err(RejectReason::WrongGeneration);
        }

        driver.exclusive_until_ms =
            self.tables.cluster_ms.saturating_add(driver.exclusive_lease_ms).saturating_add(LEASE_MARGIN_MS);
        self.put_driver(driver);
        Ok(Outcome::Done)
    }

    pub(super) fn observe_driver(&mut self, observe: &ObserveDriver) -> Result<Outcome, RejectReason> {
        let mut driver = self.live_driver(&observe.name)?;
        if observe.generation != driver.generation {
            return Err(RejectReason::WrongGeneration);
        }

        let mut state = DriverState::try_from(observe.state).map_err(|_| RejectReason::Malformed)?;
        // The supervisor made this decision before it saw the replacement request, which asks for another run
        // regardless of how this one ends.
        let superseded = driver.replace.is_some()
            && driver.kill.is_none()
            && matches!(
                state,
                DriverState::DriverFinished | DriverState::DriverFailed | DriverState::DriverBackoff
            );
        if superseded {
            state = DriverState::DriverQueued;
        }

        driver.set_state(state);
        driver.message.clone_from(&observe.message);
        driver.launch_denied = observe.launch_denied;
        driver.backoff_ms = if superseded { 0 } else { observe.backoff_ms };
        driver.next_launch_ms = if state == DriverState::DriverBackoff { observe.next_launch_ms } else { 0 };

        // A replacement can raise the generation before its launch. The attempt that ends is then identified by its
        // task ID.
        let task_id = driver.task_id.as_str();
        let is_last = |attempt: &Attempt| {
            let task = attempt.task_id.as_ref().map(v1::TaskId::value);
            attempt.generation == Some(observe.generation) || (!task_id.is_empty() && task == Some(task_id))
        };
        if let Some(ended) = observe.ended
            && let Some(attempt) = driver.attempts.last_mut().filter(|attempt| is_last(attempt))
        {
            attempt.state = Some(ended);
            attempt.outcome = observe.outcome;
            attempt.message = Some(observe.message.clone()).filter(|text| !text.is_empty());
            attempt.ended_at_ms = Some(self.tables.wall_ms);
        }

        if proves_exit(observe) {
            driver.exclusive_until_ms = 0;
        }

        // The restart budget needs only one more failure time than it allows restarts.
        if observe.counted && !superseded {
            driver.failed_at_ms.push(self.tables.cluster_ms);
            let allowed = driver.spec.as_ref().and_then(|spec| spec.supervise.as_ref()?.max_restarts);
            let kept = (allowed.unwrap_or(10) as usize).saturating_add(1).min(MAX_FAILURES);
            let excess = driver.failed_at_ms.len().saturating_sub(kept);
            driver.failed_at_ms.drain(..excess);
        }

        self.put_driver(driver);
        Ok(Outcome::Done)
    }

    /// Rejects a spec that would take its role above its bound on drivers. One that already counts there is accepted.
    fn check_role_bound(&self, spec: &DriverSpec) -> Result<(), RejectReason> {
        let role = top_level_role_of(spec);
        let Some(bound) = self.tables.role_driver_bound(role) else { return Ok(()) };

        let old = self.tables.driver(spec.name());
        let is_counted =
            old.is_some_and(|old| old.top_level_role() == role && self.tables.is_driver_pinned(old));
        if !is_counted && self.tables.count_role_drivers(role) >= bound {
            return Err(RejectReason::RoleBound);
        }
        Ok(())
    }

    pub(super) fn live_driver(&self, name: &str) -> Result<DriverRecord, RejectReason> {
        let driver = self.tables.drivers.get(name).ok_or(RejectReason::UnknownDriver)?;
        if driver.has_ended() { Err(RejectReason::DriverEnded) } else { Ok(DriverRecord::clone(driver)) }
    }

    pub(super) fn put_driver(&mut self, driver: DriverRecord) {
        let name = driver.name().to_owned();
        self.tables.drivers.insert(Arc::from(name.as_str()), Arc::new(driver));
        self.changes.push(Change::Driver(name));
    }

    fn rate_eviction(&self, driver: &DriverRecord) -> EvictionLoss {
        if self.tables.scope_registers(driver.name(), "").next().is_none() {
            EvictionLoss::History
        } else if driver.state() == DriverState::DriverFinished {
            EvictionLoss::FinishedState
        } else {
            EvictionLoss::UnfinishedState
        }
    }

    /// Returns the top-level roles that have more drivers than their bound, counting all terminated ones.
    fn find_crowding_roles(&self) -> BTreeSet<&str> {
        let mut counts = BTreeMap::<&str, u64>::new();
        for driver in self.tables.drivers.values() {
            *counts.entry(driver.top_level_role()).or_default() += 1;
        }

        counts.retain(|role, count| self.tables.role_driver_bound(role).is_some_and(|bound| *count > bound));
        counts.into_keys().collect()
    }

    /// Evicts a terminated driver with its registers: of those that lose the least, the one submitted first. Registers
    /// are first taken from the roles above their bound, so that one role's churn does not delete another's state.
    fn evict_terminated_driver(&mut self) -> Result<(), RejectReason> {
        let ended = self.tables.drivers.values().filter(|driver| !self.tables.is_driver_pinned(driver));
        let ended = ended.filter(|driver| !driver.holds_exclusive_lease(self.tables.cluster_ms));
        let evicted = if self.tables.feature_level >= EVICTION_ORDER_LEVEL {
            let crowding = self.find_crowding_roles();
            ended.min_by_key(|driver| {
                let loss = self.rate_eviction(driver);
                let is_protected =
                    loss != EvictionLoss::History && !crowding.contains(driver.top_level_role());
                (is_protected, loss, driver.submitted_wall_ms)
            })
        } else {
            ended.min_by_key(|driver| driver.submitted_wall_ms)
        };

        let name = evicted.ok_or(RejectReason::TooMany)?.name().to_owned();
        self.delete_driver(&name);
        Ok(())
    }

    pub(super) fn delete_driver(&mut self, name: &str) {
        for key in self.tables.registers_of(name) {
            self.changes.push(Change::Register { scope: key.scope.to_string(), key: key.key.to_string() });
            self.tables.registers.remove(&key);
        }
        self.tables.drivers.remove(name);
        self.changes.push(Change::Driver(name.to_owned()));
    }

    /// Creates, if it is missing, the internal framework that owns the tasks of all drivers.
    fn ensure_drivers_framework(&mut self) {
        let id = FrameworkId::from(DRIVERS_FRAMEWORK);
        if self.tables.frameworks.contains_key(&id) {
            return;
        }

        self.put_framework(
            id.clone(),
            FrameworkRecord {
                info: Some(v1::FrameworkInfo {
                    id: Some(id.to_proto()),
                    name: Some(DRIVERS_FRAMEWORK.to_owned()),
                    user: Some(String::new()),
                    checkpoint: Some(true),
                    capabilities: vec![v1::framework_info::Capability {
                        r#type: Some(v1::framework_info::capability::Type::PartitionAware as i32),
                    }],
                    ..Default::default()
                }),
                internal: true,
                registered_wall_ms: self.tables.wall_ms,
                ..Default::default()
            },
        );
    }
}

/// Returns whether the processes of a run are known to be gone. A lost or gone task may still be running.
fn proves_exit(observe: &ObserveDriver) -> bool {
    use v1::TaskState::{TaskFailed, TaskFinished, TaskGoneByOperator, TaskKilled};

    let has_state = |state: v1::TaskState| observe.ended == Some(state as i32);
    let has_exit_status =
        observe.outcome.is_some_and(|outcome| outcome.exit_code.is_some() || outcome.signal.is_some());

    // A driver that a drain has killed is recorded as gone, but its agent has reported how it exited.
    [TaskFinished, TaskFailed, TaskKilled].into_iter().any(has_state)
        || (has_state(TaskGoneByOperator) && has_exit_status)
}
