//! Liveness of sharing, checked while the cluster is whole and full: demands are served, idle offers are rescinded, and
//! a framework without demands is not crowded out.

use tepui_proto::sharing::Workload;
use tepui_scheduler_core::LocalView;
use tepui_scheduler_core::ids::{AgentId, DRIVERS_FRAMEWORK};

use super::list_claimed_agents;
use super::usage::{CountedTask, CpuUsage, Holding, is_live};
use crate::cluster::agents::milli_cpus;
use crate::workloads::drivers::DRIVER_NAME;
use crate::workloads::sharing::catalog::{Arrivals, BATCH_ROLE, Conduct, HOARDER_ROLE, SILENT_ROLE};
use crate::workloads::sharing::tenants::Tenant;
use crate::world::World;

/// Allows for several claims of half a minute, each followed by a pause.
const SERVICE_TIMEOUT_MS: u64 = 900_000;
/// Several times the masters' delay, and far below the timeout of an offer.
const IDLE_OFFER_TIMEOUT_MS: u64 = 30_000;
/// A framework without any task is crowded out once this much time has passed and this many batch tasks have started.
const CROWDED_OUT_MS: u64 = 30_000;
const CROWDED_OUT_LAUNCHES: usize = 12;

impl World {
    /// Returns whether every demand that can fit has been served.
    ///
    /// # Errors
    /// When one has waited for too long.
    pub(crate) fn check_demands_served(&self, calm_since_ms: u64) -> Result<bool, String> {
        let Some(name) = self.find_unserved_demand() else { return Ok(true) };
        if self.now_ms() < calm_since_ms + SERVICE_TIMEOUT_MS {
            return Ok(false);
        }

        let queue =
            self.serving_node().map(|node| self.nodes[node].core.local_view().queue).unwrap_or_default();
        let states: Vec<_> = queue.entries.iter().map(|entry| (&entry.key.name, &entry.state)).collect();
        Err(format!(
            "demand '{name}' can fit, but is never served\n{states:?}\n{}",
            self.count_usage(|_| true).describe()
        ))
    }

    fn find_unserved_demand(&self) -> Option<String> {
        // Everything else ends by itself.
        let lasting = self.count_usage(|task| {
            let is_counter =
                task.key.framework == DRIVERS_FRAMEWORK && task.key.task.as_str().starts_with(DRIVER_NAME);
            is_counter || task.traits.workload == Workload::Service
        });
        let can_fit = |role: &str, cpus: u64, tasks: u64| {
            lasting.count_slots(lasting.agents.keys(), role, cpus) >= tasks
                && lasting.allowance(role) >= cpus * tasks
        };

        for tenant in self.tenants().filter(|tenant| tenant.spec.conduct == Conduct::Cooperative) {
            for (class, backlog) in tenant.classes().filter(|(class, _)| class.arrivals != Arrivals::Endless)
            {
                let waits = backlog.waiting > 0 && can_fit(tenant.spec.role, class.cpus, class.unit_size());
                if waits || !backlog.unconfirmed.is_empty() {
                    return Some(class.name.to_owned());
                }
            }
        }

        let drivers = self.registry().drivers.values();
        let specs = drivers.filter(|driver| !driver.has_ended()).filter_map(|driver| driver.spec.as_ref());
        let mut short = specs.filter(|spec| spec.name() != DRIVER_NAME);
        short
            .find(|spec| can_fit(spec.role(), milli_cpus(&spec.resources), 1))
            .map(|spec| spec.name().to_owned())
    }

    /// Checks that the hoarder keeps no offer into which the endless batch work fits.
    pub(crate) fn check_idle_offers(&mut self, calm_since_ms: u64) -> Result<(), String> {
        let Some(node) = self.serving_node() else { return Ok(()) };
        let now_ms = self.now_ms();
        let LocalView { offers, queue, .. } = self.nodes[node].core.local_view();
        let mut usage = self.count_usage(|_| true);
        let others = offers.values().map(|offer| Holding::of_offer(offer));
        usage.hold(others.filter(|holding| holding.role != HOARDER_ROLE));

        let rivals = queue.entries.iter().filter(|entry| *entry.role != *BATCH_ROLE);
        let claimed: Vec<&AgentId> = rivals.flat_map(list_claimed_agents).collect();
        for agent in &claimed {
            usage.withhold(agent);
        }

        let batch = self.tenants().find(|tenant| tenant.spec.role == BATCH_ROLE);
        let endless =
            batch.iter().flat_map(|tenant| tenant.spec.classes).filter(|it| it.arrivals == Arrivals::Endless);
        let Some(cpus) = endless.map(|class| class.cpus).max() else { return Ok(()) };

        let mut hoarded_since_ms = std::mem::take(&mut self.checks.sharing.hoarded_since_ms);
        for (id, offer) in &offers {
            let holding = Holding::of_offer(offer);
            let is_usable = !claimed.contains(&&holding.agent)
                && holding.unreserved.min(usage.allowance(BATCH_ROLE)) >= cpus;
            if holding.role != HOARDER_ROLE || !is_usable {
                continue;
            }

            let since_ms = hoarded_since_ms.remove(id).unwrap_or(now_ms).max(calm_since_ms);
            if now_ms > since_ms + IDLE_OFFER_TIMEOUT_MS {
                return Err(format!(
                    "an idle offer on {} keeps a demand waiting\n{}",
                    holding.agent,
                    usage.describe()
                ));
            }
            self.checks.sharing.hoarded_since_ms.insert(id.clone(), since_ms);
        }
        Ok(())
    }

    /// Checks that the silent framework does not go without a task while the batch work keeps starting new ones.
    pub(crate) fn check_silent_share(&mut self) -> Result<(), String> {
        let now_ms = self.now_ms();
        let find = |role| {
            self.frameworks.iter().find(|it| it.tenant.as_ref().is_some_and(|it| it.spec.role == role))
        };
        let (Some(silent), Some(batch)) = (find(SILENT_ROLE), find(BATCH_ROLE)) else { return Ok(()) };
        let launches = batch.tasks.len();

        // Up to its guarantee, the batch work goes first.
        let usage = self.count_usage(|_| true);
        let is_fair = silent.open_tasks() > 0 || usage.consumed(BATCH_ROLE) <= usage.guarantee(BATCH_ROLE);
        let served = &mut self.checks.sharing.silent_served;
        if is_fair {
            *served = None;
        }

        let (since_ms, launches_before) = *served.get_or_insert((now_ms, launches));
        if now_ms > since_ms + CROWDED_OUT_MS && launches > launches_before + CROWDED_OUT_LAUNCHES {
            return Err(format!(
                "the framework without demands has had no task for {} ms, in which {} batch tasks started\n{}",
                now_ms - since_ms,
                launches - launches_before,
                usage.describe()
            ));
        }
        Ok(())
    }

    fn tenants(&self) -> impl Iterator<Item = &Tenant> {
        self.frameworks.iter().filter_map(|framework| framework.tenant.as_ref())
    }

    /// Counts the committed state, with those of its live tasks that `select` accepts.
    fn count_usage(&self, select: impl Fn(&CountedTask) -> bool) -> CpuUsage {
        let registry = self.registry();
        let live = registry.tasks.values().filter(|row| is_live(row));
        let tasks: Vec<CountedTask> = live.map(|row| CountedTask::new(row)).filter(select).collect();
        CpuUsage::new(registry).with_tasks(&tasks)
    }
}
