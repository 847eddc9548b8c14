//! Tests of a terminal update whose acknowledgement reaches the registry, but not the agent.

use tepui_proto::tepui::agent_link::event;
use tepui_proto::v1::TaskState;

use crate::master::tests::running;
use crate::testing::{AgentPeer, FrameworkPeer, Harness, uuid};

/// Lets task `t` finish and the framework acknowledge that. The acknowledgement is not committed yet.
fn acknowledged() -> (Harness, AgentPeer, FrameworkPeer) {
    let (mut harness, mut agent, framework) = running();
    harness.report(&mut agent, "t", TaskState::TaskFinished, uuid(2));
    agent.tasks[0].unacknowledged = agent.tasks[0].latest_status.clone();
    let status = harness.update(&framework);
    harness.advance(200);
    harness.events(&framework);
    harness.acknowledge(&framework, &status);
    (harness, agent, framework)
}

/// Lets the agent retry the update, and checks that it is acknowledged and that the task has completed once.
fn assert_completes_once(mut harness: Harness, mut agent: AgentPeer, framework: FrameworkPeer) {
    harness.agent_events(&agent);
    harness.events(&framework);
    harness.report(&mut agent, "t", TaskState::TaskFinished, uuid(2));
    let status = harness.update(&framework);
    assert_eq!(status.uuid, Some(uuid(2)));
    harness.acknowledge(&framework, &status);
    harness.advance(200);
    assert!(harness.agent_event_types(&agent).contains(&event::Type::Acknowledge));
    assert_eq!(harness.registry.tasks.len(), 0);
    let completed: Vec<_> = harness.registry.history.values().flatten().map(|row| row.state()).collect();
    assert_eq!(completed, [TaskState::TaskFinished]);
}

#[test]
fn a_task_completes_once_when_its_agent_reports_it_to_the_next_leader() {
    let (mut harness, mut agent, framework) = acknowledged();
    harness.advance(200);
    harness.elect();
    let framework = harness.resubscribe(&framework);
    harness.register(&mut agent);
    assert_eq!(harness.registry.tasks.len(), 0);
    assert_completes_once(harness, agent, framework);
}

#[test]
fn a_task_completes_once_when_its_agent_reconnects_before_the_acknowledgement_is_committed() {
    let (mut harness, mut agent, framework) = acknowledged();
    harness.register(&mut agent);
    assert_completes_once(harness, agent, framework);
}

#[test]
fn a_task_completes_once_when_the_acknowledgement_is_lost_with_the_leader() {
    let (mut harness, mut agent, framework) = acknowledged();
    harness.elect();
    let framework = harness.resubscribe(&framework);
    harness.register(&mut agent);
    assert_eq!(harness.registry.tasks.len(), 1);
    assert_completes_once(harness, agent, framework);
}
