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
use tepui_proto::v1::TaskState;

use super::{FleetTimer, MAX_AGENTS_PER_TURN};
use crate::ids::{AgentId, FrameworkId};
use crate::master::{Context, Outbox, Timer};
use crate::registry::{AgentCharges, FrameworkRecord, MarkSilent, Registry, SHARING_LEVEL, TaskRow};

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
pub(crate) struct SilenceDetector {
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
    is_proposing: bool,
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

pub(crate) fn is_guarding(registry: &Registry, framework: &FrameworkId) -> bool {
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

impl SilenceDetector {
    /// Returns whether an idle detector should look for work now.
    pub(crate) fn wake_if_due(&mut self, cx: &Context) -> bool {
        let is_enabled = cx.registry.feature_level >= SHARING_LEVEL;
        let is_due = !self.checked_frameworks.ptr_eq(&cx.registry.frameworks)
            || cx.now.cluster_ms >= self.checked_at_ms.saturating_add(IDLE_CHECK_INTERVAL_MS);
        if is_enabled && is_due && !self.is_armed {
            self.checked_at_ms = cx.now.cluster_ms;
            self.checked_frameworks = cx.registry.frameworks.clone();
            return true;
        }
        false
    }

    pub(crate) fn is_armed(&self) -> bool {
        self.is_armed
    }

    /// Records that an agent has called or connected.
    pub(crate) fn record_agent_heard(&mut self, id: &AgentId) {
        self.has_heard_any = true;
        if let Some(host) = self.hosts.get_mut(id) {
            host.quiet_rounds = 0;
        }
        if let Some(has_called) = self.witnesses.get_mut(id) {
            *has_called = true;
        }
    }

    /// Returns the late hosts with their rounds, or `None` if there is nothing to watch.
    pub(crate) fn start_round(
        &mut self,
        cx: &Context,
        out: &mut Outbox,
        agents_have_priority: bool,
    ) -> Option<Vec<(AgentId, u32)>> {
        self.update_watched_hosts(&cx.registry);

        self.is_armed = !self.frameworks.is_empty()
            || !cx.registry.agent_index.silent.is_empty()
            || cx.judge.list_isolated().next().is_some();
        if !self.is_armed {
            return None;
        }
        out.timers.arm(cx.now.cluster_ms.saturating_add(ROUND_MS), Timer::Fleet(FleetTimer::Silence));

        let late = if agents_have_priority || are_agents_returning(cx) {
            Vec::new()
        } else {
            self.count_silence_round(&cx.registry)
        };
        Some(late)
    }

    /// Visits only the agents whose tasks have changed, unless the watched frameworks have.
    fn update_watched_hosts(&mut self, registry: &Registry) {
        let frameworks = find_watched_frameworks(registry);
        if frameworks.is_empty() {
            self.hosts.retain(|id, _| registry.agent_index.silent.contains(id));
        }
        if frameworks != self.frameworks {
            self.frameworks = frameworks;
            self.charges = OrdMap::new();
        }
        if self.frameworks.is_empty() {
            return;
        }

        let before = std::mem::replace(&mut self.charges, registry.charges.clone());
        for item in before.diff(&registry.charges) {
            let (id, charges) = match item {
                DiffItem::Add(id, charges) | DiffItem::Remove(id, charges) => (id, charges),
                DiffItem::Update { new, .. } => new,
            };

            if let Some(host) = self.hosts.get_mut(id) {
                host.needs_inspection = true;
            } else if charges.by_client.keys().any(|(framework, _)| self.frameworks.contains(framework)) {
                let is_awaited =
                    registry.agents.get(id).is_some_and(|agent| registry.is_agent_awaited(agent));
                let quiet_rounds = if is_awaited { ELECTION_ROUNDS } else { 0 };
                self.hosts.insert(id.clone(), WatchedHost { quiet_rounds, needs_inspection: true });
            }
        }
    }

    /// Returns the hosts that are due for a ping and are not marked yet, with their rounds.
    fn count_silence_round(&mut self, registry: &Registry) -> Vec<(AgentId, u32)> {
        let SilenceDetector { hosts, frameworks, has_heard_any, .. } = self;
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

    pub(crate) fn ping_late_hosts(&mut self, cx: &Context, out: &mut Outbox, late: &[(AgentId, u32)]) {
        let mut targets: BTreeSet<AgentId> = late.iter().map(|(id, _)| id.clone()).collect();

        if late.iter().any(|(_, rounds)| *rounds > PING_ROUND) {
            let rotated = cx.rotate_agents(self.last_witness.clone());
            let others = rotated.filter(|id| !targets.contains(*id) && !cx.registry.is_agent_silent(id));
            let witnesses: Vec<AgentId> = others.take(WITNESSES).cloned().collect();
            self.last_witness = witnesses.last().cloned();
            for id in witnesses {
                self.witnesses.entry(id.clone()).or_default();
                targets.insert(id);
            }
        } else {
            self.witnesses.clear();
        }

        for id in targets {
            out.ping_agent(cx, &id);
        }
    }

    /// Returns whether most agents have fallen silent together. The leader's network is then the likelier cause, and
    /// they still serve. Only the hosts of services are watched, so the witnesses stand for the other agents.
    fn is_mass_failure(&self, registry: &Registry, late: &[(AgentId, u32)]) -> bool {
        let missing = late.iter().filter(|(_, rounds)| *rounds > PING_ROUND).count();
        let missing = missing + registry.agent_index.silent.len();
        let are_most_missing = missing * 2 > registry.reachable_agents();

        let witnesses = &self.witnesses;
        let responses = witnesses.values().filter(|has_called| **has_called).count();
        let have_most_responded = responses * 2 > witnesses.len();

        missing > MAX_MINOR_FAILURE && (are_most_missing || !have_most_responded)
    }

    pub(crate) fn plan_marks(&mut self, cx: &Context, late: &[(AgentId, u32)]) -> Option<MarkSilent> {
        if self.is_proposing {
            return None;
        }

        let late = if self.is_mass_failure(&cx.registry, late) { &[] } else { late };

        let silent = late.iter().filter(|(_, rounds)| *rounds == SILENT_ROUND).map(|(id, _)| id);
        let silent = silent.chain(cx.judge.list_isolated().filter(|id| !cx.registry.is_agent_silent(id)));
        let heard = cx.registry.agent_index.silent.iter().filter(|id| {
            cx.is_registered(id)
                && !cx.judge.is_isolated(id)
                && self.hosts.get(*id).is_none_or(|host| host.quiet_rounds < PING_ROUND)
        });
        let mark = MarkSilent {
            silent: silent.take(MAX_AGENTS_PER_TURN).map(|id| id.as_str().to_owned()).collect(),
            heard: heard.take(MAX_AGENTS_PER_TURN).map(|id| id.as_str().to_owned()).collect(),
        };

        self.is_proposing = !mark.silent.is_empty() || !mark.heard.is_empty();
        self.is_proposing.then_some(mark)
    }

    pub(crate) fn finish_proposal(&mut self) {
        self.is_proposing = false;
    }

    /// Returns the agents that were marked or cleared since the last call.
    pub(crate) fn take_changed_marks(&mut self, registry: &Registry) -> Vec<AgentId> {
        let silent = &registry.agent_index.silent;
        let announced = &self.announced;
        if silent.ptr_eq(announced) {
            return Vec::new();
        }

        let marked = silent.iter().filter(|id| !announced.contains(*id));
        let cleared = announced.iter().filter(|id| !silent.contains(*id));
        let changed: Vec<AgentId> = marked.chain(cleared).cloned().collect();
        self.announced = silent.clone();
        changed
    }
}

fn are_agents_returning(cx: &Context) -> bool {
    let is_new_leader = cx.now.cluster_ms < cx.lead_since_ms().saturating_add(MASS_RETURN_TIMEOUT_MS);
    let are_most_missing = cx.connected.len() * 2 < cx.registry.reachable_agents();
    is_new_leader && are_most_missing
}

/// Returns the outcome of a status that repeats the latest state of a task.
pub(crate) fn describe_latest_state(cx: &Context, row: &TaskRow) -> TaskOutcome {
    // An agent without a disk can report no start. Its running tasks may still serve.
    let is_start_stalled = matches!(row.state(), TaskState::TaskStaging | TaskState::TaskStarting)
        && cx.judge.has_stalled_disk(&row.agent);
    let is_reported = (cx.registry.agent_index.silent.contains(&row.agent) || is_start_stalled)
        && is_guarding(&cx.registry, &row.key.framework);
    TaskOutcome { agent_silent: is_reported.then_some(true), ..TaskOutcome::new(Cause::LatestState) }
}
