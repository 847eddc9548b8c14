//! Invariants of an eviction's course: it is committed first, grants the grace period, and is named in the status.

use tepui_proto::v1::task_status::Reason;
use tepui_proto::v1::{self, TaskState};
use tepui_scheduler_core::ids::TaskKey;
use tepui_scheduler_core::{Effect, Registry};

use super::{SharingChecker, Turn, build_key, find_preemption};
use crate::workloads::sharing::catalog::find_class;

const MAX_GRACE_MS: u64 = 30_000;

impl SharingChecker {
    /// Records the evictions in the registry after a committed entry.
    pub(crate) fn record_victims(&mut self, registry: &Registry) {
        for (key, _) in registry.tasks.iter().filter(|(_, row)| row.kill_requested) {
            if !self.victims.contains_key(key)
                && let Some(preemption) = find_preemption(registry, key)
            {
                self.victims.insert(key.clone(), preemption);
            }
        }
    }

    /// Checks the kills of tenants' tasks that the leader sends on its own accord.
    pub(super) fn check_kill_orders(&self, turn: &Turn<'_>, effects: &[Effect]) -> Result<(), String> {
        for effect in effects {
            let Effect::ToAgent { event, .. } = effect else { continue };
            let Some(kill) = &event.kill_task else { continue };
            let key = build_key(kill.framework_id.as_ref(), kill.task_id.as_ref());
            let Some(class) = find_class(key.task.as_str()) else { continue };
            if self.killed_by_owner.contains(&key) {
                continue;
            }

            if !self.victims.contains_key(&key) {
                let is_proposed = find_preemption(&turn.leader.projected, &key).is_some();
                let problem =
                    if is_proposed { "before its eviction is committed" } else { "without a cause" };
                return Err(format!("{} is killed {problem}", key.task));
            }

            let requested = kill.kill_policy.and_then(|policy| policy.grace_period);
            let grace_ms =
                requested.map_or(class.grace_ms, |period| period.nanoseconds().unsigned_abs() / 1_000_000);
            let grace_ms = grace_ms.min(kill.max_grace_ms.unwrap_or(u64::MAX));
            let expected_ms = class.grace_ms.min(MAX_GRACE_MS);
            if grace_ms != expected_ms {
                return Err(format!("{} gets a grace period of {grace_ms} ms, not {expected_ms}", key.task));
            }
        }
        Ok(())
    }

    /// Checks a status that a tenant receives. Returns whether it is the first to report an eviction.
    pub(crate) fn check_status(&mut self, framework: &str, status: &v1::TaskStatus) -> Result<bool, String> {
        let key = TaskKey::new(framework, status.task_id.clone().unwrap_or_default());
        let task = &key.task;
        let state = status.state();
        if state == TaskState::TaskError {
            return Err(format!("the launch of {task} is invalid: {}", status.message()));
        }

        let expected = self.victims.get(&key);
        if let Some(named) = status.tepui_preemption.as_deref()
            && (expected != Some(named) || state == TaskState::TaskFinished)
        {
            return Err(format!("{state:?} of {task} names {named:?}, but the log has {expected:?}"));
        }

        // The masters forget a task once its end is acknowledged, so a repeated update may lack the cause.
        let is_first_kill = state == TaskState::TaskKilled && self.ended.insert(key.clone());
        if !is_first_kill || self.killed_by_owner.contains(&key) {
            return Ok(false);
        }
        let has_reason = matches!(status.reason(), Reason::ContainerPreempted | Reason::Reconciliation);
        if status.tepui_preemption.is_none() || !has_reason {
            return Err(format!(
                "TASK_KILLED of {task} names no cause: {:?}, {}",
                status.reason(),
                status.message()
            ));
        }
        Ok(true)
    }
}
