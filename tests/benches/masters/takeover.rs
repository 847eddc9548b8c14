//! Leader takeover benchmark on a large registry. Measures the length of event loop turns until the new leader serves,
//! while thousands of agents re-register, and until the first offers are sent.
//!
//! Proposals commit immediately, so only the master core is measured.

use std::collections::VecDeque;
use std::time::Instant;

use nix::time::{ClockId, clock_gettime};
use tepui_proto::tepui::agent_link::{AgentTask, Call, call};
use tepui_proto::v1::{self, TaskState, scheduler};
use tepui_scheduler_core::{Config, Effect, Input, Master, MasterIdentity, Now, Registry};

use super::synthetic_registry::{
    ClusterSize, SyntheticCluster, agent_id, agent_info, framework_id, status, task,
};

/// Number of registrations that the event loop accepts in one turn, before their entries are applied.
const BATCH_SIZE: usize = 64;

type Line = (String, &'static str, &'static str, Vec<f64>);

pub(crate) struct TakeoverBench {
    size: ClusterSize,
    master: Master,
    registry: Registry,
    now: Now,
    wake_ms: Option<u64>,
    offers: usize,
    /// Wall-clock time and thread CPU time of each turn in the current phase, in milliseconds.
    turns: Vec<(f64, f64)>,
}

impl TakeoverBench {
    pub(crate) fn new(cluster: SyntheticCluster, size: ClusterSize) -> TakeoverBench {
        let registry = cluster.into_registry();
        TakeoverBench {
            size,
            master: Master::new(Config::default()),
            now: Now { cluster_ms: registry.cluster_ms, wall_ms: registry.wall_ms },
            registry,
            wake_ms: None,
            offers: 0,
            turns: Vec::new(),
        }
    }

    /// Measures the phases in sequence.
    pub(crate) fn run(mut self) -> Vec<Line> {
        let mut lines = Vec::new();
        let size = self.size.name();
        self.phase(&mut lines, &format!("elected, until it serves, {size}"), |bench| {
            let identity = MasterIdentity { master_id: "m2".to_owned(), node_id: 2, ..Default::default() };
            bench.feed([Input::Elected { registry: bench.registry.clone(), identity, seed: [7; 32] }]);
            assert!(bench.master.is_serving(), "the master must be serving, as proposals commit immediately");
        });
        self.phase(&mut lines, "a framework subscribes", |bench| bench.subscribe(0));
        self.phase(&mut lines, "what is left to do behind the election", Self::tick_until_idle);
        let reregistering = self.size.reregistering;
        let what = format!("{reregistering} agents come back with {} tasks each", self.size.tasks_per_agent);
        self.phase(&mut lines, &what, |bench| {
            for first in (0..reregistering).step_by(BATCH_SIZE) {
                let (size, last) = (bench.size, (first + BATCH_SIZE).min(reregistering));
                bench.feed((first..last).map(|agent| register(size, agent)));
            }
        });
        self.phase(&mut lines, "until the first offers", |bench| {
            while bench.offers == 0 {
                bench.tick();
            }
        });
        self.phase(&mut lines, "until all that is free is offered", Self::tick_until_idle);
        lines
    }

    fn phase(&mut self, lines: &mut Vec<Line>, what: &str, work: impl FnOnce(&mut Self)) {
        self.turns.clear();
        let start = Instant::now();
        work(self);
        let elapsed_ms = start.elapsed().as_secs_f64() * 1e3;
        let (longest, busiest) = self
            .turns
            .iter()
            .fold((0.0, 0.0), |max: (f64, f64), turn| (max.0.max(turn.0), max.1.max(turn.1)));
        lines.push((format!("{what}: in all"), "ms", "", vec![elapsed_ms]));
        let turns = self.turns.len();
        lines.push((format!("{what}: longest of {turns} turns"), "ms", "<= 10", vec![longest]));
        lines.push((format!("{what}: highest CPU time of {turns} turns"), "ms", "", vec![busiest]));
    }

    /// Feeds the inputs of one event loop turn, then the applied results of their proposals as one batch.
    fn feed(&mut self, inputs: impl IntoIterator<Item = Input>) {
        let mut inputs: VecDeque<Input> = inputs.into_iter().collect();
        while !inputs.is_empty() {
            let mut outcomes = Vec::new();
            for input in inputs.drain(..) {
                let mut effects = Vec::new();
                let (start, before) = (Instant::now(), thread_cpu_ms());
                self.master.handle(self.now, input, &mut effects);
                self.turns.push((start.elapsed().as_secs_f64() * 1e3, thread_cpu_ms() - before));
                for effect in effects {
                    match effect {
                        Effect::Propose { proposal, envelope } => {
                            outcomes.push((proposal, self.registry.apply(&envelope).0));
                        }
                        Effect::WakeAt { cluster_ms } => self.wake_ms = Some(cluster_ms),
                        Effect::ToFramework { event, .. } => {
                            self.offers += event.offers.map_or(0, |offers| offers.offers.len());
                        }
                        _ => {}
                    }
                }
            }
            if !outcomes.is_empty() {
                inputs.push_back(Input::Applied { registry: self.registry.clone(), outcomes });
            }
        }
    }

    fn tick(&mut self) {
        let at_ms = self.wake_ms.take().unwrap_or_default().max(self.now.cluster_ms + 1);
        self.now.cluster_ms = at_ms.min(self.now.cluster_ms + 1_000);
        self.feed([Input::Tick]);
    }

    /// Ticks until the next wake-up is more than half a second away.
    fn tick_until_idle(&mut self) {
        while self.wake_ms.is_some_and(|at_ms| at_ms <= self.now.cluster_ms + 500) {
            self.tick();
        }
    }

    fn subscribe(&mut self, number: usize) {
        let id = framework_id(number);
        let record = self.registry.frameworks.get(&id).and_then(|record| record.info.clone());
        let subscribe = scheduler::call::Subscribe { framework_info: record, ..Default::default() };
        let call = scheduler::Call {
            framework_id: Some(id.to_proto()),
            r#type: Some(scheduler::call::Type::Subscribe as i32),
            subscribe: Some(subscribe),
            ..Default::default()
        };
        let (stream_id, connection) = ("stream".to_owned(), 1);
        self.feed([Input::Subscribe { connection, stream_id, call, principal: None, driver_token: None }]);
    }
}

/// Returns the CPU time of this thread in milliseconds. Other processes do not inflate it.
fn thread_cpu_ms() -> f64 {
    let used = clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map(std::time::Duration::from);
    used.unwrap_or_default().as_secs_f64() * 1e3
}

fn register(size: ClusterSize, agent: usize) -> Input {
    let tasks = (0..size.tasks_per_agent).map(|index| {
        let (framework, info) = task(size, agent, index);
        let latest_status = Some(status(&info, TaskState::TaskRunning));
        AgentTask {
            framework_id: Some(framework.to_proto()),
            task: Some(info),
            launch_seq: Some(index as u64 + 1),
            state: Some(TaskState::TaskRunning as i32),
            unacknowledged: None,
            latest_status,
        }
    });
    let register = call::Register {
        boot_id: Some(format!("3c1de3b0-7d4f-4a7e-8a4c-{agent:012}")),
        agent_info: Some(v1::AgentInfo { id: None, ..agent_info(agent) }),
        tasks: tasks.collect(),
        version: Some("0.1.0".to_owned()),
        ip: Some("10.1.2.3".to_owned()),
        ..Default::default()
    };
    let call = Call {
        format: Some(1),
        r#type: Some(call::Type::Register as i32),
        agent_id: Some(agent_id(agent).to_proto()),
        accepted_launch_seq: Some(size.tasks_per_agent as u64 + 1),
        register: Some(register),
        ..Default::default()
    };
    Input::AgentRegister { connection: 1_000 + agent as u64, stream_id: format!("agent-{agent}"), call }
}
