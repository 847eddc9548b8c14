//! Registry tests for draining, gone agents, machine maintenance and pruning.

use tepui_proto::v1::framework_info::{Capability, capability};
use tepui_proto::v1::maintenance::{Schedule, Window};
use tepui_proto::v1::task_status::Reason;

use super::*;
use crate::registry::{MAX_UNREACHABLE_TASKS, RejectReason};

/// Two agents and two frameworks, of which only `g` is partition-aware. Each framework has a task on each agent.
fn setup() -> Fixture {
    let mut fixture = Fixture::new();
    fixture.agent("a", "cpus:8");
    fixture.agent("b", "cpus:8");
    fixture.framework("f");
    let mut aware = framework("g");
    aware.capabilities = vec![Capability { r#type: Some(capability::Type::PartitionAware as i32) }];
    let admit = AdmitFramework { info: Some(aware), ..Default::default() };
    assert_eq!(fixture.apply(Operation::AdmitFramework(admit)), Outcome::Done);
    for (framework, agent, task) in [("f", "a", "fa"), ("f", "b", "fb"), ("g", "a", "ga"), ("g", "b", "gb")] {
        fixture.launch(framework, agent, &[(task, "cpus:1")]);
        fixture.status(framework, task, TaskState::TaskRunning, b"1");
    }
    fixture
}

fn drain(agent: &str, mark_gone: bool) -> Operation {
    Operation::DrainAgent(DrainAgent { agent_id: agent.to_owned(), max_grace_ms: Some(5), mark_gone })
}

fn activate(agent: &str, active: bool) -> Operation {
    Operation::ActivateAgent(ActivateAgent { agent_id: agent.to_owned(), active, cancels_drain: false })
}

fn drained(agent: &str) -> Operation {
    Operation::DrainedAgent(DrainedAgent { agent_id: agent.to_owned() })
}

fn machine(hostname: &str) -> v1::MachineId {
    v1::MachineId { hostname: Some(hostname.to_owned()), ip: None }
}

fn schedule(machines: &[&str]) -> Operation {
    let unavailability =
        v1::Unavailability { start: Some(v1::TimeInfo { nanoseconds: Some(7) }), duration: None };
    let window = Window {
        machine_ids: machines.iter().map(|name| machine(name)).collect(),
        unavailability: Some(unavailability),
    };
    let windows = if machines.is_empty() { Vec::new() } else { vec![window] };
    Operation::UpdateSchedule(UpdateSchedule { schedule: Some(Schedule { windows }) })
}

fn start(machines: &[&str]) -> Operation {
    Operation::StartMaintenance(StartMaintenance {
        machines: machines.iter().map(|entry| machine(entry)).collect(),
    })
}

fn stop(machines: &[&str]) -> Operation {
    Operation::StopMaintenance(StopMaintenance {
        machines: machines.iter().map(|entry| machine(entry)).collect(),
    })
}

#[test]
fn a_draining_agent_rejects_launches_and_is_drained_when_empty() {
    let mut fixture = setup();
    assert_eq!(fixture.apply(drained("a")), Outcome::Rejected(RejectReason::NotDraining));
    assert_eq!(fixture.apply(drain("nobody", false)), Outcome::Rejected(RejectReason::UnknownAgent));
    assert_eq!(fixture.apply(drain("a", false)), Outcome::Done);
    let rejected = Outcome::Launched(vec![Err(RejectReason::AgentDraining)]);
    assert_eq!(fixture.launch("f", "a", &[("more", "cpus:1")]), rejected);
    assert_eq!(fixture.apply(drained("a")), Outcome::Rejected(RejectReason::NotEmpty));
    assert_eq!(fixture.apply(activate("a", true)), Outcome::Rejected(RejectReason::StillDraining));
    for (framework, task) in [("f", "fa"), ("g", "ga")] {
        fixture.status(framework, task, TaskState::TaskKilled, b"");
    }
    assert_eq!(fixture.apply(drained("a")), Outcome::Done);
    let record = fixture.registry.agents.get("a").unwrap();
    assert!(record.deactivated && record.drain.as_ref().is_some_and(|drain| drain.drained));
    assert_eq!(fixture.launch("f", "a", &[("more", "cpus:1")]), rejected, "until it is reactivated");
    assert_eq!(fixture.apply(activate("a", true)), Outcome::Done);
    let record = fixture.registry.agents.get("a").unwrap();
    assert!(!record.deactivated && record.drain.is_none());
    assert_eq!(fixture.apply(activate("a", true)), Outcome::Rejected(RejectReason::NotDeactivated));
    assert!(
        matches!(fixture.launch("f", "a", &[("more", "cpus:1")]), Outcome::Launched(entry) if entry[0].is_ok())
    );
}

#[test]
fn a_drain_survives_unreachability_and_reregistration() {
    let mut fixture = setup();
    fixture.apply(drain("a", true));
    fixture.apply(Operation::DisconnectAgent(DisconnectAgent { agent_id: "a".to_owned() }));
    fixture.apply(Operation::MarkUnreachable(MarkUnreachable { agent_id: "a".to_owned() }));
    let info = fixture.registry.agents.get("a").unwrap().info.as_deref().cloned();
    fixture.apply(Operation::ReregisterAgent(ReregisterAgent { info, ..Default::default() }));
    let record = fixture.registry.agents.get("a").unwrap();
    assert!(record.deactivated && record.drain.as_ref().is_some_and(|drain| drain.mark_gone));
}

#[test]
fn a_gone_agents_tasks_are_gone_by_operator_or_lost() {
    let mut fixture = setup();
    fixture.apply(Operation::MarkUnreachable(MarkUnreachable { agent_id: "b".to_owned() }));
    for agent in ["a", "b"] {
        let mark = || Operation::MarkGone(MarkGone { agent_id: agent.to_owned() });
        let Outcome::Lost(lost) = fixture.apply(mark()) else { panic!() };
        let reported: Vec<_> = lost.iter().map(|(id, status)| (id.to_string(), status.state())).collect();
        let (f, g) = (("f".to_owned(), TaskState::TaskLost), ("g".to_owned(), TaskState::TaskGoneByOperator));
        // `f` was already sent LOST when agent `b` became unreachable.
        let expected = if agent == "a" { vec![f, g] } else { vec![g] };
        assert_eq!(reported, expected, "{agent}");
        assert!(lost.iter().all(|(_, status)| status.reason() == Reason::AgentRemovedByOperator));
        assert!(fixture.registry.is_gone(&agent.into()));
        assert_eq!(fixture.apply(mark()), Outcome::Lost(Vec::new()), "idempotent");
    }
    assert!(fixture.registry.tasks.is_empty() && fixture.registry.agents.is_empty());
    let mark = MarkGone { agent_id: "nobody".to_owned() };
    assert_eq!(fixture.apply(Operation::MarkGone(mark)), Outcome::Rejected(RejectReason::UnknownAgent));
}

#[test]
fn a_disconnect_terminates_tasks_of_non_checkpointing_frameworks() {
    let mut fixture = setup();
    let mut volatile = framework("loose");
    volatile.checkpoint = None;
    let capability = Capability { r#type: Some(capability::Type::PartitionAware as i32) };
    volatile.capabilities = vec![capability];
    fixture.apply(Operation::AdmitFramework(AdmitFramework { info: Some(volatile), ..Default::default() }));
    fixture.launch("loose", "a", &[("l", "cpus:1"), ("told", "cpus:1")]);
    fixture.status("loose", "told", TaskState::TaskFinished, b"5");
    let Outcome::Lost(lost) =
        fixture.apply(Operation::DisconnectAgent(DisconnectAgent { agent_id: "a".to_owned() }))
    else {
        panic!()
    };
    assert_eq!(lost.len(), 1);
    assert_eq!((lost[0].1.state(), lost[0].1.reason()), (TaskState::TaskLost, Reason::AgentDisconnected));
    let mut history = fixture.history("loose");
    history.sort();
    let expected = [("l".to_owned(), TaskState::TaskLost), ("told".to_owned(), TaskState::TaskFinished)];
    assert_eq!(history, expected);
    assert_eq!(fixture.charged("a"), "cpus:2", "the other tasks keep running");
}

#[test]
fn machines_go_down_and_come_up() {
    let mut fixture = setup();
    assert_eq!(fixture.apply(start(&["a"])), Outcome::Rejected(RejectReason::WrongMachineMode));
    assert_eq!(fixture.apply(schedule(&["A", "other"])), Outcome::Done);
    let agent = fixture.registry.agents.get("a").unwrap().clone();
    assert_eq!(fixture.registry.machine_of(&agent).map(|machine| machine.down), Some(false));
    assert_eq!(fixture.apply(stop(&["a"])), Outcome::Rejected(RejectReason::WrongMachineMode));
    let Outcome::MachinesDown { agents, lost } = fixture.apply(start(&["a"])) else { panic!() };
    assert_eq!(agents, ["a"]);
    assert_eq!(lost.len(), 2);
    for (_, status) in &lost {
        assert_eq!((status.state(), status.reason()), (TaskState::TaskLost, Reason::AgentRemoved));
    }
    assert!(!fixture.registry.is_gone(&"a".into()));
    assert_eq!(fixture.apply(start(&["a"])), Outcome::Rejected(RejectReason::WrongMachineMode), "it is down");
    let request = ReregisterAgent { info: agent.info.as_deref().cloned(), ..Default::default() };
    let rejected = Outcome::Rejected(RejectReason::MachineDown);
    assert_eq!(fixture.apply(Operation::ReregisterAgent(request.clone())), rejected);
    let admit = AdmitAgent { info: agent.info.as_deref().cloned(), ..Default::default() };
    assert_eq!(fixture.apply(Operation::AdmitAgent(admit)), rejected);
    assert_eq!(fixture.apply(schedule(&["other"])), rejected, "it must stay in the schedule");
    assert_eq!(fixture.apply(stop(&["a"])), Outcome::Done);
    let left = fixture.registry.maintenance.schedule.clone().unwrap_or_default();
    assert_eq!(left.windows[0].machine_ids, [machine("other")]);
    assert!(matches!(fixture.apply(Operation::ReregisterAgent(request)), Outcome::Reregistered(_)));
    assert_eq!(fixture.apply(schedule(&[])), Outcome::Done);
    assert!(fixture.registry.machines.is_empty());
}

#[test]
fn malformed_schedules_and_machine_lists_are_rejected() {
    let mut fixture = Fixture::new();
    let malformed = Outcome::Rejected(RejectReason::Malformed);
    let mut apply = |windows| {
        fixture.apply(Operation::UpdateSchedule(UpdateSchedule { schedule: Some(Schedule { windows }) }))
    };
    let timed = |start, duration, machine_ids| Window {
        machine_ids,
        unavailability: Some(v1::Unavailability {
            start: Some(v1::TimeInfo { nanoseconds: start }),
            duration: Some(v1::DurationInfo { nanoseconds: duration }),
        }),
    };
    let window = |machine_ids| timed(Some(7), Some(0), machine_ids);
    let at = |ip: &str| v1::MachineId { hostname: None, ip: Some(ip.to_owned()) };
    let many = |count: usize| (0..count).map(|index| machine(&format!("m{index}"))).collect::<Vec<_>>();
    let cases = [
        vec![Window { machine_ids: many(1), unavailability: None }],
        vec![timed(None, None, many(1))],
        vec![timed(Some(7), Some(-1), many(1))],
        vec![window(many(1)), window(Vec::new())],
        vec![window(vec![machine("")])],
        vec![window(vec![machine(&"x".repeat(256))])],
        vec![window(vec![at("ten")])],
        vec![window(vec![machine("a")]), window(vec![machine("A")])],
        vec![window(many(20_000)), window(vec![machine("a")])],
    ];
    for (index, windows) in cases.into_iter().enumerate() {
        assert_eq!(apply(windows), malformed, "case {index}");
    }
    assert_eq!(apply(vec![window(many(20_000))]), Outcome::Done);
    assert_eq!(apply(vec![window(vec![machine("a"), machine(&"x".repeat(255)), at("::1")])]), Outcome::Done);
    for machines in [&[][..], &[""], &["a", "A"]] {
        assert_eq!(fixture.apply(start(machines)), malformed, "{machines:?}");
        assert_eq!(fixture.apply(stop(machines)), malformed, "{machines:?}");
    }
}

#[test]
fn every_field_of_a_scheduled_machine_id_must_match() {
    let mut fixture = setup();
    let unavailability =
        v1::Unavailability { start: Some(v1::TimeInfo { nanoseconds: Some(7) }), duration: None };
    let both = v1::MachineId { hostname: Some("a".to_owned()), ip: Some("10.0.0.1".to_owned()) };
    let ip = v1::MachineId { hostname: None, ip: Some("10.0.0.2".to_owned()) };
    let window = Window { machine_ids: vec![both, ip], unavailability: Some(unavailability) };
    let schedule = Some(Schedule { windows: vec![window] });
    fixture.apply(Operation::UpdateSchedule(UpdateSchedule { schedule }));
    let found = |hostname: &str, ip: &str| fixture.registry.machine_at(hostname, ip).is_some();
    assert!(found("a", "10.0.0.1") && found("b", "10.0.0.2") && found("", "10.0.0.2"));
    assert!(!found("a", "10.0.0.3") && !found("b", "10.0.0.1"));
}

#[test]
fn a_port_that_two_tasks_hold_is_free_when_both_have_ended() {
    let mut fixture = Fixture::new();
    fixture.agent("a", "cpus:8;ports:[1-9]");
    fixture.framework("f");
    fixture.launch("f", "a", &[("old", "cpus:1;ports:[1-2]")]);
    fixture.apply(Operation::MarkUnreachable(MarkUnreachable { agent_id: "a".to_owned() }));
    let info = fixture.registry.agents.get("a").unwrap().info.as_deref().cloned();
    // The agent re-registers without the task, whose ports are then reallocated, and later with it.
    fixture.apply(Operation::ReregisterAgent(ReregisterAgent { info: info.clone(), ..Default::default() }));
    fixture.launch("f", "a", &[("new", "cpus:1;ports:[2-3]")]);
    let reported = |task: &str, text: &str| AgentTask {
        framework_id: Some(v1::FrameworkId { value: Some("f".to_owned()) }),
        task: Some(super::info("a", task, text)),
        state: Some(TaskState::TaskRunning as i32),
        ..Default::default()
    };
    let tasks = vec![reported("old", "cpus:1;ports:[1-2]"), reported("new", "cpus:1;ports:[2-3]")];
    fixture.apply(Operation::ReregisterAgent(ReregisterAgent { info, tasks, ..Default::default() }));
    assert_eq!(fixture.charged("a"), "cpus:2;ports:[1-3]");
    let ended = [TaskKey::new("f", "old")];
    let held = fixture.registry.held_without(&"a".into(), ended.iter());
    let held: Vec<String> = held.values().map(ToString::to_string).collect();
    assert_eq!(held, ["cpus:1;ports:[2-3]"], "also before its termination is committed");
    fixture.status("f", "old", TaskState::TaskFinished, b"");
    assert_eq!(fixture.charged("a"), "cpus:1;ports:[2-3]", "the other task still holds the port");
    fixture.status("f", "new", TaskState::TaskFinished, b"");
    assert_eq!(fixture.charged("a"), "");
}

#[test]
fn a_pruned_unreachable_agent_can_reregister() {
    let mut fixture = setup();
    fixture.apply(Operation::MarkUnreachable(MarkUnreachable { agent_id: "a".to_owned() }));
    let prune = PruneAgents { unreachable: vec!["a".to_owned(), "b".to_owned()], gone: Vec::new() };
    let info = fixture.registry.agents.get("a").unwrap().info.as_deref().cloned();
    assert_eq!(fixture.apply(Operation::PruneAgents(prune)), Outcome::Done);
    assert!(fixture.registry.agents.contains_key("b"), "it is not unreachable");
    assert!(!fixture.registry.agents.contains_key("a"));
    assert!(!fixture.registry.tasks_by_agent.contains_key("a"));
    let reported = ["fa", "ga"].map(|task| AgentTask {
        framework_id: Some(v1::FrameworkId { value: Some(task[..1].to_owned()) }),
        task: Some(super::info("a", task, "cpus:1")),
        launch_seq: Some(1),
        state: Some(TaskState::TaskRunning as i32),
        ..Default::default()
    });
    let request = ReregisterAgent { info, tasks: reported.to_vec(), ..Default::default() };
    let Outcome::Reregistered(difference) = fixture.apply(Operation::ReregisterAgent(request)) else {
        panic!()
    };
    assert_eq!(difference.returned.len(), 2, "they had been reported as unreachable or lost");
    assert_eq!(fixture.charged("a"), "cpus:2");
}

#[test]
fn unreachable_tasks_are_bounded_per_framework() {
    let mut fixture = setup();
    let mut number = 0;
    for round in 0..3 {
        let agent = format!("many{round}");
        fixture.agent(&agent, "cpus:1000");
        let items = (0..500).map(|_| {
            number += 1;
            item("g", &agent, &format!("t{number:05}"), "cpus:1")
        });
        let tasks = items.collect();
        let launch = Launch { framework_id: "g".to_owned(), agent_id: agent.clone(), tasks };
        fixture.apply(Operation::Launch(launch));
        fixture.apply(Operation::MarkUnreachable(MarkUnreachable { agent_id: agent }));
    }
    let left: Vec<_> = fixture.registry.unreachable_of(&"g".into()).cloned().collect();
    assert_eq!(left.len(), MAX_UNREACHABLE_TASKS);
    assert_eq!(left[0].task.as_str(), "t00501", "the oldest are dropped first");
}
