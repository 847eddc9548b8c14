//! Failure detector for the hosts of services, which takes a silent host's instances out of the endpoints within
//! seconds.
//!
//! ```text
//! rounds since the agent's last call   6: ping ──► 7, 8: ping, also witnesses ──► 9: mark silent ──call──► clear
//! ```
//!
//! The mark is committed, because every master serves endpoints. It changes no task's state: a silent agent is not
//! offered, and frameworks that guard availability are told. As in `agents/suspicion.rs`, silence is counted in rounds
//! and only while other agents are heard.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use imbl::ordmap::DiffItem;
use imbl::{OrdMap, OrdSet};
use tepui_proto::discovery::KEY_PREFIX;
use tepui_proto::drain::{guards_availability, parse_notice_ms};
use tepui_proto::outcome::{Cause, TaskOutcome};
use tepui_proto::sharing::{TaskTraits, Workload};
use tepui_proto::v1::scheduler::call::{Reconcile, reconcile};
use tepui_proto::v1::{TaskState, task_status::Reason};

use super::super::core::Master;
use super::super::effect::LogLevel;
use super::super::timers::Timer;
use super::{FleetPending, FleetTimer, MAX_AGENTS_PER_TURN};
use crate::ids::{AgentId, FrameworkId, TaskKey};
use crate::registry::{
    AgentCharges, FrameworkRecord, MarkSilent, Operation, Registry, SHARING_LEVEL, TaskRow,
};

/// No flag changes this: a mark must arrive within a service's shutdown delay, while a stop can still be revoked.
const ROUND_MS: u64 = 500;
/// Interval at which an idle detector looks for frameworks that have begun to publish endpoints.
const IDLE_CHECK_INTERVAL_MS: u64 = 1_000;
/// By default, this adds one ping between two regular ones.
const PING_ROUND: u32 = 6;
const SILENT_ROUND: u32 = 9;
/// An agent that has not found a new leader was not heard during the election either, so it starts with these rounds.
const ELECTION_ROUNDS: u32 = 4;
/// Time that a new leader gives the agents while most of them are missing, as after an outage of all masters.
const MASS_RETURN_TIMEOUT_MS: u64 = 10_000;
/// This many agents are marked even if they are most of the cluster.
const MAX_MINOR_FAILURE: usize = 2;
/// Number of other agents that are pinged along with late ones, to show that the leader can hear.
const WITNESSES: usize = 3;

#[derive(Debug, Default)]
pub(super) struct SilenceDetector {
    is_armed: bool,
    /// When, and with which frameworks, an idle detector last looked for work.
    checked_at_ms: u64,
    checked_frameworks: OrdMap<FrameworkId, Arc<FrameworkRecord>>,
    /// The frameworks whose hosts are watched, and the charges from which `hosts` was derived.
    frameworks: BTreeSet<FrameworkId>,
    charges: OrdMap<AgentId, Arc<AgentCharges>>,
    hosts: BTreeMap<AgentId, WatchedHost>,
    /// Whether any agent has called since the last round.
    has_heard_any: bool,
    last_witness: Option<AgentId>,
    /// The witnesses that were pinged since a host became late, and whether each has called since.
    witnesses: BTreeMap<AgentId, bool>,
    pub(super) is_proposing: bool,
    /// The silent agents that the allocator and the frameworks know of.
    announced: OrdSet<AgentId>,
}

#[derive(Debug)]
struct WatchedHost {
    quiet_rounds: u32,
    /// Its tasks have changed since it was last found to run a service.
    needs_inspection: bool,
}

/// Returns the frameworks that guard availability or publish endpoints.
fn find_watched_frameworks(registry: &Registry) -> BTreeSet<FrameworkId> {
    let guarding = registry.frameworks.keys().filter(|id| is_guarding(registry, id));
    let publishing = registry.drivers.values().filter(|driver| {
        let first = registry.scope_registers(driver.name(), KEY_PREFIX).next();
        !driver.has_ended() && first.is_some_and(|register| register.key.starts_with(KEY_PREFIX))
    });
    guarding
        .cloned()
        .chain(publishing.map(|driver| FrameworkId::from(driver.framework_id.as_str())))
        .collect()
}

pub(super) fn is_guarding(registry: &Registry, framework: &FrameworkId) -> bool {
    registry
        .frameworks
        .get(framework)
        .and_then(|record| record.info.as_ref())
        .is_some_and(guards_availability)
}

/// Returns whether a task of a watched framework may be an endpoint, or count towards a service's availability.
fn may_serve(row: &TaskRow) -> bool {
    let labels = row.decode().task.and_then(|task| task.labels);
    let is_batch = TaskTraits::from_labels(labels.as_ref()).workload == Workload::Batch;
    !row.state().is_terminal() && (!is_batch || parse_notice_ms(labels.as_ref()) > Some(0))
}

impl Master {
    /// Follows a committed batch: announces changed marks, and starts the rounds if there is something to watch.
    pub(in super::super) fn sync_silence(&mut self) {
        self.announce_silence();

        let detector = &mut self.fleet.silence;
        let is_enabled = self.registry.feature_level >= SHARING_LEVEL;
        let is_due = !detector.checked_frameworks.ptr_eq(&self.registry.frameworks)
            || self.now.cluster_ms >= detector.checked_at_ms.saturating_add(IDLE_CHECK_INTERVAL_MS);
        if is_enabled && is_due && !detector.is_armed {
            detector.checked_at_ms = self.now.cluster_ms;
            detector.checked_frameworks = self.registry.frameworks.clone();
            self.run_silence_round();
        }
    }

    /// Marks an agent that the judge has isolated, without waiting for the next round.
    pub(in super::super) fn mark_isolated_silent(&mut self, id: &AgentId) {
        if self.registry.feature_level < SHARING_LEVEL || self.registry.is_agent_silent(id) {
            return;
        }

        if self.fleet.silence.is_armed {
            self.propose_silence(&[]);
        } else {
            self.run_silence_round();
        }
    }

    /// Records that an agent has called or connected.
    pub(in super::super) fn record_agent_heard(&mut self, id: &AgentId) {
        let detector = &mut self.fleet.silence;
        detector.has_heard_any = true;
        if let Some(host) = detector.hosts.get_mut(id) {
            host.quiet_rounds = 0;
        }
        if let Some(has_called) = detector.witnesses.get_mut(id) {
            *has_called = true;
        }
    }

    pub(super) fn run_silence_round(&mut self) {
        self.update_watched_hosts();

        let detector = &mut self.fleet.silence;
        detector.is_armed = !detector.frameworks.is_empty()
            || !self.registry.agent_index.silent.is_empty()
            || self.judge.list_isolated().next().is_some();
        if !detector.is_armed {
            return;
        }
        self.timers.arm(self.now.cluster_ms.saturating_add(ROUND_MS), Timer::Fleet(FleetTimer::Silence));

        let late = if self.are_agents_returning() { Vec::new() } else { self.count_silence_round() };
        // The proposal comes first, so that it judges only witnesses that have had a round to respond.
        self.propose_silence(&late);
        self.ping_late_hosts(&late);
    }

    /// Visits only the agents whose tasks have changed, unless the watched frameworks have.
    fn update_watched_hosts(&mut self) {
        let registry = &self.registry;
        let detector = &mut self.fleet.silence;

        let frameworks = find_watched_frameworks(registry);
        if frameworks.is_empty() {
            detector.hosts.retain(|id, _| registry.agent_index.silent.contains(id));
        }
        if frameworks != detector.frameworks {
            detector.frameworks = frameworks;
            detector.charges = OrdMap::new();
        }
        if detector.frameworks.is_empty() {
            return;
        }

        let before = std::mem::replace(&mut detector.charges, registry.charges.clone());
        for item in before.diff(&registry.charges) {
            let (id, charges) = match item {
                DiffItem::Add(id, charges) | DiffItem::Remove(id, charges) => (id, charges),
                DiffItem::Update { new, .. } => new,
            };

            if let Some(host) = detector.hosts.get_mut(id) {
                host.needs_inspection = true;
            } else if charges.by_client.keys().any(|(framework, _)| detector.frameworks.contains(framework)) {
                let is_awaited =
                    registry.agents.get(id).is_some_and(|agent| registry.is_agent_awaited(agent));
                let quiet_rounds = if is_awaited { ELECTION_ROUNDS } else { 0 };
                detector.hosts.insert(id.clone(), WatchedHost { quiet_rounds, needs_inspection: true });
            }
        }
    }

    fn are_agents_returning(&self) -> bool {
        let is_new_leader = self.now.cluster_ms < self.lead_since_ms().saturating_add(MASS_RETURN_TIMEOUT_MS);
        let are_most_missing = self.reregistrations.connected.len() * 2 < self.registry.reachable_agents();
        self.agents_have_priority() || (is_new_leader && are_most_missing)
    }

    /// Returns the hosts that are due for a ping and are not marked yet, with their rounds.
    fn count_silence_round(&mut self) -> Vec<(AgentId, u32)> {
        let registry = &self.registry;
        let SilenceDetector { hosts, frameworks, has_heard_any, .. } = &mut self.fleet.silence;
        // A lone agent can have no witness.
        let can_hear = std::mem::take(has_heard_any) || registry.reachable_agents() == 1;

        let mut late = Vec::new();
        hosts.retain(|id, host| {
            if host.quiet_rounds <= PING_ROUND || can_hear {
                host.quiet_rounds = SILENT_ROUND.min(host.quiet_rounds + 1);
            }
            if host.quiet_rounds < PING_ROUND || registry.agent_index.silent.contains(id) {
                return true;
            }

            // Decoding tasks is slow, so it waits until a host is idle.
            if std::mem::take(&mut host.needs_inspection) {
                let mut rows = registry.rows_on(id).filter(|row| frameworks.contains(&row.key.framework));
                if !rows.any(|row| may_serve(row)) {
                    return false;
                }
            }

            let is_reachable = registry.agents.get(id).is_some_and(|agent| agent.unreachable_ms.is_none());
            if is_reachable {
                late.push((id.clone(), host.quiet_rounds));
            }
            is_reachable
        });
        late
    }

    fn ping_late_hosts(&mut self, late: &[(AgentId, u32)]) {
        let mut targets: BTreeSet<AgentId> = late.iter().map(|(id, _)| id.clone()).collect();

        if late.iter().any(|(_, rounds)| *rounds > PING_ROUND) {
            let rotated = self.rotate_agents(self.fleet.silence.last_witness.clone());
            let others = rotated.filter(|id| !targets.contains(*id) && !self.registry.is_agent_silent(id));
            let witnesses: Vec<AgentId> = others.take(WITNESSES).cloned().collect();
            self.fleet.silence.last_witness = witnesses.last().cloned();
            for id in witnesses {
                self.fleet.silence.witnesses.entry(id.clone()).or_default();
                targets.insert(id);
            }
        } else {
            self.fleet.silence.witnesses.clear();
        }

        for id in targets {
            self.ping_agent(&id);
        }
    }

    /// Returns whether most agents have fallen silent together. The leader's network is then the likelier cause, and
    /// they still serve. Only the hosts of services are watched, so the witnesses stand for the other agents.
    fn is_mass_failure(&self, late: &[(AgentId, u32)]) -> bool {
        let missing = late.iter().filter(|(_, rounds)| *rounds > PING_ROUND).count();
        let missing = missing + self.registry.agent_index.silent.len();
        let are_most_missing = missing * 2 > self.registry.reachable_agents();

        let witnesses = &self.fleet.silence.witnesses;
        let responses = witnesses.values().filter(|has_called| **has_called).count();
        let have_most_responded = responses * 2 > witnesses.len();

        missing > MAX_MINOR_FAILURE && (are_most_missing || !have_most_responded)
    }

    /// Proposes the marks that differ from the rounds. A proposal that fails is repeated by the next round.
    fn propose_silence(&mut self, late: &[(AgentId, u32)]) {
        let detector = &self.fleet.silence;
        if detector.is_proposing {
            return;
        }

        let late = if self.is_mass_failure(late) { &[] } else { late };

        let silent = late.iter().filter(|(_, rounds)| *rounds == SILENT_ROUND).map(|(id, _)| id);
        let silent = silent.chain(self.judge.list_isolated().filter(|id| !self.registry.is_agent_silent(id)));
        let heard = self.registry.agent_index.silent.iter().filter(|id| {
            let is_registered = self.agents.get(*id).is_some_and(|session| session.registered().is_some());
            is_registered
                && !self.judge.is_isolated(id)
                && detector.hosts.get(*id).is_none_or(|host| host.quiet_rounds < PING_ROUND)
        });
        let mark = MarkSilent {
            silent: silent.take(MAX_AGENTS_PER_TURN).map(|id| id.as_str().to_owned()).collect(),
            heard: heard.take(MAX_AGENTS_PER_TURN).map(|id| id.as_str().to_owned()).collect(),
        };

        if !mark.silent.is_empty() || !mark.heard.is_empty() {
            self.fleet.silence.is_proposing = true;
            self.propose_fleet(Operation::MarkSilent(mark), FleetPending::Silence);
        }
    }

    fn announce_silence(&mut self) {
        let silent = &self.registry.agent_index.silent;
        let announced = &self.fleet.silence.announced;
        if silent.ptr_eq(announced) {
            return;
        }

        let marked = silent.iter().filter(|id| !announced.contains(*id));
        let cleared = announced.iter().filter(|id| !silent.contains(*id));
        let changed: Vec<AgentId> = marked.chain(cleared).cloned().collect();
        self.fleet.silence.announced = silent.clone();

        for id in changed {
            if self.registry.agent_index.silent.contains(&id) {
                self.on_agent_silent(&id);
            } else if self.registry.agents.contains_key(&id) && !self.registry.is_agent_silent(&id) {
                self.on_silence_ended(&id);
            }
        }
    }

    fn on_agent_silent(&mut self, id: &AgentId) {
        let fields = vec![("agent_id", id.to_string())];
        self.log(LogLevel::Info, "agent is silent; its instances leave the endpoints", fields);
        self.rescind_offers_on(id);
        self.sync_allocator_agent(id);

        for key in self.registry.tasks_on(id) {
            self.report_silence(&key);
        }
    }

    fn on_silence_ended(&mut self, id: &AgentId) {
        self.log(LogLevel::Info, "agent is no longer silent", vec![("agent_id", id.to_string())]);
        self.sync_allocator_agent(id);

        // Reconciliation waits for the updates that the agent resends, which may be newer than the registry.
        let mut by_framework: BTreeMap<FrameworkId, Vec<reconcile::Task>> = BTreeMap::new();
        for row in self.registry.rows_on(id).filter(|row| is_guarding(&self.registry, &row.key.framework)) {
            let task = reconcile::Task { task_id: Some(row.key.task.to_proto()), agent_id: None };
            by_framework.entry(row.key.framework.clone()).or_default().push(task);
        }
        for (framework, tasks) in by_framework {
            self.on_reconcile(&framework, Reconcile { tasks });
        }
    }

    /// Returns the outcome of a status that repeats the latest state of a task.
    pub(in super::super) fn describe_latest_state(&self, row: &TaskRow) -> TaskOutcome {
        // An agent without a disk can report no start. Its running tasks may still serve.
        let is_start_stalled = matches!(row.state(), TaskState::TaskStaging | TaskState::TaskStarting)
            && self.judge.has_stalled_disk(&row.agent);
        let is_reported = (self.registry.agent_index.silent.contains(&row.agent) || is_start_stalled)
            && is_guarding(&self.registry, &row.key.framework);
        TaskOutcome { agent_silent: is_reported.then_some(true), ..TaskOutcome::new(Cause::LatestState) }
    }

    /// Tells a framework that guards availability if the agent of a live task is silent.
    pub(in super::super) fn report_silence(&mut self, key: &TaskKey) {
        if self.registry.agent_index.silent.is_empty() {
            return;
        }
        let Some(row) = self.registry.tasks.get(key) else { return };
        let outcome = self.describe_latest_state(row);
        let state = self.last_sent_state(key).unwrap_or(TaskState::TaskStaging);
        if !outcome.agent_silent() || state.is_terminal() {
            return;
        }

        let agent = Some(row.agent.to_proto());
        let mut status = self.build_status(key, agent, state, Reason::Reconciliation, "the agent is silent");
        status.tepui_outcome = Some(Box::new(outcome));
        self.send_update(&key.framework, status, state);
    }
}
