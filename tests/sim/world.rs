//! The simulated cluster: its components, its clock and the main event loop. The loop only dispatches; each component's
//! behavior is in its own module.

use std::collections::BTreeMap;
use std::rc::Rc;

use tepui_proto::tepui::operator;
use tepui_scheduler_core as core;
use tepui_scheduler_core::Envelope;

use super::agenda::{Agenda, MS, Micros, SECOND};
use super::agents::SimAgent;
use super::checks::{Checks, FULL_CHECK, Violation};
use super::drivers::SimDriver;
use super::event::Event;
use super::executors::SimExecutor;
use super::frameworks::SimFramework;
use super::log::Members;
use super::masters::Node;
use super::members::Replacement;
use super::network::{Network, Place};
use super::operators::Operator;
use super::tasks::Ledger;
use super::trace::Trace;
use super::truth::Truth;
use super::{Chance, Report, Settings};

/// A simulated cluster.
pub(crate) struct World {
    pub(crate) settings: Settings,
    pub(crate) now: Micros,
    pub(crate) chance: Chance,
    pub(crate) agenda: Agenda<Event>,
    pub(crate) network: Network,
    pub(crate) replacement: Option<Replacement>,
    /// Proposals of a deposed leader that may still reappear.
    pub(crate) late: Vec<Rc<Envelope>>,
    pub(crate) nodes: Vec<Node>,
    pub(crate) agents: Vec<SimAgent>,
    pub(crate) frameworks: Vec<SimFramework>,
    pub(crate) drivers: Vec<SimDriver>,
    /// Every executor process ever started.
    pub(crate) executors: Vec<SimExecutor>,
    pub(crate) connections: u64,
    pub(crate) ledger: Ledger,
    pub(crate) truth: Truth,
    pub(crate) operator: Operator,
    /// Whether the stateful frameworks release all reservations and volumes at the end.
    pub(crate) tidy: bool,
    pub(crate) checks: Checks,
    pub(crate) report: Report,
    /// The fault phase is still running.
    pub(crate) faulty: bool,
    pub(crate) processes: usize,
    /// The last number assigned to a call without a stream. `answers` holds the caller and number of each pending one.
    pub(crate) numbers: u64,
    pub(crate) answers: BTreeMap<(usize, u64, core::RequestId), (Place, u64)>,
    pub(crate) trace: Trace,
}

impl World {
    pub(crate) fn new(seed: u64, settings: Settings, trace: Trace) -> Self {
        let mut chance = Chance::new(seed);
        let members: Members = (0..settings.masters).collect();
        let nodes = members.iter().map(|index| Node::new(*index, members.clone())).collect();
        let agents = (0..settings.agents).map(|index| SimAgent::new(index, &mut chance)).collect();
        let plain = (0..settings.frameworks).map(|index| SimFramework::new(index, &settings));
        let keepers = (0..settings.keepers).map(|index| SimFramework::keeper(index, &settings));
        let frameworks = plain.chain(keepers).collect();
        World {
            now: 0,
            chance,
            agenda: Agenda::new(),
            network: Network::default(),
            replacement: None,
            late: Vec::new(),
            nodes,
            agents,
            frameworks,
            drivers: Vec::new(),
            executors: Vec::new(),
            connections: 0,
            ledger: Ledger::default(),
            truth: Truth::default(),
            operator: Operator::default(),
            tidy: !seed.is_multiple_of(2),
            checks: Checks::default(),
            report: Report { seed, ..Report::default() },
            faulty: true,
            processes: 0,
            numbers: 0,
            answers: BTreeMap::new(),
            trace,
            settings,
        }
    }

    /// Returns the simulated time in milliseconds.
    pub(crate) fn now_ms(&self) -> u64 {
        self.now / MS
    }

    /// Returns the wall-clock time: a fixed start in 2026 plus the simulated time.
    pub(crate) fn wall_ms(&self) -> u64 {
        1_790_000_000_000 + self.now_ms()
    }

    /// Schedules an event after `delay`.
    pub(crate) fn after(&mut self, delay: Micros, event: Event) {
        self.agenda.push(self.now + delay, event);
    }

    /// Returns the extra delay of messages to or from this endpoint.
    pub(crate) fn slowness(&mut self, place: Place) -> Micros {
        match self.address(place) {
            Place::Agent(agent) if self.agents[agent].slow_until > self.now => {
                self.chance.between(100, 3_000) * MS
            }
            _other => 0,
        }
    }

    /// Returns a random network delay.
    pub(crate) fn latency(&mut self) -> Micros {
        if self.chance.percent(3) {
            self.chance.between(20 * MS, 200 * MS)
        } else {
            self.chance.between(100, 3 * MS)
        }
    }

    /// Adds a line to the text trace, if that is enabled.
    pub(crate) fn note(&self, line: impl FnOnce() -> String) {
        if self.trace.tells() {
            self.trace.tell(format!("{:>10.3} s  {}", self.now as f64 / SECOND as f64, line()));
        }
    }

    /// Runs until the cluster has settled.
    ///
    /// # Errors
    /// The first invariant violation.
    pub(crate) fn run(mut self) -> Result<Report, Violation> {
        self.begin();
        let fault_end = self.settings.fault_ms * MS;
        let deadline = fault_end + self.settings.settle_ms * MS;
        while let Some((at, event)) = self.agenda.pop() {
            self.now = self.now.max(at);
            if self.faulty && self.now >= fault_end {
                self.stop_faults();
            }
            if let Err(what) = self.step(event) {
                return Err(self.violation(what));
            }
            if self.report.inputs.is_multiple_of(FULL_CHECK) {
                self.check_all();
            }
            if !self.faulty && self.report.inputs.is_multiple_of(64) && self.settled() {
                break;
            }
            if self.now > deadline {
                let what = self.unsettled();
                return Err(self.violation(format!("not settled in time: {what}")));
            }
        }
        self.check_all_anew();
        if let Err(what) = self.check_end() {
            return Err(self.violation(what));
        }
        self.report.simulated_ms = self.now_ms();
        let state = match super::masters::through_snapshot(self.registry()) {
            Ok((read, state)) if read == *self.registry() => state,
            Ok(_) => return Err(self.violation("the final snapshot does not round-trip".to_owned())),
            Err(what) => return Err(self.violation(format!("the final snapshot: {what}"))),
        };
        self.trace.mix_bytes(&state);
        self.report.trace = self.trace.hash();
        self.report.entries = self.checks.committed.len() as u64;
        self.report.conversions = self.truth.conversions;
        self.report.drains = self.truth.fleet.drains;
        self.report.gone_agents = self.truth.fleet.gone.len() as u64;
        self.report.times_down = self.truth.fleet.times_down;
        Ok(self.report)
    }

    fn violation(&self, what: String) -> Violation {
        Violation { seed: self.report.seed, at_ms: self.now_ms(), what, history: Vec::new() }
    }

    fn begin(&mut self) {
        self.after(0, Event::Raft);
        for node in 0..self.nodes.len() {
            self.after(0, Event::MasterTick { node, life: 0, wish: None });
        }
        for agent in 0..self.agents.len() {
            let delay = self.chance.between(0, 2_000) * MS;
            self.after(delay, Event::RestartAgent { agent, life: 0 });
        }
        for framework in 0..self.frameworks.len() {
            let delay = self.chance.between(0, 3_000) * MS;
            self.after(delay, Event::RestartFramework { framework, life: 0 });
        }
        self.after(SECOND, Event::Submit);
        self.after(3 * SECOND, Event::OperatorStep);
        let delay = self.chance.between(1, 2 * self.settings.fault_interval_ms) * MS;
        self.after(delay, Event::Fault);
    }

    fn step(&mut self, event: Event) -> Result<(), String> {
        self.report.inputs += 1;
        self.trace.mix(self.now);
        for word in event.words() {
            self.trace.mix(word);
        }
        match event {
            Event::Raft => self.raft(),
            Event::Peer { from, to, life, term, message } => self.peer_hears(from, to, life, term, *message),
            Event::Synced { node, life, length, cuts } => self.synced(node, life, length, cuts),
            Event::Replicate { node, life } => self.replicate(node, life),
            Event::PowerLoss { node, life } => self.power_loss(node, life),
            Event::Stray { node, life, stream, call } => self.stray_call(node, life, stream, *call),
            Event::MasterInput { node, life, input } => self.master_input(node, life, *input),
            Event::MasterTick { node, life, wish } => self.master_tick(node, life, wish),
            Event::RestartMaster { node, life } => self.restart_master(node, life),
            Event::ToClient { stream, message } => self.client_hears(stream, message),
            Event::ToMaster { stream, message } => self.master_hears(stream, message),
            Event::ClientNotices { stream } => self.client_notices(stream),
            Event::MasterNotices { stream } => self.master_notices(stream),
            Event::Operator { node, life, from, number, call, token } => {
                self.operator_arrives(node, life, from, number, *call, token)
            }
            Event::Answer { to, number, reply } => self.answered(to, number, Some(*reply)),
            Event::NoAnswer { to, number } => self.answered(to, number, None),
            Event::AgentSearch { agent, life } => self.agent_search(agent, life),
            Event::AgentInput { agent, life, input } => self.agent_input(agent, life, *input),
            Event::AgentTick { agent, life, wish } => self.agent_tick(agent, life, wish),
            Event::Durable { agent, life, id, record } => self.durable(agent, life, id, *record),
            Event::Start { agent, life, launch } => self.start_process(agent, life, *launch),
            Event::ProcessEnd { agent, number, status } => self.process_end(agent, number, status),
            Event::ExecutorStart { agent, life, launch } => self.executor_start(agent, life, *launch),
            Event::Executor { number, what } => self.executor_happens(number, what),
            Event::ShowVolumes { agent, life, show } => self.volumes_shown(agent, life, *show),
            Event::RestartAgent { agent, life } => self.restart_agent(agent, life),
            Event::FrameworkSearch { framework, life } => self.framework_search(framework, life),
            Event::FrameworkStep { framework, life } => self.framework_step(framework, life),
            Event::Acknowledge { framework, life, stream, status } => {
                self.acknowledge(framework, life, stream, &status)
            }
            Event::AcknowledgeOperation { framework, life, stream, status } => {
                self.acknowledge_operation(framework, life, stream, &status)
            }
            Event::RestartFramework { framework, life } => self.restart_framework(framework, life),
            Event::DriverStep { number } => self.driver_step(number),
            Event::Submit => self.submit(),
            Event::OperatorStep => self.operator_step(),
            Event::Fault => self.fault(),
            Event::Heal => {
                self.note(|| "the network heals".to_owned());
                self.network.heal();
                Ok(())
            }
            Event::AgentDies { agent, life } => self.agent_dies(agent, life),
            Event::HostIsBack { agent } => {
                self.network.away.remove(&agent);
                Ok(())
            }
        }
    }

    /// Submits the run's supervised driver.
    fn submit(&mut self) -> Result<(), String> {
        let spec = super::drivers::spec();
        self.numbers += 1;
        let number = self.numbers;
        // Retry until a leader accepts. Submitting the same spec is idempotent.
        if !self.checks.submitted {
            let call = core::OperatorCall::SubmitDriver(spec);
            if let Some(node) = self.serving_node() {
                self.call_operator(node, Place::Driver(usize::MAX), number, call, None);
            }
            self.after(3 * SECOND, Event::Submit);
        }
        Ok(())
    }

    /// Sends an operator call to a master. The response or the timeout arrives as an event.
    pub(crate) fn call_operator(
        &mut self,
        node: usize,
        from: Place,
        number: u64,
        call: core::OperatorCall,
        token: Option<String>,
    ) {
        let life = self.nodes[node].life;
        let delay = self.latency();
        self.after(2 * SECOND, Event::NoAnswer { to: from, number });
        if !self.network.reaches(self.address(from), Place::Master(node)) {
            return;
        }
        // Simulate an intermediary that retries a request which it considers lost.
        if self.faulty && matches!(call, core::OperatorCall::StateCas(_)) && self.chance.percent(5) {
            self.report.count("write duplicated");
            let (call, token) = (Box::new(call.clone()), token.clone());
            let late = delay + self.chance.between(1, 3_000) * MS;
            self.after(late, Event::Operator { node, life, from, number, call, token });
        }
        self.after(delay, Event::Operator { node, life, from, number, call: Box::new(call), token });
    }

    /// Maps a driver process to its agent, whose connectivity it shares. The operator is always reachable.
    pub(crate) fn address(&self, place: Place) -> Place {
        match place {
            Place::Driver(number) => {
                self.drivers.get(number).map_or(place, |driver| Place::Agent(driver.agent))
            }
            Place::Master(_) | Place::Agent(_) | Place::Framework(_) | Place::Operator => place,
        }
    }

    fn answered(&mut self, to: Place, number: u64, reply: Option<core::Reply>) -> Result<(), String> {
        if to == Place::Operator {
            return self.operator_answered(number, reply);
        }
        let Place::Driver(driver) = to else { return Ok(()) };
        if driver == usize::MAX {
            if let Some(core::Reply::Operator(operator::Response { submit_driver: Some(_), .. })) = reply {
                self.checks.submitted = true;
            } else if let Some(core::Reply::Rejected { status: 400..500, reason }) = reply {
                return Err(format!("the driver submission was rejected: {reason}"));
            }
            return Ok(());
        }
        self.driver_answered(driver, number, reply)
    }
}
