//! Quota limit invariant, recomputed from the registry after each entry: no launch by a framework takes a role over its
//! limit.
//!
//! Excess that the allocator did not cause is exempt: lowered limits, re-registered agents and operator reservations.

use std::collections::BTreeMap;

use tepui_proto::v1;
use tepui_scheduler_core as core;
use tepui_scheduler_core::Operation;
use tepui_scheduler_core::registry::operate_step::Step;

use crate::workloads::stateful_frameworks::amount;

/// An offer made before such an exempt increase is used within this time or never.
const OFFER_LIFETIME_MS: u64 = 5_000;

#[derive(Debug, Default)]
pub(crate) struct QuotaChecker {
    roles: BTreeMap<String, RoleUsage>,
}

#[derive(Debug, Default)]
struct RoleUsage {
    /// In thousandths of a CPU.
    limit: u64,
    used: u64,
    /// The exempt excess, and when it last increased.
    exempt: u64,
    exempt_at_ms: u64,
}

impl QuotaChecker {
    /// Checks a log entry, given the registry after it was applied.
    ///
    /// # Errors
    /// When a role was allocated more than its limit.
    pub(crate) fn check_entry(
        &mut self,
        registry: &core::Registry,
        envelope: &core::Envelope,
    ) -> Result<(), String> {
        if registry.quotas.is_empty() && self.roles.is_empty() {
            return Ok(());
        }
        let limits: BTreeMap<String, u64> = registry
            .quotas
            .iter()
            .filter_map(|(role, quota)| Some((role.to_string(), *quota.limits.get("cpus")?)))
            .collect();
        self.roles.retain(|role, _| limits.contains_key(role));
        let is_allocation = match &envelope.operation {
            Some(Operation::Launch(_)) => true,
            // A framework's ACCEPT uses offered resources; an operator's reservation takes free ones.
            Some(Operation::Operate(operate)) => {
                !operate.framework_id.is_empty()
                    && operate.steps.iter().any(|step| step.step.as_ref().is_some_and(is_launch))
            }
            _other => false,
        };
        for (name, limit) in limits {
            let used = used_by(registry, &name);
            let role = self.roles.entry(name.clone()).or_default();
            if role.limit != limit {
                // Offers made under the previous limit may still be outstanding.
                *role = RoleUsage { limit, used, exempt: u64::MAX / 2, exempt_at_ms: registry.cluster_ms };
                continue;
            }
            if registry.cluster_ms > role.exempt_at_ms + OFFER_LIFETIME_MS {
                role.exempt = role.used.saturating_sub(limit);
            }
            let increase = used.saturating_sub(role.used);
            role.used = used;
            if increase == 0 {
                continue;
            }
            if !is_allocation {
                role.exempt = role.exempt.saturating_add(increase);
                role.exempt_at_ms = registry.cluster_ms;
            } else if used > limit.saturating_add(role.exempt) {
                return Err(format!("role {name} uses {used} milli-CPUs, but its limit is {limit}"));
            }
        }
        Ok(())
    }
}

fn is_launch(step: &Step) -> bool {
    matches!(step, Step::Launch(_))
}

/// Returns the CPUs reserved for a role plus the unreserved CPUs that its tasks use, in thousandths.
fn used_by(registry: &core::Registry, role: &str) -> u64 {
    let mut cpus = 0.0;
    for (id, agent) in &registry.agents {
        if agent.unreachable_ms.is_some() {
            continue;
        }
        let reserved = |resource: &&v1::Resource| {
            resource.name() == "cpus" && resource.reservations.last().is_some_and(|last| last.role() == role)
        };
        cpus += agent.total().iter().filter(reserved).map(amount).sum::<f64>();
        let Some(charges) = registry.charges.get(id) else { continue };
        for ((_, holder), held) in &charges.by_client {
            if **holder == *role {
                let held = held.to_proto();
                let free =
                    |resource: &&v1::Resource| resource.name() == "cpus" && resource.reservations.is_empty();
                cpus += held.iter().filter(free).map(amount).sum::<f64>();
            }
        }
    }
    (cpus * 1000.0).round() as u64
}
