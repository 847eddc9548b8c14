//! Tests of KILL: before the launch is committed, while the task runs, and while the agent is disconnected.

use tepui_proto::tepui::agent_link::event::Type as AgentEventType;
use tepui_proto::v1::scheduler::{Call, call};
use tepui_proto::v1::task_status::Reason;
use tepui_proto::v1::{self, TaskState};

use crate::master::tests::operator::maintenance::{schedule, start, stop};
use crate::master::tests::{launched, running};
use crate::testing::{Harness, task};

#[test]
fn a_running_task_is_killed_at_once_and_marked() {
    let (mut harness, agent, peer) = running();
    assert_eq!(harness.kill(&peer, "t"), 202);
    let event = harness.agent_event(&agent);
    assert_eq!(event.r#type(), AgentEventType::KillTask);
    assert_eq!(event.kill_task.unwrap().task_id.unwrap().value(), "t");
    assert!(harness.registry.tasks.values().next().unwrap().decode().kill.is_some());
    harness.kill(&peer, "t");
    assert_eq!(harness.agent_event_types(&agent), [AgentEventType::KillTask], "sent again each time");
}

#[test]
fn a_kill_for_another_agent_is_ignored() {
    let (mut harness, agent, peer) = running();
    let kill = call::Kill {
        task_id: Some(v1::TaskId { value: Some("t".to_owned()) }),
        agent_id: Some(v1::AgentId { value: Some("other".to_owned()) }),
        kill_policy: None,
    };
    let call = Call { r#type: Some(call::Type::Kill as i32), kill: Some(kill), ..Default::default() };
    assert_eq!(harness.call(&peer, call), 202);
    assert_eq!(harness.agent_events(&agent), []);
    assert_eq!(harness.events(&peer), []);
}

#[test]
fn a_task_killed_before_the_commit_is_never_sent() {
    let mut harness = Harness::new();
    let agent = harness.agent("cpus:4;mem:1024");
    let peer = harness.framework("f");
    let offer = harness.offer(&peer);
    harness.hold();
    harness.accept(&peer, &[&offer], vec![task("t", "cpus:1;mem:64"), task("u", "cpus:1;mem:64")]);
    harness.kill(&peer, "t");
    harness.commit();
    let events = harness.agent_events(&agent);
    assert_eq!(events.len(), 1, "{events:?}");
    assert_eq!(events[0].run_task.as_ref().unwrap().task.as_ref().unwrap().name(), "u");
    let status = harness.update(&peer);
    assert_eq!((status.state(), status.reason()), (TaskState::TaskKilled, Reason::TaskKilledDuringLaunch));
    harness.advance(200);
    assert_eq!(harness.registry.tasks.len(), 1);
    assert_eq!(harness.registry.history.get(&peer.id).unwrap().len(), 1);
}

#[test]
fn a_kill_of_an_unknown_task_is_a_reconciliation() {
    let (mut harness, _, peer) = running();
    harness.kill(&peer, "nobody");
    let status = harness.update(&peer);
    assert_eq!((status.state(), status.reason()), (TaskState::TaskLost, Reason::Reconciliation));
}

#[test]
fn a_kill_for_a_disconnected_agent_is_sent_when_it_reregisters() {
    let (mut harness, mut agent, peer) = running();
    harness.break_stream(agent.connection);
    harness.kill(&peer, "t");
    harness.register(&mut agent);
    assert_eq!(harness.agent_event_types(&agent), [AgentEventType::KillTask]);
}

#[test]
fn a_kill_during_a_reregistration_is_sent_when_its_marker_is_committed() {
    let (mut harness, mut agent, peer) = running();
    harness.break_stream(agent.connection);
    harness.hold();
    harness.send_register(&mut agent);
    harness.kill(&peer, "t");

    harness.commit_first(1);
    assert_eq!(harness.agent_event_types(&agent), [AgentEventType::Registered]);
    harness.commit();
    assert_eq!(harness.agent_event_types(&agent), [AgentEventType::KillTask]);
}

#[test]
fn a_kill_of_a_launch_that_never_arrived_ends_it_without_the_agent() {
    let mut harness = Harness::new();
    let (mut agent, peer) = launched(&mut harness);
    // The launch was sent, but the stream broke before the agent received it.
    harness.break_stream(agent.connection);
    harness.kill(&peer, "t");
    harness.register(&mut agent);
    assert_eq!(harness.agent_events(&agent), []);
    assert_eq!(harness.updates(&peer), [("t".to_owned(), TaskState::TaskKilled)]);
    harness.advance(200);
    assert!(harness.registry.tasks.is_empty() && harness.registry.charges.is_empty());
}

#[test]
fn a_kill_marker_survives_a_leader_change() {
    let (mut harness, mut agent, peer) = running();
    harness.kill(&peer, "t");
    harness.elect();
    harness.register(&mut agent);
    assert_eq!(harness.agent_event_types(&agent), [AgentEventType::KillTask]);
}

/// The task was reported lost because its machine was taken down while the agent was disconnected.
#[test]
fn a_lost_task_with_a_pending_kill_is_killed_when_it_returns() {
    for by_digest in [false, true] {
        let (mut harness, mut agent, peer) = running();
        harness.break_stream(agent.connection);
        harness.kill(&peer, "t");
        assert_eq!(schedule(&mut harness, &[&agent], 7), 200);
        assert_eq!(start(&mut harness, &agent), 200);
        assert_eq!(stop(&mut harness, &agent), 200);
        assert!(harness.registry.tasks.is_empty(), "it is lost");
        // The first leader to see the task again fails before it commits a new kill marker.
        harness.hold();
        harness.send_register(&mut agent);
        harness.commit_first(1);
        let kill_requested = |harness: &Harness| {
            harness.registry.tasks.values().map(|row| row.kill_requested).collect::<Vec<_>>()
        };
        assert_eq!(kill_requested(&harness), [false]);
        harness.held = false;
        harness.elect();
        if by_digest {
            // Use the registry's digest, as if both sides agreed on the task's last update.
            let digest = harness.registry.agent_state_digest(&agent.id).unwrap();
            harness.send_reregister(&mut agent, digest);
        } else {
            harness.register(&mut agent);
        }
        assert!(harness.agent_event_types(&agent).contains(&AgentEventType::KillTask));
        assert_eq!(kill_requested(&harness), [true]);
    }
}

#[test]
fn a_lost_task_without_a_pending_kill_keeps_running_when_it_returns() {
    let (mut harness, mut agent, _peer) = running();
    harness.break_stream(agent.connection);
    schedule(&mut harness, &[&agent], 7);
    start(&mut harness, &agent);
    stop(&mut harness, &agent);
    harness.register(&mut agent);
    assert!(!harness.agent_event_types(&agent).contains(&AgentEventType::KillTask));
    assert_eq!(harness.registry.tasks.len(), 1);
}
