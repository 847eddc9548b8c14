//! Convergence property test with well-behaved agents and frameworks, broken streams, lost proposals and leader
//! failures.
//!
//! Invariants must hold at every step, and the master and the agents must agree once the faults stop.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use proptest::prelude::*;
use tepui_proto::tepui::agent_link::event::Type as AgentEventType;
use tepui_proto::tepui::agent_link::{AgentTask, Event as AgentEvent, event};
use tepui_proto::v1::scheduler::event::Type as EventType;
use tepui_proto::v1::{self, TaskState};
use tepui_testkit::scale;

use crate::ids::AgentId;
use crate::master::{FleetCall, OperatorCall};
use crate::testing::{
    AgentPeer, FrameworkPeer, Harness, framework_info, reserve, reserved, task, unreserve, with_id,
};

type Key = (String, String);

/// A well-behaved agent: launches each task once, retries unacknowledged updates and responds to requests.
struct Agent {
    peer: AgentPeer,
    unacknowledged: BTreeMap<Key, v1::TaskStatus>,
    launched: BTreeSet<u64>,
}

struct Framework {
    peer: FrameworkPeer,
    offers: BTreeMap<String, v1::Offer>,
    /// Tasks for which it has received a terminal update.
    ended: BTreeSet<String>,
}

struct World {
    harness: Harness,
    agents: Vec<Agent>,
    frameworks: Vec<Framework>,
    uuids: u64,
    tasks: u64,
}

#[derive(Clone, Debug)]
enum Step {
    Launch { framework: usize, offers: usize, tasks: usize },
    Operate { framework: usize, launch: bool },
    Decline { framework: usize },
    Report { agent: usize, task: usize, state: TaskState },
    Kill { framework: usize, task: u64 },
    BreakAgent(usize),
    BreakFramework(usize),
    ReconnectAgent(usize),
    ReconnectFramework(usize),
    Teardown(usize),
    Reconcile(usize),
    Hold,
    Commit,
    Lose { unknown: bool },
    Elect,
    Advance(u64),
    Fleet(FleetStep),
}

/// An operator action.
#[derive(Clone, Debug)]
enum FleetStep {
    Drain {
        agent: usize,
        mark_gone: bool,
    },
    Activate {
        agent: usize,
        active: bool,
    },
    Gone(usize),
    /// Schedules the machines of the agents whose bits are set.
    Schedule(usize),
    Down(usize),
    Up(usize),
}

fn fleet_step() -> impl Strategy<Value = FleetStep> {
    let index = 0..3_usize;
    prop_oneof![
        3 => (index.clone(), any::<bool>()).prop_map(|(agent, mark_gone)| FleetStep::Drain { agent, mark_gone }),
        3 => (index.clone(), any::<bool>()).prop_map(|(agent, active)| FleetStep::Activate { agent, active }),
        1 => index.clone().prop_map(FleetStep::Gone),
        2 => (0..8_usize).prop_map(FleetStep::Schedule),
        1 => index.clone().prop_map(FleetStep::Down),
        2 => index.prop_map(FleetStep::Up),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    let index = 0..3_usize;
    let states = prop_oneof![
        2 => Just(TaskState::TaskRunning),
        2 => Just(TaskState::TaskFinished),
        1 => Just(TaskState::TaskFailed),
    ];
    prop_oneof![
        12 => (index.clone(), 1..3_usize, 1..3_usize)
            .prop_map(|(framework, offers, tasks)| Step::Launch { framework, offers, tasks }),
        6 => (index.clone(), any::<bool>())
            .prop_map(|(framework, launch)| Step::Operate { framework, launch }),
        2 => index.clone().prop_map(|framework| Step::Decline { framework }),
        16 => (index.clone(), 0..6_usize, states)
            .prop_map(|(agent, task, state)| Step::Report { agent, task, state }),
        2 => (index.clone(), 0..12_u64).prop_map(|(framework, task)| Step::Kill { framework, task }),
        1 => index.clone().prop_map(Step::BreakAgent),
        1 => index.clone().prop_map(Step::BreakFramework),
        8 => index.clone().prop_map(Step::ReconnectAgent),
        6 => index.clone().prop_map(Step::ReconnectFramework),
        1 => index.clone().prop_map(Step::Teardown),
        1 => index.prop_map(Step::Reconcile),
        2 => Just(Step::Hold),
        6 => Just(Step::Commit),
        1 => any::<bool>().prop_map(|unknown| Step::Lose { unknown }),
        1 => Just(Step::Elect),
        3 => fleet_step().prop_map(Step::Fleet),
        4 => prop_oneof![Just(20_u64), Just(100), Just(1_000), Just(7_000), Just(40_000)].prop_map(Step::Advance),
    ]
}

impl World {
    fn new() -> Self {
        let mut harness = Harness::new();
        let agents = (0..3)
            .map(|_| Agent {
                peer: harness.agent("cpus:4;mem:1024"),
                unacknowledged: BTreeMap::new(),
                launched: BTreeSet::new(),
            })
            .collect();
        let frameworks = (0..3).map(|number| framework(&mut harness, number)).collect();
        Self { harness, agents, frameworks, uuids: 0, tasks: 0 }
    }

    fn run_step(&mut self, step: &Step) {
        match step {
            Step::Launch { framework, offers, tasks } => self.launch(*framework, *offers, *tasks),
            Step::Operate { framework, launch } => self.operate(*framework, *launch),
            Step::Decline { framework } => {
                let entry = &mut self.frameworks[*framework];
                if let Some((_, offer)) = entry.offers.pop_first() {
                    self.harness.decline(&entry.peer, &offer, 1.0);
                }
            }
            Step::Report { agent, task, state } => self.report(*agent, *task, *state),
            Step::Kill { framework, task } => {
                let task = format!("t{}", self.tasks.saturating_sub(*task));
                self.harness.kill(&self.frameworks[*framework].peer, &task);
            }
            Step::BreakAgent(agent) => self.harness.break_stream(self.agents[*agent].peer.connection),
            Step::BreakFramework(entry) => self.harness.break_stream(self.frameworks[*entry].peer.connection),
            Step::ReconnectAgent(agent) => self.reconnect_agent(*agent),
            Step::ReconnectFramework(entry) => self.reconnect_framework(*entry),
            Step::Teardown(entry) => {
                self.harness.bare_call(&self.frameworks[*entry].peer, v1::scheduler::call::Type::Teardown);
            }
            Step::Reconcile(entry) => {
                self.harness.reconcile(&self.frameworks[*entry].peer, &[]);
            }
            Step::Hold => self.harness.hold(),
            Step::Commit => self.harness.commit(),
            Step::Lose { unknown } => self.harness.lose(*unknown),
            Step::Elect => {
                self.harness.held = false;
                self.harness.elect();
            }
            Step::Advance(ms) => self.harness.advance(*ms),
            Step::Fleet(step) => self.run_fleet_step(step),
        }
        self.handle_events();
        self.harness.registry.check_capacity();
    }

    /// Makes an operator call, which the master may reject.
    fn run_fleet_step(&mut self, step: &FleetStep) {
        let id = |agent: &usize| self.agents[*agent].peer.id.clone();
        let machine = |agent: usize| self.agents[agent].machine();
        let call = match step {
            FleetStep::Drain { agent, mark_gone } => {
                FleetCall::Drain { agent: id(agent), max_grace_ms: Some(5), mark_gone: *mark_gone }
            }
            FleetStep::Activate { agent, active: true } => FleetCall::Reactivate(id(agent)),
            FleetStep::Activate { agent, active: false } => FleetCall::Deactivate(id(agent)),
            FleetStep::Gone(agent) => FleetCall::MarkGone(id(agent)),
            FleetStep::Schedule(bits) => {
                let chosen = (0..self.agents.len()).filter(|agent| bits >> agent & 1 == 1);
                FleetCall::UpdateSchedule(schedule(chosen.map(machine).collect()))
            }
            FleetStep::Down(agent) => FleetCall::StartMaintenance(vec![machine(*agent)]),
            FleetStep::Up(agent) => FleetCall::StopMaintenance(vec![machine(*agent)]),
        };
        self.harness.operator(OperatorCall::Fleet(call), None);
    }

    /// Handles SHUTDOWN: kills all tasks. An agent that was marked gone restarts without an ID.
    fn on_shutdown(&mut self, agent: usize) {
        let keys: Vec<Key> = self.agents[agent].peer.tasks.iter().map(key_of).collect();
        for key in keys {
            self.terminate_task(agent, &key, TaskState::TaskKilled);
        }
        let entry = &mut self.agents[agent];
        if self.harness.registry.is_gone(&entry.peer.id) {
            entry.peer.id = AgentId::from("");
            entry.peer.boot_id = format!("again-{}", self.harness.next_id());
            entry.peer.accepted_launch_seq = 0;
            entry.peer.tasks.clear();
            entry.peer.frameworks.clear();
            entry.peer.resources.clear();
            entry.peer.resources_version = 0;
            entry.unacknowledged.clear();
            entry.launched.clear();
        }
    }

    /// Lets all agents and frameworks handle their pending events.
    fn handle_events(&mut self) {
        for _ in 0..4 {
            for agent in 0..self.agents.len() {
                while let Some(event) = self.harness.try_agent_event(&self.agents[agent].peer) {
                    self.on_agent_event(agent, event);
                }
            }
            for index in 0..self.frameworks.len() {
                while let Some(event) = self.harness.try_event(&self.frameworks[index].peer) {
                    self.on_framework_event(index, event);
                }
            }
        }
    }

    fn on_agent_event(&mut self, agent: usize, event: AgentEvent) {
        match event.r#type() {
            AgentEventType::Registered => {
                let id = event.registered.unwrap().agent_id.unwrap();
                self.agents[agent].peer.id = (&id).into();
                let again: Vec<_> = self.agents[agent].unacknowledged.clone().into_iter().collect();
                for (key, status) in again {
                    self.send(agent, &key, status);
                }
            }
            AgentEventType::RunTask => self.on_run_task(agent, *event.run_task.unwrap()),
            AgentEventType::KillTask => {
                let kill = event.kill_task.unwrap();
                let key =
                    (kill.framework_id.unwrap().value().to_owned(), kill.task_id.unwrap().value().to_owned());
                self.terminate_task(agent, &key, TaskState::TaskKilled);
            }
            AgentEventType::ShutdownFramework => {
                let framework = event.shutdown_framework.unwrap().value().to_owned();
                let keys = self.agents[agent].peer.tasks.iter().map(key_of);
                for key in keys.filter(|key| key.0 == framework).collect::<Vec<_>>() {
                    self.terminate_task(agent, &key, TaskState::TaskKilled);
                }
            }
            AgentEventType::Acknowledge => self.on_acknowledge(agent, event.acknowledge.unwrap()),
            AgentEventType::Reconcile => {
                let reconcile = event.reconcile.unwrap();
                let launch_seq = reconcile.launch_seq();
                let framework = reconcile.framework_id.unwrap().value().to_owned();
                let key = (framework, reconcile.task_id.unwrap().value().to_owned());
                let entry = &self.agents[agent];
                if !entry.peer.tasks.iter().any(|own| key_of(own) == key)
                    && !entry.unacknowledged.contains_key(&key)
                {
                    let undelivered = launch_seq > entry.peer.accepted_launch_seq;
                    let state = if undelivered { TaskState::TaskDropped } else { TaskState::TaskGone };
                    self.update(agent, &key, state);
                }
            }
            AgentEventType::Ping => self.harness.pong(&self.agents[agent].peer.clone()),
            AgentEventType::UpdateResources => {
                let update = event.update_resources.unwrap();
                let peer = &mut self.agents[agent].peer;
                if update.version() > peer.resources_version {
                    peer.resources_version = update.version();
                    peer.resources = update.resources;
                } else if update.version() == peer.resources_version {
                    assert_eq!(peer.resources, update.resources, "same version, different resources");
                }
            }
            AgentEventType::UpdateFramework
            | AgentEventType::Message
            | AgentEventType::ShutdownExecutor
            | AgentEventType::UpdateMasters => {}
            AgentEventType::TellAll => panic!("no agent sent a digest: {event:?}"),
            AgentEventType::Shutdown => self.on_shutdown(agent),
            // The harness intercepts these and compares them with the leader's state after every input.
            AgentEventType::UpdateDrain | AgentEventType::UpdateOperations => {
                panic!("the harness should have intercepted {event:?}")
            }
            AgentEventType::Unknown => panic!("unexpected {event:?}"),
        }
    }

    fn on_run_task(&mut self, agent: usize, run: event::RunTask) {
        let entry = &mut self.agents[agent];
        if run.launch_seq() <= entry.peer.accepted_launch_seq {
            return;
        }
        assert!(entry.launched.insert(run.launch_seq()), "launched twice");
        entry.peer.accepted_launch_seq = run.launch_seq();
        let framework = run.framework.unwrap();
        entry.peer.tasks.push(AgentTask {
            framework_id: framework.id.clone(),
            task: run.task,
            launch_seq: run.launch_seq,
            state: Some(TaskState::TaskStaging as i32),
            ..Default::default()
        });
        entry.peer.frameworks.retain(|known| known.id != framework.id);
        entry.peer.frameworks.push(framework);
    }

    fn on_acknowledge(&mut self, agent: usize, acknowledged: event::Acknowledge) {
        let key = (
            acknowledged.framework_id.unwrap().value().to_owned(),
            acknowledged.task_id.unwrap().value().to_owned(),
        );
        let entry = &mut self.agents[agent];
        if entry.unacknowledged.get(&key).is_some_and(|status| status.uuid == acknowledged.uuid) {
            let status = entry.unacknowledged.remove(&key).unwrap();
            if status.state().is_terminal() {
                entry.peer.tasks.retain(|own| key_of(own) != key);
            }
        }
    }

    fn on_framework_event(&mut self, index: usize, event: v1::scheduler::Event) {
        let framework = &mut self.frameworks[index];
        match event.r#type() {
            EventType::Offers => {
                for offer in event.offers.unwrap().offers {
                    framework.offers.insert(offer.id.as_ref().unwrap().value().to_owned(), offer);
                }
            }
            EventType::Rescind => {
                framework.offers.remove(event.rescind.unwrap().offer_id.unwrap().value());
            }
            EventType::Update => {
                let status = event.update.unwrap().status.unwrap();
                let peer = framework.peer.clone();
                if status.uuid.is_some() {
                    if status.state().is_terminal() {
                        framework.ended.insert(status.task_id.as_ref().unwrap().value().to_owned());
                    }
                    self.harness.acknowledge(&peer, &status);
                }
            }
            EventType::Error => {
                let message = event.error.unwrap().message.unwrap();
                if message.contains("removed") {
                    *framework = self::framework(&mut self.harness, index);
                }
            }
            _ => {}
        }
    }

    fn launch(&mut self, framework: usize, offers: usize, tasks: usize) {
        self.harness.advance(20);
        self.handle_events();
        let entry = &mut self.frameworks[framework];
        let Some((_, first)) = entry.offers.pop_first() else { return };
        let mut used = vec![first];
        while used.len() < offers {
            let Some((_, more)) = entry.offers.pop_first() else { break };
            used.push(more);
        }
        let infos = (0..tasks).map(|_| {
            self.tasks += 1;
            task(&format!("t{}", self.tasks), "cpus:1;mem:100")
        });
        let infos = infos.collect();
        let peer = entry.peer.clone();
        self.harness.accept(&peer, &used.iter().collect::<Vec<_>>(), infos);
    }

    /// Unreserves an offered reservation or makes a new one, optionally followed by a launch that needs it.
    fn operate(&mut self, framework: usize, launch: bool) {
        self.harness.advance(20);
        self.handle_events();
        let entry = &mut self.frameworks[framework];
        let Some((_, offer)) = entry.offers.pop_first() else { return };
        let role = entry.peer.info.role().to_owned();
        let own = reserved("cpus:1", &[&role]);
        let held = offer.resources.iter().any(|entry| entry.reservation.is_some() && entry.name() == "cpus");
        let change = if held { unreserve(own.clone()) } else { reserve(own.clone()) };
        let mut operations = vec![with_id(&format!("o{}", self.tasks), change)];
        if launch {
            self.tasks += 1;
            let mut info = task(&format!("t{}", self.tasks), "cpus:1");
            info.resources = own;
            info.agent_id = offer.agent_id.clone();
            operations.push(crate::testing::launch(vec![info]));
        }
        let peer = entry.peer.clone();
        self.harness.accept_with(&peer, &[&offer], operations, Some(1.0));
    }

    fn report(&mut self, agent: usize, task: usize, state: TaskState) {
        let own = self.agents[agent].peer.tasks.get(task).cloned();
        if let Some(own) = own {
            let key = key_of(&own);
            if state.is_terminal() {
                self.terminate_task(agent, &key, state);
            } else if !own.state().is_terminal() && !self.agents[agent].unacknowledged.contains_key(&key) {
                self.update(agent, &key, state);
            }
        }
    }

    fn terminate_task(&mut self, agent: usize, key: &Key, state: TaskState) {
        let own = self.agents[agent].peer.tasks.iter().find(|own| key_of(own) == *key);
        if own.is_some_and(|own| !own.state().is_terminal()) {
            self.update(agent, key, state);
        }
    }

    fn update(&mut self, agent: usize, key: &Key, state: TaskState) {
        self.uuids += 1;
        let mut uuid = [0; 16];
        uuid[..8].copy_from_slice(&self.uuids.to_be_bytes());
        let status = v1::TaskStatus {
            task_id: Some(v1::TaskId { value: Some(key.1.clone()) }),
            state: Some(state as i32),
            source: Some(v1::task_status::Source::Agent as i32),
            uuid: Some(Bytes::copy_from_slice(&uuid)),
            ..Default::default()
        };
        let entry = &mut self.agents[agent];
        if let Some(own) = entry.peer.tasks.iter_mut().find(|own| key_of(own) == *key) {
            own.state = Some(state as i32);
            own.latest_status = Some(status.clone());
        }
        entry.unacknowledged.insert(key.clone(), status.clone());
        self.send(agent, key, status);
    }

    fn send(&mut self, agent: usize, key: &Key, status: v1::TaskStatus) {
        let framework_id = Some(v1::FrameworkId { value: Some(key.0.clone()) });
        let (peer, latest) = (self.agents[agent].peer.clone(), status.state());
        self.harness.report_status(&peer, framework_id, status, latest);
    }

    fn reconnect_agent(&mut self, agent: usize) {
        let mut peer = self.agents[agent].peer.clone();
        if self.harness.is_closed(peer.connection) {
            self.harness.send_register(&mut peer);
            self.agents[agent].peer = peer;
        }
    }

    fn reconnect_framework(&mut self, index: usize) {
        if self.harness.is_closed(self.frameworks[index].peer.connection) {
            let info = self.frameworks[index].peer.info.clone();
            self.frameworks[index].peer = self.harness.subscribe(info, None);
            self.frameworks[index].offers.clear();
        }
    }

    /// Stops the faults: reconnects all clients and lets all updates be delivered and acknowledged.
    fn heal(&mut self) {
        if self.harness.held {
            self.harness.commit();
        }
        // Proposals of unknown outcome stay charged until the leadership ends.
        self.harness.elect();
        let down = self.harness.registry.maintenance.down.clone();
        if !down.is_empty() {
            self.harness.operator(OperatorCall::Fleet(FleetCall::StopMaintenance(down)), None);
        }
        for _ in 0..8 {
            for agent in 0..self.agents.len() {
                self.reconnect_agent(agent);
            }
            for index in 0..self.frameworks.len() {
                self.reconnect_framework(index);
            }
            self.handle_events();
            self.harness.advance(1_000);
            self.handle_events();
            for agent in 0..self.agents.len() {
                for (key, status) in self.agents[agent].unacknowledged.clone() {
                    self.send(agent, &key, status);
                }
            }
            self.handle_events();
        }
        self.harness.advance(1_000);
    }

    fn check_agreement(&self) {
        let registry = &self.harness.registry;
        let mut running = BTreeSet::new();
        for agent in &self.agents {
            let waiting: Vec<_> =
                agent.unacknowledged.iter().map(|(key, entry)| (key, entry.state())).collect();
            assert!(waiting.is_empty(), "unacknowledged updates {waiting:?} on {}", agent.peer.id);
            let record = registry.agents.get(&agent.peer.id).expect("the agent is known");
            assert!(registry.is_agent_connected(record), "agent {} is not connected", agent.peer.id);
            let made = crate::conversion::converted_part(&crate::registry::unallocated(record.total()));
            assert_eq!(agent.peer.resources, made.to_proto(), "reservations on {}", agent.peer.id);
            let drained = record.drain.as_ref().is_none_or(|drain| drain.drained);
            assert!(drained, "agent {} is not drained after all acknowledgements", agent.peer.id);
            for own in &agent.peer.tasks {
                assert!(!own.state().is_terminal(), "{:?} is terminal but was not removed", key_of(own));
                running.insert(key_of(own));
            }
        }
        let known: BTreeSet<Key> =
            registry.tasks.keys().map(|key| (key.framework.to_string(), key.task.to_string())).collect();
        assert_eq!(known, running, "the registry and the agents have different tasks");
        for entry in &self.frameworks {
            for task in &entry.ended {
                assert!(
                    !running.contains(&(entry.peer.id.to_string(), task.clone())),
                    "{task} runs after its end"
                );
            }
        }
    }
}

impl Agent {
    fn machine(&self) -> v1::MachineId {
        v1::MachineId { hostname: self.peer.info.hostname.clone(), ip: None }
    }
}

fn schedule(machine_ids: Vec<v1::MachineId>) -> v1::maintenance::Schedule {
    let start = Some(v1::TimeInfo { nanoseconds: Some(1) });
    let unavailability = Some(v1::Unavailability { start, duration: None });
    let window = v1::maintenance::Window { machine_ids, unavailability };
    let windows = if window.machine_ids.is_empty() { Vec::new() } else { vec![window] };
    v1::maintenance::Schedule { windows }
}

fn framework(harness: &mut Harness, number: usize) -> Framework {
    let id = format!("f{number}-{}", harness.next_id());
    let mut info = framework_info(&id);
    info.id = Some(v1::FrameworkId { value: Some(id) });
    info.role = Some(format!("r{number}"));
    let peer = harness.subscribe(info, None);
    Framework { peer, offers: BTreeMap::new(), ended: BTreeSet::new() }
}

fn key_of(task: &AgentTask) -> Key {
    let framework = task.framework_id.as_ref().unwrap().value().to_owned();
    (framework, task.task.as_ref().unwrap().task_id.as_ref().unwrap().value().to_owned())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: scale(6, 60), max_shrink_iters: 20_000, ..ProptestConfig::default() })]

    #[test]
    fn invariants_hold_and_state_converges_after_faults(steps in prop::collection::vec(step(), 1..100)) {
        let mut world = World::new();
        world.handle_events();
        for step in &steps {
            world.run_step(step);
        }
        world.heal();
        world.check_agreement();
    }
}

#[test]
fn a_removal_that_fails_to_commit_is_not_reported() {
    let mut world = World::new();
    world.handle_events();
    for step in [
        Step::Launch { framework: 2, offers: 1, tasks: 1 },
        Step::Hold,
        Step::Teardown(2),
        Step::BreakFramework(2),
        Step::ReconnectFramework(2),
        Step::Lose { unknown: false },
        Step::Report { agent: 1, task: 0, state: TaskState::TaskRunning },
    ] {
        world.run_step(&step);
    }
    world.heal();
    world.check_agreement();
}
