//! Invariant checks of the simulation: safety properties that must always hold, and liveness properties that must hold
//! once faults have stopped. They see the whole cluster but never influence it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::rc::Rc;

use tepui_proto::tepui::agent_link;
use tepui_proto::v1;
use tepui_scheduler_core as core;
use tepui_scheduler_core::registry::{Change, InvariantChecker, StateHash, unallocated};

use super::failover_grace::FailoverGraceChecker;
use super::quotas::QuotaChecker;
use super::sharing::SharingChecker;
use crate::cluster::agents::milli_cpus;
use crate::cluster::log::LogEntry;
use crate::event_queue::Micros;
use crate::workloads::deletes::DeleteChecker;
use crate::workloads::drivers::{DRIVER_NAME, parse_counter};
use crate::world::World;

/// Number of log entries between comparisons of whole registries.
const COMPARE_INTERVAL_ENTRIES: usize = 200;
pub(crate) const FULL_CHECK_INTERVAL: u64 = 100;
/// Number of entries for which reference results are kept, for comparison with lagging replicas.
const KEPT_ENTRIES: usize = 4_000;

#[derive(Clone, Debug)]
pub struct Violation {
    pub seed: u64,
    /// Simulated time.
    pub at_ms: u64,
    pub what: String,
    /// The preceding events, oldest first.
    pub history: Vec<String>,
}

impl fmt::Display for Violation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        for line in &self.history {
            writeln!(formatter, "{line}")?;
        }
        write!(formatter, "seed {} at {} ms: {}", self.seed, self.at_ms, self.what)
    }
}

#[derive(Debug, Default)]
pub(crate) struct ClusterChecker {
    pub(crate) submitted: bool,
    /// Highest generation of the driver in any registry.
    pub(crate) generation: u64,
    /// Completion time of the last queued disk write, by agent.
    pub(crate) disk_at: Vec<Micros>,
    /// The leader elected in each term.
    pub(crate) leaders: BTreeMap<u64, usize>,
    /// Every entry that was committed anywhere, in order.
    pub(crate) committed: Vec<Rc<LogEntry>>,
    quotas: QuotaChecker,
    pub(crate) sharing: SharingChecker,
    deletes: DeleteChecker,
    /// Sum of the forward jumps of the leaders' monotonic clocks. A lease may end that much too early.
    pub(crate) clock_jumps: Micros,
    failover_grace: FailoverGraceChecker,
    /// The result of each entry on the first replica that applied it.
    outcomes: BTreeMap<usize, (core::Outcome, Vec<Change>)>,
    /// The first replica's registry after this many entries, with a hash computed from scratch.
    registries: BTreeMap<usize, StateHash>,
    /// Number of applied entries and value of the driver's register, on the most advanced replica.
    position: (usize, u64),
    /// Values whose write was acknowledged to a driver, with the generation that wrote them.
    acknowledged: BTreeMap<u64, u64>,
    epochs: BTreeMap<(usize, u64), u64>,
}

impl ClusterChecker {
    /// Records that a compare-and-set returned OK. No other generation may get OK for the same value.
    pub(crate) fn check_write_ack(&mut self, generation: u64, value: u64) -> Result<(), String> {
        match self.acknowledged.insert(value, generation) {
            Some(other) if other != generation => {
                Err(format!("position {value} was acknowledged to generation {other} and to {generation}"))
            }
            _once => Ok(()),
        }
    }

    /// Checks that an offer has an ID and an agent, and no more CPUs than an agent has.
    pub(crate) fn check_offer(&mut self, framework: usize, offer: &v1::Offer) -> Result<(), String> {
        let cpus = milli_cpus(&offer.resources);
        if cpus > 4_000 || offer.agent_id.is_none() || offer.id.is_none() {
            return Err(format!("framework {framework} got an impossible offer: {offer:?}"));
        }
        Ok(())
    }

    /// Returns whether the event's epoch is older than that of an order since the agent started. The agent must then
    /// disconnect.
    pub(crate) fn is_stale_epoch(
        &mut self,
        agent: usize,
        instance: u64,
        event: &agent_link::Event,
    ) -> Result<bool, String> {
        let epoch = event.epoch.unwrap_or_default();
        if epoch == 0 {
            return Err(format!("agent {agent} got an order without an epoch: {event:?}"));
        }

        let highest = self.epochs.entry((agent, instance)).or_default();
        let stale = epoch < *highest;
        // TELL_ALL comes before the agent can tell that the master is of its cluster, so it must not adopt that epoch.
        if event.r#type() != agent_link::event::Type::TellAll {
            *highest = (*highest).max(epoch);
        }
        Ok(stale)
    }
}

impl World {
    /// Checks the invariants after a replica has applied `entries` entries.
    pub(crate) fn check_applied(
        &mut self,
        node: usize,
        entries: usize,
        envelope: &core::Envelope,
        outcome: &core::Outcome,
        changes: &[Change],
    ) -> Result<(), String> {
        let registry = &self.nodes[node].registry;
        if entries > self.checks.position.0 {
            self.truth.apply(envelope, outcome)?;
            self.checks.quotas.check_entry(registry, envelope)?;
            if self.settings.sharing {
                self.checks.sharing.record_victims(registry);
            }
            if self.checks.deletes.check_entry(registry, envelope)? {
                self.report.count("register deleted");
            }
            self.checks.failover_grace.check_entry(registry, envelope, outcome)?;
            if registry.epoch == envelope.epoch && registry.cluster_ms < envelope.cluster_ms {
                let (now, then) = (registry.cluster_ms, envelope.cluster_ms);
                return Err(format!("cluster time is {now} ms after applying an entry from {then} ms"));
            }
            let value = registry
                .register(DRIVER_NAME, "position")
                .map_or(0, |register| parse_counter(&register.value));
            let before = self.checks.position.1;
            if value != before && value != before + 1 {
                return Err(format!("the position went from {before} to {value} with entry {entries}"));
            }
            self.checks.position = (entries, value);
            let generation = registry.driver(DRIVER_NAME).map_or(0, |driver| driver.generation);
            let wrote = registry.register(DRIVER_NAME, "position").map_or(0, |register| register.generation);
            if value != before && wrote != generation {
                return Err(format!("generation {wrote} wrote position {value}, the newest is {generation}"));
            }
            if generation < self.checks.generation {
                return Err(format!("the generation fell from {} to {generation}", self.checks.generation));
            }
            self.checks.generation = generation;
            self.checks.outcomes.insert(entries, (outcome.clone(), changes.to_vec()));
            self.checks.outcomes.remove(&entries.saturating_sub(KEPT_ENTRIES));
            if changes.iter().any(|change| matches!(change, Change::Agent(_))) {
                let master = &mut self.nodes[node];
                master.checked.advance(&master.registry);
                master.checked.check_capacity();
            }
        } else if let Some((known, known_changes)) = self.checks.outcomes.get(&entries)
            && (known != outcome || known_changes != changes)
        {
            return Err(format!(
                "entry {entries} gave {outcome:?} {changes:?} on master {node}, \
                 but {known:?} {known_changes:?} on another"
            ));
        }
        Ok(())
    }

    pub(crate) fn check_committed(
        &mut self,
        node: usize,
        index: usize,
        entry: &Rc<LogEntry>,
    ) -> Result<(), String> {
        let known = &mut self.checks.committed;
        match known.get(index) {
            Some(committed_entry) if Rc::ptr_eq(committed_entry, entry) => Ok(()),
            Some(committed_entry) => Err(format!(
                "entry {index} has term {} on master {node}, but the committed entry has term {}",
                entry.term, committed_entry.term
            )),
            None if index == known.len() => {
                known.push(Rc::clone(entry));
                Ok(())
            }
            None => Err(format!("master {node} commits entry {index} after only {} entries", known.len())),
        }
    }

    /// Checks that replicas have equal registries and state hashes, whether they got there by log or by snapshot.
    pub(crate) fn compare_registries(&mut self, node: usize, entries: usize) -> Result<(), String> {
        if !entries.is_multiple_of(COMPARE_INTERVAL_ENTRIES) {
            return Ok(());
        }
        let master = &mut self.nodes[node];
        master.hash.advance(&master.registry);
        // Equal states have equal hashes, so computing one from scratch is enough.
        let known =
            self.checks.registries.entry(entries).or_insert_with(|| StateHash::compute(&master.registry));
        if *known.registry() != master.registry {
            return Err(format!("master {node} differs from another one after {entries} entries"));
        }
        if known.digest() != master.hash.digest() {
            return Err(format!("master {node} has a wrong state hash after {entries} entries"));
        }
        self.checks.registries.remove(&entries.saturating_sub(KEPT_ENTRIES));
        Ok(())
    }

    /// Checks the cores' invariants incrementally, skipping what has not changed since the last check. Panics on a
    /// violation.
    pub(crate) fn check_all(&mut self) {
        for node in &mut self.nodes {
            if node.up && std::mem::take(&mut node.dirty) {
                node.core.check_invariants_since(&mut node.checked);
                node.checked.check_capacity();
            }
        }
        self.agents.iter_mut().for_each(crate::cluster::agents::SimAgent::check_invariants);
    }

    /// Checks the cores' invariants from scratch, including everything that the masters have applied.
    pub(crate) fn check_all_from_scratch(&mut self) {
        for node in self.nodes.iter_mut().filter(|node| node.up) {
            node.core.check_invariants();
            node.checked = InvariantChecker::default();
            node.checked.advance(&node.registry);
            node.checked.check_capacity();
        }
        for agent in &mut self.agents {
            agent.dirty = true;
            agent.check_invariants();
        }
    }

    /// Returns whether the cluster has fully recovered and every framework knows the terminal state of all its tasks.
    pub(crate) fn is_settled(&self) -> bool {
        self.checks.submitted
            && self.serving_node().is_some()
            && self.replacement.is_none()
            && self.masters_settled()
            && (0..self.agents.len()).all(|agent| self.is_agent_registered(agent))
            && self.frameworks.iter().all(crate::workloads::frameworks::SimFramework::is_done)
            && self.is_driver_running()
            && self.workload.is_done()
            && self.is_sharing_done()
            && self.fleet_settled().is_ok()
            && self.resources_settled().is_ok()
    }

    /// Returns whether all voters are up and have applied the whole log.
    fn masters_settled(&self) -> bool {
        let length = self.checks.committed.len();
        self.voters().into_iter().all(|node| self.nodes[node].up && self.nodes[node].applied == length)
    }

    /// Checks that no operation is pending and that the agents' resources match the registry.
    fn resources_settled(&self) -> Result<(), String> {
        let registry = self.registry();
        if let Some((key, _)) = registry.operations.iter().next() {
            return Err(format!("operation {key:?} is not acknowledged"));
        }
        // Once every update is acknowledged, terminal tasks remain only in the history.
        let ended =
            |task: &core::registry::TaskRow| task.state().is_terminal() && task.unreachable_wall_ms.is_none();
        if let Some((key, _)) = registry.tasks.iter().find(|(_, task)| ended(task)) {
            return Err(format!("the terminal update of task {key} is not acknowledged"));
        }
        let mut terminal_updates = BTreeSet::new();
        for row in registry.history.values().flatten().filter(|row| !row.status_uuid().is_empty()) {
            if row.forwarded_state.is_some_and(|state| state.is_terminal())
                && !terminal_updates.insert((&row.key, row.status_uuid()))
            {
                return Err(format!("task {} is listed twice as completed", row.key));
            }
        }
        (0..self.agents.len()).try_for_each(|agent| self.check_agent_resources(agent))?;
        let reserved = |record: &core::registry::AgentRecord| {
            core::conversion::converted_part(&unallocated(record.total()))
        };
        // An agent that dropped out while it was already leaving returns under a new ID, so its old reservations cannot
        // be released.
        let mut reachable = registry.agents.iter().filter(|(_, record)| record.unreachable_ms.is_none());
        match reachable.find(|(_, record)| self.release_at_end && !reserved(record).is_empty()) {
            Some((id, record)) => Err(format!("{} is still reserved on agent {id}", reserved(record))),
            None => Ok(()),
        }
    }

    /// Returns whether the driver's latest generation is alive and not paused.
    fn is_driver_running(&self) -> bool {
        let newest = self.checks.generation;
        self.drivers
            .iter()
            .any(|driver| driver.alive && driver.generation == newest && driver.paused_until <= self.now)
    }

    pub(crate) fn describe_unsettled(&self) -> String {
        let mut missing = Vec::new();
        if self.serving_node().is_none() {
            missing.push("no leading master".to_owned());
        }
        if !self.masters_settled() {
            let masters: Vec<_> = self.nodes.iter().map(|node| (node.up, node.applied)).collect();
            missing.push(format!("voters are {:?}, masters are at {masters:?}", self.voters()));
        }
        if let Some(replacement) = &self.replacement {
            missing.push(format!("{replacement:?} is not finished"));
        }
        for agent in 0..self.agents.len() {
            if !self.is_agent_registered(agent) {
                missing.push(format!("agent {agent} is not registered"));
            }
        }
        for (index, framework) in self.frameworks.iter().enumerate() {
            if !framework.is_done() {
                let open: Vec<String> = framework
                    .tasks
                    .iter()
                    .filter(|(_, task)| task.final_state.is_none())
                    .map(|(id, task)| format!("{id} on {} {:?}", task.agent, task.state))
                    .collect();
                missing.push(format!(
                    "framework {index} (subscribed {}) has launched {} tasks and waits for {}: {}",
                    framework.subscribed,
                    framework.tasks.len(),
                    framework.open_tasks(),
                    open.iter().take(5).cloned().collect::<Vec<_>>().join(", ")
                ));
            }
        }
        if let Err(reason) = self.fleet_settled() {
            missing.push(reason);
        }
        if let Err(reason) = self.resources_settled() {
            missing.push(reason);
        }
        if !self.is_driver_running() {
            missing.push(format!("no driver of generation {} is running", self.checks.generation));
        }
        if !self.is_sharing_done() {
            missing.push(format!("the sharing workload is in phase {:?}", self.sharing.phase));
        }
        missing.extend(self.workload.describe_unfinished());
        missing.join("; ")
    }

    /// Checks the invariants that must hold at the end of a run.
    pub(crate) fn check_end(&mut self) -> Result<(), String> {
        if !self.is_settled() {
            return Err(format!("no events left, but not settled: {}", self.describe_unsettled()));
        }
        let position = self.checks.position.1;
        let acknowledged = self.checks.acknowledged.keys().next_back().copied().unwrap_or_default();
        if acknowledged > position {
            return Err(format!("position {acknowledged} was acknowledged, the register holds {position}"));
        }
        self.check_operations()?;
        for node in self.voters() {
            if self.nodes[node].registry != *self.registry() {
                return Err(format!("master {node} differs from the others at the end"));
            }
        }
        // A reported TASK_FINISHED or TASK_FAILED must match the exit status. Tasks that were reported lost first are
        // exempt.
        for framework in &self.frameworks {
            let Some(id) = &framework.id else { continue };
            for (task, known) in &framework.tasks {
                let Some(status) = self.ledger.exits.get(&(id.clone(), task.clone())) else { continue };
                let expected =
                    if *status == 0 { v1::TaskState::TaskFinished } else { v1::TaskState::TaskFailed };
                if let Some(reported) = known.final_state
                    && matches!(reported, v1::TaskState::TaskFinished | v1::TaskState::TaskFailed)
                    && reported != expected
                {
                    return Err(format!(
                        "task {task} ended with status {status} and was reported {}",
                        reported.as_str_name()
                    ));
                }
            }
        }
        Ok(())
    }
}
