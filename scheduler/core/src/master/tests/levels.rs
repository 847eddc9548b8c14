//! Tests of the cluster feature level, and of agents that move over from a former cluster.

use tepui_proto::tepui::agent_link::event::Type as Order;
use tepui_proto::tepui::agent_link::{Call, call};
use tepui_proto::v1::TaskState;

use super::running;
use crate::master::{Config, Input};
use crate::registry::{
    ATTACH_LEVEL, CHECKPOINTS_LEVEL, Checkpoint, Envelope, FEATURE_LEVEL, Operation, REFOUND_LEVEL, Refound,
    decode_envelope,
};
use crate::testing::Harness;

/// Bootstraps a new cluster with this ID from the current state and elects a master.
fn refound(harness: &mut Harness, cluster_id: &str) {
    let operation = Some(Operation::Refound(Refound { cluster_id: cluster_id.to_owned() }));
    let envelope = Envelope { epoch: harness.registry.epoch, operation, ..Default::default() };
    harness.registry.apply(&envelope);
    harness.elect();
}

/// Sends REGISTER for an agent that claims this cluster ID and epoch.
fn register(harness: &mut Harness, agent: &crate::testing::AgentPeer, cluster_id: &str, epoch: u64) -> u64 {
    let connection = harness.next_id();
    let call = Call {
        format: Some(1),
        r#type: Some(call::Type::Register as i32),
        agent_id: Some(agent.id.to_proto()),
        register: Some(call::Register {
            boot_id: Some(agent.boot_id.clone()),
            agent_info: Some(agent.info.clone()),
            tasks: agent.tasks.clone(),
            cluster_id: Some(cluster_id.to_owned()),
            epoch: Some(epoch),
            ..Default::default()
        }),
        ..Default::default()
    };
    harness.input(Input::AgentRegister { connection, stream_id: connection.to_string(), call });
    connection
}

#[test]
fn agents_of_the_former_cluster_register_with_their_tasks() {
    let (mut harness, mut agent, _) = running();
    let epoch = harness.registry.epoch;
    refound(&mut harness, "new");
    assert_eq!(harness.registry.epoch, epoch + 1_000_001);
    // Leaders missing from the restored state have used higher epochs.
    let connection = register(&mut harness, &agent, "cluster", epoch + 999_999);
    assert!(!harness.is_closed(connection));
    agent.connection = connection;
    let registered = harness.order(&agent).registered.expect("REGISTERED");
    assert_eq!(registered.cluster_id(), "new");
    assert_eq!(registered.former_cluster_ids, ["cluster"]);
    let task = harness.registry.tasks.values().next().expect("the task");
    assert_eq!((harness.registry.tasks.len(), task.state()), (1, TaskState::TaskRunning));
    // All former cluster IDs are still accepted after a second bootstrap.
    refound(&mut harness, "newer");
    for (cluster, welcome) in [("cluster", true), ("new", true), ("newer", true), ("other", false)] {
        let connection = register(&mut harness, &agent, cluster, 1);
        assert_eq!(!harness.is_closed(connection), welcome, "{cluster}");
    }
}

#[test]
fn the_level_rises_once_and_only_while_this_master_leads() {
    let mut harness = Harness::of_level(Config::default(), 0);
    let before = harness.log.len();
    for (told, then) in [(0, 0), (1, 1), (1, 1), (0, 1), (3, 3)] {
        harness.input(Input::VoterLevel(told));
        assert_eq!(harness.registry.feature_level, then, "{told}");
    }
    assert_eq!(harness.log.len(), before + 2);
    harness.hold();
    harness.input(Input::VoterLevel(4));
    harness.input(Input::VoterLevel(4));
    harness.commit();
    assert_eq!(harness.log.len(), before + 3, "not proposed again while in flight");
    harness.hold();
    harness.input(Input::VoterLevel(5));
    harness.fail(false);
    harness.input(Input::VoterLevel(5));
    harness.commit();
    assert_eq!(harness.registry.feature_level, 5, "tried again after a failure");
    harness.input(Input::Deposed);
    harness.input(Input::VoterLevel(6));
    assert_eq!(harness.registry.feature_level, 5);
}

/// Returns the names of the relevant operations committed from log index `since` on.
fn committed(harness: &Harness, since: usize) -> Vec<&'static str> {
    let operations =
        harness.log[since..].iter().filter_map(|one| decode_envelope(one.clone()).ok()?.operation);
    let names = operations.filter_map(|operation| match operation {
        Operation::AttachAgents(_) => Some("attach"),
        Operation::ReregisterAgent(_) => Some("reregister"),
        Operation::Checkpoint(_) => Some("checkpoint"),
        Operation::RaiseLevel(_) => Some("raise"),
        _ => None,
    });
    names.collect()
}

#[test]
fn consistency_checks_start_once_every_master_supports_them() {
    let mut harness = Harness::of_level(Config::default(), CHECKPOINTS_LEVEL - 1);
    let before = harness.log.len();
    harness.input(Input::Checkpoint(Checkpoint::default()));
    assert_eq!(committed(&harness, before), [""; 0]);
    harness.input(Input::VoterLevel(CHECKPOINTS_LEVEL));
    harness.input(Input::Checkpoint(Checkpoint::default()));
    assert_eq!(committed(&harness, before), ["raise", "checkpoint"]);
    assert_eq!(harness.registry.checkpoint, 1);
}

#[test]
fn agents_send_their_full_state_until_every_master_supports_digests() {
    let mut harness = Harness::of_level(Config::default(), ATTACH_LEVEL - 1);
    let mut agents: Vec<_> = (0..3).map(|_| harness.agent("cpus:4;mem:1024")).collect();
    for (level, expected) in [(ATTACH_LEVEL - 1, "reregister"), (ATTACH_LEVEL, "attach")] {
        harness.input(Input::VoterLevel(level));
        harness.elect();
        let before = harness.log.len();
        for agent in &mut agents {
            let standing = agent.standing();
            harness.attach(agent, standing);
            if level < ATTACH_LEVEL {
                assert_eq!(harness.order_types(agent), [Order::TellAll], "even though the digest matches");
                assert_eq!(harness.tell(agent), 202);
            }
            assert_eq!(harness.order_types(agent), [Order::Registered]);
            assert!(harness.registry.agent_connected(&harness.registry.agents[&agent.id]));
        }
        assert_eq!(committed(&harness, before), [expected; 3], "at level {level}");
    }
}

#[test]
fn bootstrapping_from_state_raises_the_level_to_exclude_older_builds() {
    for (level, then) in [(0, REFOUND_LEVEL), (1, REFOUND_LEVEL), (FEATURE_LEVEL + 1, FEATURE_LEVEL + 1)] {
        let mut harness = Harness::of_level(Config::default(), level);
        refound(&mut harness, "new");
        assert_eq!(harness.registry.feature_level, then, "from {level}");
    }
}
