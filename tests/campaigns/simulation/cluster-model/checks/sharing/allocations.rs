//! Invariants of allocation: quotas bind offers, drivers and reservations, and no offer delays a claim.

use std::cell::Cell;

use tepui_proto::sharing::Workload;
use tepui_proto::v1;
use tepui_scheduler_core::ids::{AgentId, DRIVERS_FRAMEWORK};
use tepui_scheduler_core::master::{DemandState, QueueEntry};
use tepui_scheduler_core::{LocalView, Operation};

use super::Turn;
use super::usage::{CpuUsage, Holding};
use crate::workloads::sharing::catalog::{BATCH_ROLE, TaskClass, find_class};

/// Tolerance for a latest start, which is rounded and published a little after it is computed.
const START_TOLERANCE_MS: u64 = 100;

impl Turn<'_> {
    /// Checks what the turn has allocated, and returns the names of the notable events among that.
    pub(super) fn check_allocations(&self, operations: &[&Operation]) -> Result<Vec<&'static str>, String> {
        let offers =
            self.leader.view.offers.iter().filter(|(id, _)| !self.view_before.offers.contains_key(*id));
        let offers: Vec<&v1::Offer> = offers.map(|(_, offer)| &**offer).collect();
        let takes_resources =
            |operation: &&Operation| matches!(operation, Operation::LaunchDriver(_) | Operation::Operate(_));
        if offers.is_empty() && !operations.iter().any(takes_resources) {
            return Ok(Vec::new());
        }

        let tasks = self.list_sure_tasks();
        let count_usage = |base: CpuUsage, counts_dying: bool| {
            let mut usage = base.with_tasks(tasks.iter().filter(|task| counts_dying || !task.is_dying));
            usage.hold(self.leader.view.offers.values().map(|offer| Holding::of_offer(offer)));
            usage
        };
        let [projected, applied] = &self.list_bases().map(|base| count_usage(base, true));

        let dying = tasks.iter().filter(|task| task.is_dying);
        let exchangeable: Cell<u64> = Cell::new(dying.map(|task| task.holding.unreserved).sum());

        // A limit binds at once. Guarantees are judged as they will be once the dying tasks have ended, if that is
        // more favorable: a role's victims no longer count against it.
        let check_taking = |holding: &Holding, demand: Option<&str>, what: &str| -> Result<(), String> {
            let role = holding.role.as_str();
            check_limit(projected, role, what)
                .or_else(|error| check_limit(applied, role, what).map_err(|_| error))?;
            let Err(error) = check_guarantees(projected, role, what) else { return Ok(()) };

            let later = self.list_bases().map(|base| count_usage(base, false));
            let is_allowed =
                later.iter().chain([applied]).any(|usage| check_guarantees(usage, role, what).is_ok());

            if is_allowed || self.is_heir(demand) {
                return Ok(());
            }

            // An urgent demand may take free CPUs in exchange for those of dying tasks, which the guarantees then get.
            if self.may_be_urgent(demand) && exchangeable.get() >= holding.unreserved {
                exchangeable.set(exchangeable.get() - holding.unreserved);
                return Ok(());
            }
            Err(error)
        };
        let mut events = Vec::new();

        for offer in offers {
            let holding = Holding::of_offer(offer);
            if holding.unreserved > 0 {
                let what = format!("an offer for {:?}", offer.tepui_demand);
                check_taking(&holding, offer.tepui_demand.as_deref(), &what)?;
                events.extend(self.check_claims(offer, &holding, projected)?);
            }
        }

        let drivers = tasks.iter().filter(|task| task.key.framework == DRIVERS_FRAMEWORK);
        for driver in drivers.filter(|task| !self.before.tasks.contains_key(&task.key)) {
            // A driver that starts again on its agent gets the resources that were kept for it.
            let Holding { agent, unreserved, reserved, .. } = &driver.holding;
            let mut records = self.leader.projected.drivers.values();
            let record = records.find(|record| record.task_key().as_ref() == Some(&driver.key));
            let earlier = record.and_then(|record| self.before.driver(record.name()));
            let is_restart = earlier.is_some_and(|earlier| earlier.agent_id == agent.as_str());
            if *unreserved > 0 && !is_restart {
                let what = format!("driver {}", driver.key.task);
                check_taking(&driver.holding, record.map(|record| record.name()), &what)?;
            }
            if *reserved > 0 {
                events.push("driver on a reservation");
            }
        }

        if operations.iter().any(|operation| matches!(operation, Operation::Operate(_))) {
            events.extend(self.check_reservations(projected, applied)?);
        }
        Ok(events)
    }

    /// Room that passes from killed tasks to a demand was never free, so it takes nothing from an unmet guarantee.
    fn is_heir(&self, demand: Option<&str>) -> bool {
        self.leader.heirs.iter().any(|key| Some(&*key.name) == demand)
    }

    /// Returns whether the demand may replace a lost service or driver, or claims within a guarantee.
    fn may_be_urgent(&self, demand: Option<&str>) -> bool {
        let Some(name) = demand else { return false };
        let is_service = find_class(name).is_some_and(|class| class.service);
        let is_urgent = |entry: &QueueEntry| {
            entry.within_guarantee || (is_service && self.may_have_lost_task(&entry.key.framework))
        };

        let mut entries = self.view_before.queue.entries.iter().chain(&self.leader.view.queue.entries);
        self.before.driver(name).is_some_and(|driver| driver.generation > 0)
            || entries.any(|entry| *entry.key.name == *name && is_urgent(entry))
    }

    fn check_reservations(
        &self,
        after: &CpuUsage,
        applied: &CpuUsage,
    ) -> Result<Option<&'static str>, String> {
        let before = CpuUsage::new(self.before);
        let mut roles = after.agents.values().flat_map(|agent| agent.reserved.keys());
        let Some(role) =
            roles.find(|role| CpuUsage::new(&self.leader.projected).consumed(role) > before.consumed(role))
        else {
            return Ok(None);
        };

        // Offers can be rescinded in favor of a guarantee, so only tasks and reservations count.
        let mut lasting = CpuUsage::new(&self.leader.projected).with_tasks(&self.list_sure_tasks());
        let Err(error) = check_quotas(&lasting, role, "a reservation") else {
            return Ok(Some("CPUs reserved"));
        };

        lasting.guarantees.clone_from(&applied.guarantees);
        lasting.limits.clone_from(&applied.limits);
        check_quotas(&lasting, role, "").map_err(|_| error)?;
        Ok(Some("CPUs reserved"))
    }

    /// Checks that an offer to the endless batch work takes nothing that a claim needs at its latest start.
    fn check_claims(
        &self,
        offer: &v1::Offer,
        holding: &Holding,
        usage: &CpuUsage,
    ) -> Result<Option<&'static str>, String> {
        let class = offer.tepui_demand.as_deref().and_then(find_class);
        let framework = offer.framework_id.as_ref().map_or("", v1::FrameworkId::value);
        if holding.role != BATCH_ROLE || !self.leader.requesters.contains(framework) {
            return Ok(None);
        }

        let tasks = self.list_sure_tasks();
        let staying = tasks.iter().filter(|task| !task.is_dying);
        let lasting = CpuUsage::new(&self.leader.projected).with_tasks(staying);
        let guarantee = usage.guarantee(BATCH_ROLE).max(CpuUsage::new(self.applied).guarantee(BATCH_ROLE));
        if class.is_some_and(|class| class.priority > 0) || lasting.consumed(BATCH_ROLE) < guarantee {
            return Ok(None);
        }

        // Only the claims that are ahead of the offer's demand count.
        let entries = self.leader.view.queue.entries.iter();
        let ahead = entries.take_while(|entry| Some(&*entry.key.name) != offer.tepui_demand.as_deref());
        for entry in ahead.filter(|entry| *entry.role != *BATCH_ROLE) {
            // A claim that begins or moves in this turn may be younger than the offer.
            let Some(start_ms) = find_latest_start(&self.leader.view, entry, &holding.agent) else {
                continue;
            };
            let Some(earlier_ms) = find_latest_start(self.view_before, entry, &holding.agent) else {
                continue;
            };
            if holding.unreserved <= self.count_spare_cpus(entry, &holding.agent) {
                continue;
            }

            let start_ms = start_ms.max(earlier_ms).saturating_add_signed(-self.leader.wall_offset_ms);
            let left_ms = start_ms.saturating_sub(self.now.cluster_ms);
            let limit_ms = class.and_then(TaskClass::time_limit_ms);
            if limit_ms.is_some_and(|limit_ms| limit_ms <= left_ms + START_TOLERANCE_MS) {
                return Ok(Some("backfill"));
            }
            return Err(format!(
                "an offer of {} milli-CPUs for {:?}, with a time limit of {limit_ms:?} ms, delays the claim of '{}' \
                 on {}, which is due in {left_ms} ms\n{}",
                holding.unreserved,
                offer.tepui_demand,
                entry.key.name,
                holding.agent,
                usage.describe()
            ));
        }
        Ok(None)
    }

    /// Returns the most CPUs of an agent that a claim can do without.
    fn count_spare_cpus(&self, claim: &QueueEntry, agent: &AgentId) -> u64 {
        let tasks = self.list_sure_tasks();
        let staying = tasks.iter().filter(|task| task.traits.workload == Workload::Service && !task.is_dying);
        let room = CpuUsage::new(&self.leader.projected).with_tasks(staying).room(agent, &claim.role);
        room.saturating_sub(claim.resources.scalar("cpus").0.unsigned_abs())
    }
}

/// Returns the latest start, on the wall clock, of a demand's claim on this agent.
fn find_latest_start(view: &LocalView, demand: &QueueEntry, agent: &AgentId) -> Option<u64> {
    match &view.queue.entries.iter().find(|entry| entry.key == demand.key)?.state {
        DemandState::Claiming { agents, start_by_wall_ms } if agents.contains(agent) => *start_by_wall_ms,
        _ => None,
    }
}

fn check_limit(usage: &CpuUsage, role: &str, what: &str) -> Result<(), String> {
    if usage.consumed(role) > usage.limit(role) {
        return Err(format!("{what} takes role {role} over its limit\n{}", usage.describe()));
    }
    Ok(())
}

/// Checks the usage after a role has taken unreserved CPUs.
fn check_quotas(usage: &CpuUsage, role: &str, what: &str) -> Result<(), String> {
    check_limit(usage, role, what)?;
    check_guarantees(usage, role, what)
}

fn check_guarantees(usage: &CpuUsage, role: &str, what: &str) -> Result<(), String> {
    if usage.consumed(role) > usage.guarantee(role) && usage.free() < usage.owed_to_others(role) {
        return Err(format!(
            "{what} of role {role} takes what other roles are guaranteed\n{}",
            usage.describe()
        ));
    }
    Ok(())
}
