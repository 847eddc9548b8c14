//! Synthetic registry of any size, built by applying log entries for agents, frameworks and running tasks.
//!
//! As in a master, each envelope is encoded and decoded.

use std::path::Path;

use anyhow::Context;
use tepui::cluster::{LocalCluster, Options};
use tepui_proto::v1::{self, TaskState};
use tepui_raft_store::{NewCluster, Peer, Position};
use tepui_scheduler_core::ids::{AgentId, FrameworkId};
use tepui_scheduler_core::registry::{
    AdmitAgent, AdmitFramework, Envelope, Launch, LaunchItem, Observation, Observe, Observed, ObservedAccept,
    ObservedStatus, Operation, Registry, TakeLead, decode_envelope, encode_envelope,
};
use tepui_scheduler_core::status::task_view;
use tepui_scheduler_testing as testing;
use tepui_tests::harness::WAIT_TIMEOUT;

use crate::Settings;

/// Observations per batch.
const BATCH_SIZE: usize = 1_000;

#[derive(Clone, Copy, Debug)]
pub(crate) struct ClusterSize {
    pub(crate) agents: usize,
    pub(crate) tasks_per_agent: usize,
    pub(crate) frameworks: usize,
}

impl ClusterSize {
    pub(crate) fn full() -> ClusterSize {
        ClusterSize { agents: 50_000, tasks_per_agent: 10, frameworks: 300 }
    }

    pub(crate) fn short() -> ClusterSize {
        ClusterSize { agents: 500, tasks_per_agent: 10, frameworks: 30 }
    }

    pub(crate) fn name(self) -> String {
        let tasks = self.agents * self.tasks_per_agent;
        format!("{} agents, {tasks} tasks, {} frameworks", self.agents, self.frameworks)
    }
}

pub(crate) struct SyntheticCluster {
    size: ClusterSize,
    registry: Registry,
    now_ms: u64,
}

fn agent_id(number: usize) -> AgentId {
    AgentId::from(format!("5f0b6e1c-33a1-4f5f-9f2e-0c4b7a1d2e3f-S{number}"))
}

fn framework_id(number: usize) -> FrameworkId {
    FrameworkId::from(format!("5f0b6e1c-33a1-4f5f-9f2e-0c4b7a1d2e3f-{number:04}"))
}

fn agent_info(number: usize) -> v1::AgentInfo {
    let mut info = testing::agent_info(
        &format!("host-{number:05}.rack-{:03}.example.com", number / 40),
        "cpus:24;mem:65536;disk:1000000;ports:[31000-32000]",
    );
    info.id = Some(agent_id(number).to_proto());
    info
}

fn task(size: ClusterSize, agent: usize, index: usize) -> (FrameworkId, v1::TaskInfo) {
    let framework = (agent * 7 + index * 13) % size.frameworks;
    let mut info = testing::task(&format!("service-{framework}.instance-{agent}-{index}"), "cpus:1;mem:2048");
    info.agent_id = Some(agent_id(agent).to_proto());
    for resource in &mut info.resources {
        let role = Some(format!("role-{}", framework % 20));
        resource.allocation_info = Some(v1::resource::AllocationInfo { role });
    }
    (framework_id(framework), info)
}

fn status(info: &v1::TaskInfo, state: TaskState) -> v1::TaskStatus {
    v1::TaskStatus {
        task_id: info.task_id.clone(),
        state: Some(state as i32),
        agent_id: info.agent_id.clone(),
        source: Some(v1::task_status::Source::Executor as i32),
        uuid: Some(testing::uuid(state as u8)),
        timestamp: Some(1_700_000_000.5),
        ..Default::default()
    }
}

impl SyntheticCluster {
    pub(crate) fn new(size: ClusterSize) -> SyntheticCluster {
        SyntheticCluster { size, registry: Registry::default(), now_ms: 0 }
    }

    pub(crate) fn into_registry(self) -> Registry {
        self.registry
    }

    fn commit(&mut self, operation: Operation) {
        self.now_ms += 1;
        let envelope = Envelope {
            epoch: self.registry.epoch,
            cluster_ms: self.now_ms,
            wall_ms: 1_700_000_000_000 + self.now_ms,
            proposal: self.now_ms,
            node_id: 1,
            receipt: None,
            operation: Some(operation),
        };
        if let Ok(envelope) = decode_envelope(encode_envelope(&envelope)) {
            let _outcome = self.registry.apply(&envelope);
        }
    }

    fn launch(&mut self, agent: usize, index: usize) {
        let (framework, info) = task(self.size, agent, index);
        let item = LaunchItem {
            task: Some(task_view(&info, &framework.to_proto())),
            info: Some(info),
            ..Default::default()
        };
        self.commit(Operation::Launch(Launch {
            framework_id: framework.as_str().to_owned(),
            agent_id: agent_id(agent).as_str().to_owned(),
            tasks: vec![item],
        }));
    }

    fn observe(&mut self, events: &mut Vec<Observed>) {
        if !events.is_empty() {
            self.commit(Operation::Observe(Observe { events: std::mem::take(events) }));
        }
    }

    /// Populates the registry.
    pub(crate) fn build(&mut self) {
        let size = self.size;
        self.commit(Operation::TakeLead(TakeLead { node_id: 1, ..Default::default() }));
        for number in 0..size.agents {
            let info = Some(agent_info(number));
            let boot_id = format!("3c1de3b0-7d4f-4a7e-8a4c-{number:012}");
            self.commit(Operation::AdmitAgent(AdmitAgent {
                info,
                version: "0.1.0".to_owned(),
                boot_id,
                ip: "10.1.2.3".to_owned(),
            }));
        }
        for number in 0..size.frameworks {
            let mut info = testing::framework_info(&format!("framework-{number}"));
            info.id = Some(framework_id(number).to_proto());
            info.role = Some(format!("role-{}", number % 20));
            self.commit(Operation::AdmitFramework(AdmitFramework { info: Some(info), ..Default::default() }));
        }

        for index in 0..size.tasks_per_agent {
            for agent in 0..size.agents {
                self.launch(agent, index);
            }
        }
        assert_eq!(self.registry.tasks.len(), size.agents * size.tasks_per_agent, "every task must fit");

        let mut events = Vec::new();
        for state in [TaskState::TaskStarting, TaskState::TaskRunning] {
            for agent in 0..size.agents {
                for index in 0..size.tasks_per_agent {
                    let (framework, info) = task(size, agent, index);
                    events.push(observed(&framework, &info, state));
                    if events.len() == BATCH_SIZE {
                        self.observe(&mut events);
                    }
                }
            }
        }
        self.observe(&mut events);
        for agent in 0..size.agents {
            events.push(Observed {
                observation: Some(Observation::Accepted(ObservedAccept {
                    agent_id: agent_id(agent).as_str().to_owned(),
                    launch_seq: size.tasks_per_agent as u64,
                })),
            });
        }
        self.observe(&mut events);
    }
}

fn observed(framework: &FrameworkId, info: &v1::TaskInfo, state: TaskState) -> Observed {
    Observed {
        observation: Some(Observation::Status(ObservedStatus {
            framework_id: framework.as_str().to_owned(),
            status: Some(status(info, state)),
            latest_state: Some(state as i32),
        })),
    }
}

/// Bootstraps one real master from this registry and waits until it is the leader. Its agents and frameworks never
/// connect; long failover grace periods keep them in the registry.
pub(crate) async fn bootstrap_master(
    settings: &Settings,
    root: &Path,
    registry: Registry,
) -> anyhow::Result<LocalCluster> {
    let mut options = Options::new(&settings.executable, root.join("cluster"));
    (options.masters, options.agents) = (1, 0);
    options.master_args = settings.master_args();
    options
        .master_args
        .extend(["--agent-failover-grace=1hrs", "--framework-failover-grace=1hrs"].map(str::to_owned));
    options.log = "warn".to_owned();
    let mut cluster = LocalCluster::prepare(options)?;
    let api_addr = cluster.masters().first().cloned().context("the cluster has no master")?;
    let peer_addr =
        format!("127.0.0.1:{}", cluster.peer_ports().first().context("the master has no peer port")?);
    let new_cluster = NewCluster {
        cluster_id: uuid::Uuid::new_v4().to_string(),
        node_id: 1,
        me: Peer { peer_addr, api_addr },
        after: Some(Position { term: 1, node_id: 1, index: 1_000_000 }),
        term: 1,
    };
    let dir = cluster.master_dir(0).join("raft");
    tepui_raft_store::bootstrap_from_state(&dir, new_cluster, move |out| registry.write_snapshot(out))
        .await?;
    cluster.start_master(0)?;
    cluster.wait_for_leader(WAIT_TIMEOUT).await?;
    Ok(cluster)
}
