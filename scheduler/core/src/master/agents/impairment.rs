//! Adapter between `Master` and the judge: feeds it observations and facts, runs its rounds and performs its orders.
//!
//! An isolated agent takes the path of a silent one, although it calls: it is withheld from offers, marked silent, and
//! later unreachable. It cannot register until the judge releases it.

use std::collections::BTreeSet;
use std::sync::Arc;

use tepui_proto::address;
use tepui_proto::observation::{Observation, ProbeRequest};
use tepui_proto::tepui::agent_link::{Event, event};
use tepui_proto::tepui::observation::probe_request::Peer;

use crate::ids::AgentId;
use crate::judge::{Action, Cluster, DriverRun, Observer, Order, ROUND_MS, Verdict};
use crate::master::core::Master;
use crate::master::drivers::{allows_suspicion, relocation};
use crate::master::effect::{Effect, LogLevel};
use crate::master::input::ProposalId;
use crate::master::timers::Timer;

/// A round or a commit that is this late shows that the leader itself is slow.
const MAX_OWN_DELAY_MS: u64 = 1_000;
/// Two intervals of the requests for probes.
const MAX_PROBED_SILENCE_MS: u64 = 2_000;
/// Time for a new leader to repeat the verdicts of its predecessor.
const REEXAMINATION_MS: u64 = 5_000;

/// When the judge's next round is due, and what shows whether the leader keeps up.
#[derive(Debug, Default)]
pub(crate) struct RoundSchedule {
    due_ms: Option<u64>,
    /// The oldest proposal without an outcome, and the first round that saw it.
    oldest_proposal: Option<(ProposalId, u64)>,
}

impl Master {
    pub(crate) fn on_observed(&mut self, observer: Observer, observation: &Observation) {
        let is_known = match &observer {
            Observer::Agent(id) => self.registry.agents.contains_key(id),
            Observer::Master(_) => true,
            // Only a renewal proves a driver's generation.
            Observer::Driver(_) => false,
        };
        if is_known && self.is_serving() {
            self.judge.record(self.now.cluster_ms, observer, observation);
            self.wake_judge(observation);
        }
    }

    pub(crate) fn on_driver_observed(
        &mut self,
        name: &str,
        generation: u64,
        observation: Option<&Observation>,
    ) {
        self.judge.record_driver(self.now.cluster_ms, name, generation, observation);
        if let Some(observation) = observation {
            self.wake_judge(observation);
        }
    }

    /// Returns whether an agent's registration must wait for its recovery.
    pub(super) fn is_kept_out(&mut self, id: &AgentId) -> bool {
        self.judge.record_heard(self.now.cluster_ms, id);

        let is_new_leader = self.now.cluster_ms < self.lead_since_ms() + REEXAMINATION_MS;
        let awaits_verdict =
            is_new_leader && self.judge.has_own_fault(id) && self.registry.is_agent_silent(id);
        (self.judge.is_isolated(id) || awaits_verdict) && !mutant!("judge-readmits-impaired")
    }

    fn wake_judge(&mut self, observation: &Observation) {
        let now_ms = self.now.cluster_ms;
        let has_waits = !observation.waits.is_empty();
        let is_needed = match self.judge_schedule.due_ms {
            Some(due_ms) => has_waits && due_ms > now_ms + ROUND_MS,
            None => has_waits || observation.step_timeout_ms.is_some() || observation.slow_sync_ms.is_some(),
        };
        if is_needed {
            self.schedule_judge(now_ms);
        }
    }

    fn schedule_judge(&mut self, due_ms: u64) {
        self.judge_schedule.due_ms = Some(due_ms);
        self.timers.arm(due_ms, Timer::Judge);
    }

    pub(crate) fn on_judge_timer(&mut self) {
        self.record_own_delays();

        let mut judge = std::mem::take(&mut self.judge);
        let ruling = judge.run_round(self.now.cluster_ms, &ClusterFacts(self));
        self.judge = judge;

        self.publish_verdicts(ruling.verdicts);
        for order in ruling.orders {
            self.perform_order(order);
        }
        if let Some(due_ms) = ruling.next_round_ms {
            self.schedule_judge(due_ms);
        }
    }

    fn record_own_delays(&mut self) {
        let now_ms = self.now.cluster_ms;
        let schedule = &mut self.judge_schedule;
        if schedule.due_ms.take().is_some_and(|due_ms| now_ms > due_ms + MAX_OWN_DELAY_MS) {
            self.judge.excuse_leader_pause(now_ms);
        }

        let oldest = self.proposals.oldest();
        if schedule.oldest_proposal.map(|(proposal, _)| proposal) != oldest {
            schedule.oldest_proposal = oldest.map(|proposal| (proposal, now_ms));
        }
        let is_commit_slow =
            schedule.oldest_proposal.is_some_and(|(_, at_ms)| now_ms >= at_ms + MAX_OWN_DELAY_MS);

        let busy_ms =
            if is_commit_slow || self.agents_have_priority() { now_ms } else { self.lead_since_ms() };
        self.judge.record_leader_busy(busy_ms);
    }

    fn publish_verdicts(&mut self, verdicts: Vec<Verdict>) {
        let before = self.view.verdicts.clone();
        for verdict in verdicts.iter().filter(|verdict| verdict.action == Action::Moved) {
            let known = before.binary_search_by(|known| known.finding.cmp(&verdict.finding));
            if !known.is_ok_and(|index| before[index].action == Action::Moved) {
                let fields = vec![
                    ("finding", format!("{:?}", verdict.finding)),
                    ("cause", verdict.cause.as_str_name().to_owned()),
                    ("waited_ms", verdict.waited_ms.to_string()),
                ];
                self.log(LogLevel::Warn, "moving roles off a host that makes no progress", fields);
            }
        }

        if *before != verdicts {
            self.view.verdicts = Arc::new(verdicts);
        }
    }

    fn perform_order(&mut self, order: Order) {
        match order {
            Order::Probe { agent, peers } => self.request_probe(&agent, &peers),
            Order::Isolate { agent, waited_ms } => {
                self.withhold_agent(&agent);
                self.mark_isolated_silent(&agent);
                self.with_supervisor(|supervisor, cx| supervisor.on_host_impaired(cx, &agent, waited_ms));
            }
            Order::MarkUnreachable(agent) => {
                if !self.registry.agent_index.unreachable.contains(&agent) {
                    self.schedule_unreachable(&agent);
                }
            }
            // Its response ends the suspicion.
            Order::Release(agent) => self.ping_agent(&agent),
            Order::MoveDriver { name, subject } => {
                self.with_supervisor(|supervisor, cx| supervisor.move_waiting_driver(cx, &name, &subject));
            }
            Order::ReplaceHungDriver(name) => {
                self.with_supervisor(|supervisor, cx| supervisor.replace_hung_driver(cx, &name));
            }
            Order::GiveWay(cause) => self.effects.push(Effect::GiveWay { cause }),
        }
    }

    fn request_probe(&mut self, agent: &AgentId, peers: &BTreeSet<AgentId>) {
        let describe = |id: &AgentId| {
            let record = self.registry.agents.get(id)?;
            let address = address::join(&record.ip, record.info.as_ref()?.port());
            Some(Peer { agent_id: Some(id.to_string()), address: Some(address) })
        };

        let probe = Some(ProbeRequest { peers: peers.iter().filter_map(describe).collect() });
        self.send_to_agent(
            agent,
            Event { r#type: Some(event::Type::Ping as i32), probe, ..Default::default() },
        );
    }
}

struct ClusterFacts<'a>(&'a Master);

impl Cluster for ClusterFacts<'_> {
    fn leader_node_id(&self) -> u64 {
        self.0.identity.node_id
    }

    fn leader_host(&self) -> &str {
        self.0.leader_host()
    }

    fn host_of(&self, agent: &AgentId) -> Option<&str> {
        self.0.find_agent_host(agent)
    }

    fn count_reachable_agents(&self) -> usize {
        self.0.registry.reachable_agents()
    }

    fn is_unreachable(&self, agent: &AgentId) -> bool {
        self.0.registry.agent_index.unreachable.contains(agent)
    }

    fn is_connected(&self, agent: &AgentId) -> bool {
        self.0.reregistrations.connected.contains(agent)
    }

    fn is_responsive(&self, agent: &AgentId) -> bool {
        self.0.is_agent_responsive(agent)
    }

    fn has_just_called(&self, agent: &AgentId) -> bool {
        let session = self.0.agents.get(agent);
        session.is_some_and(|session| self.0.now.cluster_ms < session.last_call_ms + MAX_PROBED_SILENCE_MS)
    }

    fn list_agents_after(&self, last: Option<&AgentId>) -> impl Iterator<Item = &AgentId> {
        self.0.rotate_agents(last.cloned())
    }

    fn is_other_agent_offered(&self, agent: &AgentId) -> bool {
        self.0.allocator.offerable_agents().any(|other| other.id() != agent)
    }

    fn unreachable_after_ms(&self) -> u64 {
        self.0.agent_timeout_ms()
    }

    fn has_driver(&self, name: &str) -> bool {
        self.0.registry.driver(name).is_some_and(|driver| !driver.has_ended())
    }

    fn is_fenced(&self, name: &str) -> bool {
        let registry = &self.0.registry;
        registry.driver(name).is_some_and(|driver| allows_suspicion(registry, driver))
    }

    fn find_run(&self, name: &str) -> Option<DriverRun<'_>> {
        let master = self.0;
        let driver = master.registry.driver(name).filter(|driver| relocation::is_launched(driver))?;

        let previous = driver.attempts.iter().rev().nth(1).and_then(|attempt| attempt.agent_id.as_ref());
        let has_moved = previous.is_some_and(|agent| agent.value() != driver.agent_id);
        let is_inherited = has_moved && driver.launched_ms <= master.lead_since_ms();

        Some(DriverRun {
            generation: driver.generation,
            agent: AgentId::from(driver.agent_id.as_str()),
            role: driver.spec.as_ref()?.role(),
            min_wait_ms: relocation::min_wait_ms(&master.registry, &master.config, driver),
            inherited_move_age_ms: is_inherited
                .then(|| master.now.cluster_ms.saturating_sub(driver.launched_ms)),
        })
    }

    fn has_room(&self, name: &str, is_allowed: impl Fn(&AgentId) -> bool) -> bool {
        let Master { registry, allocator, .. } = self.0;
        registry
            .driver(name)
            .is_some_and(|driver| relocation::has_room(registry, allocator, driver, is_allowed))
    }
}
