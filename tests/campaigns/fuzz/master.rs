//! Fuzz target for the leading master's core, driven with well-formed random calls.
//!
//! The master may reject a call, but must respond to each exactly once and keep its accounting consistent. The test
//! harness and the core's own invariants are checked after every input.

use std::sync::Arc;

use tepui_proto::MediaType::Protobuf;
use tepui_proto::tepui::agent_link;
use tepui_proto::v1::{self, scheduler};
use tepui_proto::wire;
use tepui_scheduler_core::master::{Input, Reply};
use tepui_scheduler_testing::{AgentPeer, FrameworkPeer, Harness, framework_info};

use super::random::FuzzRng;
use super::schema::Schema;
use super::tree::generate_tree;
use super::{FuzzTarget, encoders};

/// Number of inputs after which the master is replaced by a fresh one.
const MAX_INPUTS_PER_MASTER: u32 = 300;

pub(super) struct MasterTarget {
    schema: Arc<Schema>,
    world: Option<World>,
}

struct World {
    harness: Harness,
    agents: Vec<AgentPeer>,
    peer: FrameworkPeer,
    offers: Vec<v1::Offer>,
    tasks: Vec<String>,
    inputs: u32,
}

impl MasterTarget {
    pub(super) fn new(schema: Arc<Schema>) -> MasterTarget {
        MasterTarget { schema, world: None }
    }
}

impl FuzzTarget for MasterTarget {
    fn name(&self) -> &str {
        "master"
    }

    fn generate(&mut self, seed: u64) -> Vec<u8> {
        seed.to_be_bytes().to_vec()
    }

    fn is_mutable(&self) -> bool {
        false
    }

    fn feed(&mut self, input: &[u8]) -> Result<String, String> {
        let mut rng = FuzzRng::from_bytes(input);
        // Take the world out, so that it is discarded after a panic.
        let mut world =
            self.world.take().filter(|world| world.inputs < MAX_INPUTS_PER_MASTER).unwrap_or_else(World::new);
        world.inputs += 1;
        let result = match rng.below(10) {
            0 => world.random_subscribe(&self.schema, &mut rng),
            1..=3 => world.random_agent_call(&self.schema, &mut rng),
            4 => {
                world.harness.advance(*rng.pick(&[1, 20, 100, 1_000, 5_000]));
                "time".to_owned()
            }
            _ => world.random_call(&self.schema, &mut rng),
        };
        world.collect_events();
        self.world = Some(world);
        Ok(result)
    }
}

impl World {
    fn new() -> World {
        let mut harness = Harness::new();
        let agents =
            vec![harness.agent("cpus:4;mem:1024;ports:[1-100]"), harness.agent("cpus:8;mem:2048;disk:10")];
        let peer = harness.framework_with(framework_info("f"));
        World { harness, agents, peer, offers: Vec::new(), tasks: Vec::new(), inputs: 0 }
    }

    /// Collects the framework's offers and the agents' launches, and reconnects any peer that the master disconnected.
    fn collect_events(&mut self) {
        for event in self.harness.events(&self.peer) {
            self.offers.extend(event.offers.into_iter().flat_map(|offers| offers.offers));
        }
        self.offers.truncate(8);
        for agent in &mut self.agents {
            for event in self.harness.agent_events(agent) {
                let task = event.run_task.and_then(|run| run.task).and_then(|task| task.task_id);
                self.tasks.extend(task.and_then(|id| id.value));
            }
            if self.harness.is_closed(agent.connection) {
                self.harness.send_register(agent);
            }
        }
        self.tasks.truncate(16);
        if self.harness.is_closed(self.peer.connection) {
            self.peer = self.harness.framework_with(framework_info("f"));
            self.offers.clear();
        }
    }

    fn random_subscribe(&mut self, schema: &Schema, rng: &mut FuzzRng) -> String {
        let tree = generate_tree(schema, "mesos.v1.FrameworkInfo", rng);
        let bytes = encoders::protobuf(schema, &tree, rng);
        let Ok(mut info) = wire::decode::<v1::FrameworkInfo>(Protobuf, &bytes) else {
            return "no framework".to_owned();
        };
        if rng.percent(50) {
            info.id = self.peer.info.id.clone();
        }
        let other = self.harness.subscribe(info, None);
        if rng.percent(70) {
            self.harness.break_stream(other.connection);
        }
        format!("subscribed {}", self.harness.is_closed(other.connection))
    }

    fn random_call(&mut self, schema: &Schema, rng: &mut FuzzRng) -> String {
        let tree = generate_tree(schema, "mesos.v1.scheduler.Call", rng);
        let bytes = encoders::protobuf(schema, &tree, rng);
        let Ok(mut call) = wire::decode::<scheduler::Call>(Protobuf, &bytes) else {
            return "no call".to_owned();
        };
        self.substitute_ids(&mut call, rng);
        call.framework_id = Some(self.peer.id.to_proto());
        let kind = call.r#type();
        if kind == scheduler::call::Type::Subscribe {
            return "subscribe".to_owned();
        }
        let request = self.harness.next_id();
        let stream_id = Some(self.peer.stream_id.clone()).filter(|_| !rng.percent(2));
        self.harness.input(Input::Call { request, stream_id, call, principal: None });
        match self.harness.reply(request) {
            Some(Reply::Rejected { kind: cause, reason }) => {
                format!("{} {cause:?} {reason}", kind.as_str_name())
            }
            Some(Reply::AcceptedWithWarning(text)) => format!("{} warned {text}", kind.as_str_name()),
            Some(_) => kind.as_str_name().to_owned(),
            None => panic!("no reply to {}", kind.as_str_name()),
        }
    }

    /// Substitutes existing IDs, so that the call gets past the first validation.
    fn substitute_ids(&mut self, call: &mut scheduler::Call, rng: &mut FuzzRng) {
        if rng.percent(20) {
            return;
        }
        let offers: Vec<v1::Offer> = self.offers.drain(..self.offers.len().min(1 + rng.below(2))).collect();
        let agent = offers.first().and_then(|offer| offer.agent_id.clone());
        let agent = agent.or_else(|| Some(rng.pick(&self.agents).id.to_proto()));
        let ids: Vec<v1::OfferId> = offers.iter().filter_map(|offer| offer.id.clone()).collect();
        let task = self.tasks.get(rng.below(self.tasks.len() + 1)).cloned();
        let task = task.map(|value| v1::TaskId { value: Some(value) });
        if let Some(accept) = &mut call.accept {
            accept.offer_ids = ids;
            for operation in &mut accept.operations {
                let launched = operation.launch.iter_mut().flat_map(|launch| &mut launch.task_infos);
                for info in launched {
                    info.agent_id.clone_from(&agent);
                    if rng.percent(80) {
                        info.resources = tepui_scheduler_testing::resources("cpus:0.5;mem:32");
                    }
                    if rng.percent(60) {
                        info.executor = None;
                        info.container = None;
                        (info.health_check, info.check, info.kill_policy) = (None, None, None);
                        info.command =
                            Some(v1::CommandInfo { value: Some("true".to_owned()), ..Default::default() });
                    }
                }
            }
        } else if let Some(decline) = &mut call.decline {
            decline.offer_ids = ids;
        }
        if let (Some(kill), true) = (&mut call.kill, task.is_some()) {
            kill.task_id.clone_from(&task);
            if rng.percent(50) {
                kill.agent_id = None;
            }
        }
        if let (Some(acknowledge), true) = (&mut call.acknowledge, task.is_some()) {
            acknowledge.task_id.clone_from(&task);
            acknowledge.agent_id = agent;
            acknowledge.uuid = Some(vec![1; 16].into());
        }
    }

    fn random_agent_call(&mut self, schema: &Schema, rng: &mut FuzzRng) -> String {
        let tree = generate_tree(schema, "tepui.agent_link.Call", rng);
        let bytes = encoders::protobuf(schema, &tree, rng);
        let Ok(mut call) = wire::decode::<agent_link::Call>(Protobuf, &bytes) else {
            return "no report".to_owned();
        };
        let task = self.tasks.get(rng.below(self.tasks.len() + 1)).cloned();
        if let (Some(update), Some(task), true) = (&mut call.update, task, rng.percent(80)) {
            update.framework_id = Some(self.peer.id.to_proto());
            if let Some(status) = &mut update.status {
                status.task_id = Some(v1::TaskId { value: Some(task) });
                status.uuid = Some(vec![1; 16].into());
            }
        }
        let kind = call.r#type();
        let index = rng.below(self.agents.len());
        format!("{} {}", kind.as_str_name(), self.harness.agent_call(&self.agents[index], call))
    }
}
