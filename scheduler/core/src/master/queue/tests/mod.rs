//! Tests of the queue, and their fixture: a cluster whose agents obey, and whose frameworks use only directed offers.

mod claims;
mod early_allocation;
mod pieces;
mod preemption;
mod quotas;

use std::collections::BTreeMap;

use tepui_proto::resources::Resources;
use tepui_proto::sharing::{TaskTraits, Workload};
use tepui_proto::tepui::agent_link::AgentTask;
use tepui_proto::tepui::sharing::Demand;
use tepui_proto::v1::scheduler::{Call, call};
use tepui_proto::v1::{self, TaskState};

use super::{DemandState, WaitReason};
use crate::master::{OperatorCall, Reply};
use crate::status::seconds;
use crate::testing::{AgentPeer, FrameworkPeer, Harness, framework_info, resources, task};

const STEP_MS: u64 = 100;

/// Some tasks that a framework wants to run. They are named `NAME.0`, `NAME.1` and so on.
#[derive(Clone)]
struct Work {
    demand: Demand,
    cpus: u32,
    traits: TaskTraits,
    launched: u32,
}

fn batch(name: &str, count: u32, cpus: u32) -> Work {
    let mut traits = TaskTraits::new(Workload::Batch);
    traits.demand = Some(name.to_owned());
    let demand = Demand { name: Some(name.to_owned()), count: Some(count), ..Demand::default() };
    Work { demand, cpus, traits, launched: 0 }
}

impl Work {
    fn preemptible(mut self) -> Self {
        self.traits.preemptible = true;
        self
    }

    fn service(mut self) -> Self {
        self.traits.workload = Workload::Service;
        self.traits.movable = true;
        self.demand.service = Some(true);
        self
    }

    fn gang(mut self) -> Self {
        self.traits.gang.clone_from(&self.demand.name);
        self.demand.gang = Some(true);
        self
    }

    fn limited_to(mut self, seconds: u64) -> Self {
        self.traits.time_limit_ms = Some(seconds * 1_000);
        self.demand.time_limit_ms = self.traits.time_limit_ms;
        self
    }

    fn priority(mut self, priority: u32) -> Self {
        self.traits.priority = priority;
        self.demand.priority = Some(priority);
        self
    }

    fn resources(&self) -> String {
        format!("cpus:{};mem:{}", self.cpus, self.cpus * 32)
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Conduct {
    UsesDirectedOffers,
    DeclinesEverything,
    /// Keeps every offer, for the test to look at.
    Holds,
}

struct Team {
    peer: FrameworkPeer,
    conduct: Conduct,
    work: Vec<Work>,
    held: Vec<v1::Offer>,
    updates: Vec<v1::TaskStatus>,
}

struct Cluster {
    harness: Harness,
    agents: Vec<AgentPeer>,
    teams: BTreeMap<&'static str, Team>,
    /// The tasks that agents were told to kill, in that order. They run until `finish_kills`.
    killed: Vec<String>,
    updates: u64,
}

impl Cluster {
    fn new(cpus: &[u32]) -> Self {
        Self::with(Harness::new(), cpus)
    }

    fn with(mut harness: Harness, cpus: &[u32]) -> Self {
        let agents = cpus.iter().map(|cpus| harness.agent(&format!("cpus:{cpus};mem:4096"))).collect();
        Self { harness, agents, teams: BTreeMap::new(), killed: Vec::new(), updates: 0 }
    }

    fn team(&mut self, role: &'static str) -> &mut Team {
        self.teams.entry(role).or_insert_with(|| {
            let info = v1::FrameworkInfo { role: Some(role.to_owned()), ..framework_info(role) };
            let peer = self.harness.framework_with(info);
            Team {
                peer,
                conduct: Conduct::UsesDirectedOffers,
                work: Vec::new(),
                held: Vec::new(),
                updates: Vec::new(),
            }
        })
    }

    fn submit(&mut self, role: &'static str, work: Work) {
        self.team(role).work.push(work);
        self.state_demands(role);
    }

    /// Submits work that fits, and waits until it runs.
    fn start(&mut self, role: &'static str, work: Work) {
        let name = work.demand.name().to_owned();
        let count = work.demand.count() as usize;
        self.submit(role, work);
        self.run(2_000);
        assert_eq!(self.running(&name).len(), count, "{name}: {:?}", self.harness.master.local_view().queue);
    }

    fn state_demands(&mut self, role: &'static str) {
        let team = &self.teams[role];
        let to_request = |work: &Work| v1::Request {
            resources: resources(&work.resources()),
            tepui_demand: Some(work.demand.clone()),
            ..Default::default()
        };
        let request = Some(call::Request { requests: team.work.iter().map(to_request).collect() });
        let call = Call { r#type: Some(call::Type::Request as i32), request, ..Default::default() };
        assert_eq!(self.harness.send_call(&team.peer, call), Some(Reply::Accepted));
    }

    fn set_quota(&mut self, role: &str, guarantee: Option<f64>, limit: Option<f64>) {
        let cpus = |value: Option<f64>| {
            value.map(|value| ("cpus".to_owned(), v1::value::Scalar { value: Some(value) }))
        };
        let config = v1::quota::QuotaConfig {
            role: Some(role.to_owned()),
            guarantees: cpus(guarantee).into_iter().collect(),
            limits: cpus(limit).into_iter().collect(),
        };
        let call = OperatorCall::UpdateQuota { force: true, configs: vec![config] };
        assert_eq!(self.harness.operator(call, None), Some(Reply::Ok));
    }

    fn run(&mut self, ms: u64) {
        for _ in 0..ms / STEP_MS {
            self.harness.advance(STEP_MS);
            for role in self.teams.keys().copied().collect::<Vec<_>>() {
                self.serve_team(role);
            }
            for index in 0..self.agents.len() {
                self.serve_agent(index);
            }
        }
    }

    fn serve_team(&mut self, role: &'static str) {
        let peer = self.teams[role].peer.clone();
        let mut has_launched = false;
        for event in self.harness.events(&peer) {
            if let Some(status) = event.update.and_then(|update| update.status) {
                if status.uuid.is_some() {
                    self.harness.acknowledge(&peer, &status);
                }
                self.team(role).updates.push(status);
            }
            if let Some(rescind) = event.rescind {
                self.team(role).held.retain(|offer| offer.id != rescind.offer_id);
            }
            for offer in event.offers.unwrap_or_default().offers {
                has_launched |= self.answer_offer(role, &peer, offer);
            }
        }

        if has_launched {
            self.state_demands(role);
        }
    }

    fn answer_offer(&mut self, role: &'static str, peer: &FrameworkPeer, offer: v1::Offer) -> bool {
        let team = self.team(role);
        let work = team.work.iter_mut().find(|work| work.demand.name == offer.tepui_demand);
        match (team.conduct, work) {
            (Conduct::Holds, _) => team.held.push(offer),
            (Conduct::UsesDirectedOffers, Some(work)) => {
                let cpus = Resources::from_proto(&offer.resources).unwrap().scalar("cpus").to_f64();
                let mut tasks = Vec::new();
                for _ in 0..cpus as u32 / work.cpus {
                    let mut info =
                        task(&format!("{}.{}", work.demand.name(), work.launched), &work.resources());
                    work.traits.add_to(&mut info);
                    work.launched += 1;
                    work.demand.count = Some(work.demand.count() - 1);
                    tasks.push(info);
                }
                self.harness.accept(peer, &[&offer], tasks);
                return true;
            }
            _ => _ = self.harness.decline(peer, &offer, 3_600.0),
        }
        false
    }

    fn serve_agent(&mut self, index: usize) {
        if self.harness.is_closed(self.agents[index].connection) {
            return;
        }

        self.harness.pong(&self.agents[index]);
        for event in self.harness.agent_events(&self.agents[index]) {
            if let Some(kill) = event.kill_task {
                let id = kill.task_id.unwrap().value().to_owned();
                if !self.killed.contains(&id) {
                    self.killed.push(id);
                }
            }

            let Some(run) = event.run_task else { continue };
            let agent = &mut self.agents[index];
            let framework = run.framework.clone().unwrap();
            let id = run.task.as_ref().unwrap().task_id.as_ref().unwrap().value().to_owned();
            agent.accepted_launch_seq = run.launch_seq();
            agent.tasks.push(AgentTask {
                framework_id: framework.id.clone(),
                task: run.task,
                launch_seq: run.launch_seq,
                ..Default::default()
            });
            if !agent.frameworks.contains(&framework) {
                agent.frameworks.push(framework);
            }
            self.report(&id, TaskState::TaskRunning);
        }
    }

    fn report(&mut self, id: &str, state: TaskState) {
        let agent =
            self.agents.iter_mut().find(|agent| agent.tasks.iter().any(|own| id_of(own) == id)).unwrap();
        let own = agent.tasks.iter_mut().find(|own| id_of(own) == id).unwrap();
        self.updates += 1;
        let status = v1::TaskStatus {
            task_id: Some(v1::TaskId { value: Some(id.to_owned()) }),
            state: Some(state as i32),
            timestamp: Some(seconds(self.harness.now.wall_ms)),
            uuid: Some(u128::from(self.updates).to_be_bytes().to_vec().into()),
            ..Default::default()
        };
        own.state = Some(state as i32);
        own.latest_status = Some(status.clone());

        let framework = own.framework_id.clone();
        assert_eq!(self.harness.report_status(agent, framework, status, state), 202);
        if state.is_terminal() {
            agent.tasks.retain(|own| id_of(own) != id);
        }
    }

    fn finish(&mut self, id: &str) {
        self.report(id, TaskState::TaskFinished);
    }

    /// Ends the tasks that are being killed, and lets others take their place.
    fn finish_kills(&mut self) {
        for id in self.killed.clone() {
            if !self.running(&id).is_empty() {
                self.report(&id, TaskState::TaskKilled);
            }
        }
        self.run(500);
    }

    /// Returns the running tasks with this ID, or of the work or driver with this name, each with its agent's index.
    fn running(&self, name: &str) -> Vec<(usize, String)> {
        let all = self
            .agents
            .iter()
            .enumerate()
            .flat_map(|(index, agent)| agent.tasks.iter().map(move |own| (index, id_of(own))));
        let is_named =
            |id: &str| id == name || id.strip_prefix(name).is_some_and(|rest| rest.starts_with('.'));
        all.filter(|(_, id)| is_named(id)).map(|(index, id)| (index, id.to_owned())).collect()
    }

    fn state_of(&self, name: &str) -> DemandState {
        let queue = self.harness.master.local_view().queue;
        queue.entries.iter().find(|entry| *entry.key.name == *name).expect("a waiting demand").state.clone()
    }

    fn assert_waits(&self, name: &str, reason: WaitReason) {
        assert_eq!(self.state_of(name), DemandState::Waiting(reason));
    }

    /// Cuts an agent off for good, and waits until it is unreachable.
    fn lose_agent(&mut self, index: usize) {
        self.harness.break_stream(self.agents[index].connection);
        self.agents[index].tasks.clear();
        self.run(
            self.harness.config.agent_ping_interval_ms * u64::from(self.harness.config.agent_ping_timeouts),
        );
    }

    /// Elects a new leader, with which only the agents register again.
    fn fail_over(&mut self) {
        self.harness.elect();
        let mut agents = std::mem::take(&mut self.agents);
        for agent in &mut agents {
            self.reregister(agent);
        }
        self.agents = agents;
    }

    fn reregister(&mut self, agent: &mut AgentPeer) {
        let digest = agent.state_digest();
        self.harness.send_reregister(agent, digest);
        self.harness.advance(STEP_MS);
        if !self.harness.registry.is_agent_connected(&self.harness.registry.agents[&agent.id]) {
            self.harness.send_full_state(agent);
        }
    }

    fn resubscribe(&mut self, role: &'static str) {
        let peer = self.harness.resubscribe(&self.teams[role].peer);
        self.team(role).peer = peer;
        self.state_demands(role);
    }
}

fn id_of(task: &AgentTask) -> &str {
    task.task.as_ref().unwrap().task_id.as_ref().unwrap().value()
}
