//! Registry tests for status updates, acknowledgements and accepted launches.

use super::*;
use crate::registry::{MAX_HISTORY, MAX_STATUSES};

fn running() -> Fixture {
    let mut fixture = Fixture::new();
    fixture.agent("a", "cpus:4");
    fixture.framework("f");
    fixture.launch("f", "a", &[("t", "cpus:1")]);
    fixture.status("f", "t", TaskState::TaskRunning, b"1");
    fixture
}

fn acknowledge(fixture: &mut Fixture, task: &str, uuid: &'static [u8]) {
    fixture.observe(Observation::Acknowledged(ObservedAcknowledgement {
        framework_id: "f".to_owned(),
        task_id: task.to_owned(),
        uuid: uuid.into(),
    }));
}

#[test]
fn a_terminal_task_frees_its_resources_and_moves_to_history_when_acknowledged() {
    let mut fixture = running();
    fixture.status("f", "t", TaskState::TaskFinished, b"2");
    assert_eq!(fixture.charged("a"), "");
    acknowledge(&mut fixture, "t", b"1");
    assert_eq!(fixture.registry.tasks.len(), 1, "an older update");
    acknowledge(&mut fixture, "t", b"2");
    assert!(fixture.registry.tasks.is_empty());
    assert_eq!(fixture.history("f"), [("t".to_owned(), TaskState::TaskFinished)]);
}

#[test]
fn acknowledging_a_non_terminal_update_changes_nothing() {
    let mut fixture = running();
    acknowledge(&mut fixture, "t", b"1");
    assert_eq!(fixture.state("f", "t"), TaskState::TaskRunning);
}

#[test]
fn a_terminal_update_without_a_uuid_needs_no_acknowledgement() {
    let mut fixture = running();
    fixture.status("f", "t", TaskState::TaskKilled, b"");
    assert!(fixture.registry.tasks.is_empty());
    assert_eq!(fixture.history("f"), [("t".to_owned(), TaskState::TaskKilled)]);
}

#[test]
fn a_terminal_state_is_final() {
    let mut fixture = running();
    fixture.status("f", "t", TaskState::TaskFailed, b"2");
    fixture.status("f", "t", TaskState::TaskRunning, b"3");
    assert_eq!(fixture.state("f", "t"), TaskState::TaskFailed);
    assert_eq!(fixture.charged("a"), "");
}

#[test]
fn a_status_from_the_agent_replaces_unreachable() {
    let mut fixture = running();
    fixture.apply(Operation::MarkUnreachable(MarkUnreachable { agent_id: "a".to_owned() }));
    fixture.status("f", "t", TaskState::TaskGone, b"9");
    let record = fixture.registry.tasks.values().next().unwrap();
    assert_eq!((record.state(), record.unreachable_wall_ms), (TaskState::TaskGone, None));
}

#[test]
fn unknown_tasks_are_ignored() {
    let mut fixture = running();
    let before = fixture.registry.tasks.clone();
    fixture.status("f", "x", TaskState::TaskFailed, b"2");
    fixture.status("x", "t", TaskState::TaskFailed, b"2");
    acknowledge(&mut fixture, "x", b"1");
    assert_eq!(fixture.registry.tasks, before);
}

#[test]
fn an_accepted_launch_drops_its_task_info() {
    let mut fixture = running();
    fixture.launch("f", "a", &[("u", "cpus:1"), ("v", "cpus:1")]);
    let accept = |agent: &str, launch_seq| {
        Observation::Accepted(ObservedAccept { agent_id: agent.to_owned(), launch_seq })
    };
    fixture.observe(accept("a", 2));
    fixture.observe(accept("x", 9));
    let kept: Vec<bool> = fixture.registry.tasks.values().map(|row| row.undelivered).collect();
    assert_eq!(kept, [false, false, true]);
    assert_eq!(fixture.registry.agents.get("a").unwrap().accepted_launch_seq, 2);
    fixture.observe(accept("a", 1));
    assert_eq!(fixture.registry.agents.get("a").unwrap().accepted_launch_seq, 2, "never decreases");
}

#[test]
fn histories_are_bounded() {
    let mut fixture = running();
    for round in 0..MAX_STATUSES * 2 {
        let state = if round % 2 == 0 { TaskState::TaskStarting } else { TaskState::TaskRunning };
        fixture.status("f", "t", state, b"1");
    }
    let record = fixture.registry.tasks.values().next().unwrap();
    assert_eq!(record.decode().task.unwrap().statuses.len(), MAX_STATUSES);
    for number in 0..MAX_HISTORY + 5 {
        let id = format!("t{number}");
        fixture.registry.put_row(&TaskKey::new("f", "t"), None);
        fixture.launch("f", "a", &[(id.as_str(), "cpus:1")]);
        fixture.status("f", &id, TaskState::TaskFinished, b"");
    }
    assert_eq!(fixture.history("f").len(), MAX_HISTORY);
    assert_eq!(fixture.history("f")[0].0, "t5", "the oldest is evicted first");
}
