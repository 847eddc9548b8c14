//! Invariants of a decision to evict: who is evicted, for what cause, and whether it was needed.

use std::collections::BTreeSet;
use std::sync::Arc;

use tepui_proto::tepui::sharing::{Preemption, preemption::Cause};
use tepui_scheduler_core::Operation;
use tepui_scheduler_core::ids::{AgentId, DRIVERS_FRAMEWORK, FrameworkId};
use tepui_scheduler_core::master::{DemandKey, QueueEntry};
use tepui_scheduler_core::registry::TaskRow;

use super::usage::{CountedTask, CpuUsage, Holding, is_live};
use super::{Turn, find_preemption};
use crate::cluster::agents::milli_cpus;
use crate::workloads::sharing::catalog::{CARELESS_ROLE, TENANTS, find_class};

/// A leader evicts nothing for this long for a demand that has left its offers unused.
const MIN_BACKOFF_MS: u64 = 10_000;

/// The demand for which tasks are evicted.
#[derive(Debug)]
struct Beneficiary {
    key: DemandKey,
    role: String,
    cpus: u64,
    /// The fewest and the most tasks that room may be made for.
    min_tasks: u64,
    max_tasks: u64,
    priority: u32,
    /// It is a service that has lost a task, or a driver that has run before.
    may_replace: bool,
}

/// The tasks that one turn evicts for one demand.
struct Eviction<'a> {
    turn: &'a Turn<'a>,
    /// The turn's proposals, in the order of its decisions.
    operations: &'a [&'a Operation],
    preemption: Preemption,
    demand: Beneficiary,
    victims: Vec<CountedTask>,
    sure: &'a [CountedTask],
    possible: &'a [CountedTask],
}

impl Turn<'_> {
    /// Checks the turn's evictions, and returns the names of their causes.
    pub(super) fn check_evictions(&self, operations: &[&Operation]) -> Result<Vec<&'static str>, String> {
        let projected = &self.leader.projected;
        if projected.tasks.ptr_eq(&self.before.tasks) {
            return Ok(Vec::new());
        }

        let mut groups: Vec<(Preemption, Vec<CountedTask>)> = Vec::new();
        for (key, row) in projected.tasks.iter().filter(|(_, row)| row.kill_requested) {
            let is_new = self.before.tasks.get(key).is_some_and(|row| !row.kill_requested);
            if is_new && let Some(preemption) = find_preemption(projected, key) {
                match groups.iter_mut().find(|(other, _)| *other == preemption) {
                    Some((_, victims)) => victims.push(CountedTask::new(row)),
                    None => groups.push((preemption, vec![CountedTask::new(row)])),
                }
            }
        }
        if groups.is_empty() {
            return Ok(Vec::new());
        }

        let sure = self.list_sure_tasks();
        let possible = self.list_possible_tasks();
        let mut events = Vec::new();
        for (preemption, victims) in groups {
            let demand = self.find_beneficiary(&preemption);
            let demand =
                demand.ok_or_else(|| format!("an eviction names no waiting demand: {preemption:?}"))?;
            let eviction = Eviction {
                turn: self,
                operations,
                preemption,
                demand,
                victims,
                sure: &sure,
                possible: &possible,
            };
            eviction.check().map_err(|error| eviction.describe(&error))?;

            events.push(match eviction.preemption.cause() {
                Cause::Guarantee => "eviction for a guarantee",
                Cause::Replacement => "eviction for a replacement",
                Cause::Priority | Cause::Unknown => "eviction for a priority",
            });
            if eviction.victims.iter().any(|victim| victim.traits.gang.is_some()) {
                events.push("gang evicted");
            }
        }
        Ok(events)
    }

    fn find_beneficiary(&self, preemption: &Preemption) -> Option<Beneficiary> {
        let key = DemandKey { framework: preemption.framework_id().into(), name: preemption.demand().into() };
        if key.framework == DRIVERS_FRAMEWORK {
            let driver = self.applied.driver(&key.name)?;
            let spec = driver.spec.as_ref()?;
            return Some(Beneficiary {
                key,
                role: spec.role().to_owned(),
                cpus: milli_cpus(&spec.resources),
                min_tasks: 1,
                max_tasks: 1,
                priority: 0,
                may_replace: driver.generation > 0,
            });
        }

        let role = self.applied.frameworks.get(&key.framework)?.roles().pop()?;
        let classes = TENANTS.iter().find(|tenant| tenant.role == role)?.classes;
        // The leader itself names the demands of a disconnected framework's lost services.
        let class = find_class(&key.name).or(classes.iter().find(|class| class.service))?;
        let stated = self.leader.stated.get(&key.framework).and_then(|counts| counts.get(class.name));
        let max_tasks = if class.service { class.count } else { *stated? };

        Some(Beneficiary {
            role,
            cpus: class.cpus,
            min_tasks: class.unit_size(),
            max_tasks: max_tasks.into(),
            priority: class.priority,
            may_replace: class.service && self.may_have_lost_task(&key.framework),
            key,
        })
    }

    /// Returns whether a task of the framework ended, became unreachable or runs on a silent host, and was not evicted.
    /// A tenant kills a service only if it returns after it was given up.
    pub(super) fn may_have_lost_task(&self, framework: &FrameworkId) -> bool {
        let current = self.applied.tasks.values().filter(|row| row.key.framework == *framework);
        let ended = self.applied.history.get(framework).into_iter().flatten();
        let is_lost = |row: &Arc<TaskRow>| match row.decode().kill {
            Some(marker) => marker.preemption.is_none(),
            None => !is_live(row) || !self.is_responsive(&row.agent),
        };
        current.chain(ended).any(is_lost)
    }
}

impl Eviction<'_> {
    fn check(&self) -> Result<(), String> {
        for victim in &self.victims {
            self.check_victim(victim)?;
        }
        self.check_backoff()?;

        let [projected, applied] = self.turn.list_bases();
        for rule in [Self::check_cause, Self::check_guarantees, Self::check_need] {
            rule(self, &projected).or_else(|error| rule(self, &applied).map_err(|_| error))?;
        }
        Ok(())
    }

    fn check_victim(&self, victim: &CountedTask) -> Result<(), String> {
        let task = &victim.key.task;
        if victim.key.framework == DRIVERS_FRAMEWORK || victim.has_volume {
            return Err(format!("{task} is evicted, but is a driver or has a volume"));
        }

        let registries = [self.turn.applied, &self.turn.leader.projected];
        if !victim.traits.preemptible
            && !registries.iter().any(|it| it.is_role_preemptible(&victim.holding.role))
        {
            return Err(format!("{task} is evicted, but is not preemptible"));
        }

        let is_left_behind = |other: &&CountedTask| {
            let is_member =
                other.key.framework == victim.key.framework && other.traits.gang == victim.traits.gang;
            let is_applied = self.turn.applied.tasks.contains_key(&other.key);
            victim.traits.gang.is_some() && is_member && is_applied && !other.is_dying
        };
        match self.sure.iter().find(is_left_behind) {
            Some(other) => Err(format!("{task} is evicted without {} of its gang", other.key.task)),
            None => Ok(()),
        }
    }

    fn check_backoff(&self) -> Result<(), String> {
        let Some(declined_ms) = self.turn.leader.declined_at_ms.get(&self.demand.key) else { return Ok(()) };
        let elapsed_ms = self.turn.now.cluster_ms - declined_ms;
        // The other tenants decline only what they have ceased to wait for.
        if self.demand.role == CARELESS_ROLE && elapsed_ms < MIN_BACKOFF_MS {
            return Err(format!("evictions loop: the demand declined its offers only {elapsed_ms} ms ago"));
        }
        Ok(())
    }

    fn check_cause(&self, base: &CpuUsage) -> Result<(), String> {
        let demand = &self.demand;
        let is_justified = match self.preemption.cause() {
            Cause::Guarantee => {
                // A driver that the same turn places comes after the decision.
                let was_known = |task: &CountedTask| self.turn.before.tasks.contains_key(&task.key);
                let usage =
                    base.with_tasks(self.sure.iter().filter(|task| !task.is_dying && was_known(task)));
                // Reserved CPUs count against the guarantee already.
                let reserved: u64 =
                    usage.agents.values().filter_map(|agent| agent.reserved.get(&demand.role)).sum();
                let needed = (demand.cpus * demand.min_tasks).saturating_sub(reserved);
                usage.consumed(&demand.role) + needed <= usage.guarantee(&demand.role)
            }
            Cause::Replacement => demand.may_replace,
            Cause::Priority => self.victims.iter().all(|victim| {
                victim.key.framework == demand.key.framework && victim.traits.priority < demand.priority
            }),
            Cause::Unknown => false,
        };

        if is_justified && self.preemption.role() == demand.role {
            Ok(())
        } else {
            Err("the eviction's cause does not hold".to_owned())
        }
    }

    fn check_guarantees(&self, base: &CpuUsage) -> Result<(), String> {
        let mut usage = base.with_tasks(self.possible.iter().filter(|task| !task.is_dying));
        usage.hold(self.list_directed_offers());

        // What a role frees for a priority of its own stays with it, and so does the room that dying tasks leave to it.
        let claims = self.turn.list_claims();
        let count_claimed = |role: &str| {
            let is_assured =
                |entry: &QueueEntry| entry.priority > 0 || self.turn.leader.heirs.contains(&entry.key);
            let own = claims.iter().filter(|(entry, _)| *entry.role == *role && is_assured(entry));
            let count_cpus = |(entry, agents): &(&QueueEntry, &[AgentId])| {
                // A gang claims room for all its members, which may share an agent.
                let tasks = if entry.gang { entry.count.into() } else { agents.len() as u64 };
                entry.resources.scalar("cpus").0.unsigned_abs() * tasks
            };
            own.map(count_cpus).max().unwrap_or(0)
        };
        let is_short = |role: &str| {
            let kept = count_claimed(role).max(self.count_later_priority_victims(role));
            usage.consumed(role) + kept < usage.guarantee(role)
        };

        // A guarantee does not shelter a task or gang that is larger than it.
        let is_sheltered = |victim: &&CountedTask| {
            let is_member = |other: &&CountedTask| {
                other.key == victim.key
                    || (victim.traits.gang.is_some() && other.traits.gang == victim.traits.gang)
            };
            let cpus: u64 =
                self.victims.iter().filter(is_member).map(|member| member.holding.unreserved).sum();
            cpus <= usage.guarantee(&victim.holding.role)
        };
        let mut roles = self.victims.iter().filter(is_sheltered).map(|victim| &victim.holding.role);
        match roles.find(|role| **role != self.demand.role && is_short(role)) {
            Some(role) => Err(format!("the eviction takes role {role} below its guarantee")),
            None => Ok(()),
        }
    }

    /// Returns the CPUs that a role gives up for its own priorities later in this turn. With a gang among them, they
    /// can exceed what the role claims.
    fn count_later_priority_victims(&self, role: &str) -> u64 {
        let marks = self.operations.iter().rev().filter_map(|operation| match operation {
            Operation::MarkKill(mark) => Some(mark),
            _ => None,
        });
        let later: Vec<_> = marks
            .take_while(|mark| mark.preemption.as_ref() != Some(&self.preemption))
            .filter(|mark| mark.preemption.as_ref().map(Preemption::cause) == Some(Cause::Priority))
            .collect();

        let is_victim = |task: &&CountedTask| {
            let is_new = self.turn.before.tasks.get(&task.key).is_some_and(|row| !row.kill_requested);
            is_new
                && later.iter().any(|mark| {
                    mark.framework_id == task.key.framework.as_str() && mark.task_id == task.key.task.as_str()
                })
        };
        let own = self.possible.iter().filter(|task| task.holding.role == role);
        own.filter(is_victim).map(|task| task.holding.unreserved).sum()
    }

    /// Checks that the demand then fits, and that it would fit less well if any victim were spared.
    fn check_need(&self, base: &CpuUsage) -> Result<(), String> {
        let Beneficiary { role, cpus, min_tasks, max_tasks, .. } = &self.demand;
        let best = base.with_tasks(self.sure.iter().filter(|task| !task.is_dying));
        if best.count_slots(best.agents.keys(), role, *cpus) < *min_tasks {
            return Err("the demand does not fit even after the eviction".to_owned());
        }

        // Agents elsewhere may be unsuitable for reasons that only the leader knows.
        let leaving: Vec<&CountedTask> =
            self.possible.iter().filter(|task| self.is_leaving_for_demand(task)).collect();
        let hosts = leaving.iter().map(|task| &task.holding.agent);
        let agents: BTreeSet<&AgentId> = hosts.filter(|agent| self.turn.is_responsive(agent)).collect();
        let taken = self.list_agents_of_rivals();
        let is_in_doubt = self.victims.iter().any(|victim| !agents.contains(&victim.holding.agent));
        if is_in_doubt || !agents.is_disjoint(&taken) {
            return Ok(());
        }

        let is_withheld = |agent: &AgentId| taken.contains(agent) || !self.turn.is_responsive(agent);
        // The end of such a task frees no room for the demand, but may leave more of its role's guarantee unmet.
        let is_worse_if_ended = |task: &CountedTask| {
            let may_have_ended = self.sure.iter().all(|sure| sure.key != task.key);
            may_have_ended && is_withheld(&task.holding.agent) && task.holding.role != *role
        };

        let gained = best.count_slots(agents.iter().copied(), role, *cpus).min(*max_tasks);
        for victim in &self.victims {
            let is_spared = |task: &CountedTask| {
                let is_member = victim.traits.gang.is_some() && task.traits.gang == victim.traits.gang;
                task.key == victim.key || is_member
            };
            let staying =
                self.possible.iter().filter(|task| is_spared(task) || !self.is_leaving_for_demand(task));
            let mut worst = base.with_tasks(staying.filter(|task| !is_worse_if_ended(task)));
            worst.hold(self.list_room_kept_for_drivers().chain(self.list_directed_offers()));
            for agent in base.agents.keys().filter(|agent| is_withheld(agent)) {
                worst.withhold(agent);
            }

            let slots = worst.count_slots(agents.iter().copied(), role, *cpus);
            if gained > 0 && slots.min(worst.allowance(role) / cpus) >= gained {
                let task = &victim.key.task;
                return Err(match leaving.len() - self.victims.len().min(leaving.len()) {
                    0 => format!("{task} is evicted needlessly"),
                    earlier => {
                        format!("{task} is evicted needlessly, after {earlier} victims for the same demand")
                    }
                });
            }
        }
        Ok(())
    }

    fn is_leaving_for_demand(&self, task: &CountedTask) -> bool {
        find_preemption(&self.turn.leader.projected, &task.key).is_some_and(|preemption| {
            self.demand.key.framework == preemption.framework_id()
                && *self.demand.key.name == *preemption.demand()
        })
    }

    fn list_agents_of_rivals(&self) -> BTreeSet<&AgentId> {
        let rivals = self.turn.list_claims().into_iter().filter(|(entry, _)| entry.key != self.demand.key);
        rivals.flat_map(|(_, agents)| agents).collect()
    }

    fn list_directed_offers(&self) -> impl Iterator<Item = Holding> {
        let directed = self.turn.leader.view.offers.values().filter(|offer| offer.tepui_demand.is_some());
        directed.map(|offer| Holding::of_offer(offer))
    }

    /// Returns the resources that the masters keep for drivers between their runs.
    fn list_room_kept_for_drivers(&self) -> impl Iterator<Item = Holding> {
        let registry = self.turn.applied;
        let is_running = |key| registry.tasks.get(&key).is_some_and(|row| is_live(row));
        let idle = registry
            .drivers
            .values()
            .filter(move |it| !it.has_ended() && !it.task_key().is_some_and(is_running));
        idle.filter_map(|driver| {
            let spec = driver.spec.as_ref()?;
            let agent = driver.agent_id.as_str().into();
            Some(Holding {
                agent,
                role: spec.role().to_owned(),
                unreserved: milli_cpus(&spec.resources),
                reserved: 0,
            })
        })
    }

    fn describe(&self, error: &str) -> String {
        let mut text = format!("{error}\n{:?} of {:?}", self.preemption.cause(), self.demand);
        for task in self.possible.iter().filter(|task| task.is_dying) {
            let is_new = self.victims.iter().any(|victim| victim.key == task.key);
            let state = if is_new { "evicted now" } else { "dying" };
            text += &format!("\n  {state}: {} on {}", task.key.task, task.holding.agent);
        }

        let usage = CpuUsage::new(&self.turn.leader.projected).with_tasks(self.possible);
        format!("{text}\n{}", usage.describe())
    }
}
