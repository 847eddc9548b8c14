//! Tests of log entry size limits: launches and registrations are split, and large tasks and statuses are trimmed.

use tepui_proto::tepui::agent_link::AgentTask;
use tepui_proto::v1::{self, TaskState};

use crate::master::tests::running;
use crate::registry::{Operation, decode_envelope};
use crate::testing::{AgentPeer, Harness, MAX_ENTRY_BYTES, resources, task, uuid};

fn largest_entry(harness: &Harness) -> usize {
    harness.log.iter().map(bytes::Bytes::len).max().unwrap_or_default()
}

#[test]
fn one_accept_of_many_large_tasks_becomes_several_launches() {
    let mut harness = Harness::new();
    let agent = harness.agent("cpus:200;mem:20000");
    let peer = harness.framework("f");
    let offer = harness.offer(&peer);
    let long = |number: usize| v1::TaskInfo {
        data: Some(vec![b'x'; 200 << 10].into()),
        ..task(&format!("t{number:03}"), "cpus:1;mem:32")
    };
    harness.accept(&peer, &[&offer], (0..100).map(long).collect());
    let launches = harness.launch_sizes();
    assert!(launches.len() > 2 && launches.iter().sum::<usize>() == 100, "{launches:?}");
    assert!(largest_entry(&harness) < MAX_ENTRY_BYTES / 2);
    let events = harness.agent_events(&agent);
    let sent = events.iter().filter_map(|event| event.run_task.as_ref());
    let names: Vec<_> =
        sent.map(|run| run.task.as_ref().unwrap().task_id.as_ref().unwrap().value()).collect();
    assert!(names.len() == 100 && names.is_sorted(), "all of them, in their order");
}

#[test]
fn an_executor_with_megabytes_of_data_can_be_launched_and_joined() {
    let mut harness = Harness::new();
    let mut agent = harness.agent("cpus:8;mem:20000");
    let peer = harness.framework("f");
    let with = |name: &str, data: &'static str| {
        let mut info = task(name, "cpus:1;mem:32");
        info.executor = Some(v1::ExecutorInfo {
            executor_id: Some(v1::ExecutorId { value: Some("e".to_owned()) }),
            command: info.command.take(),
            resources: resources("cpus:1;mem:32"),
            data: Some(data.repeat(20 << 20).into()),
            ..Default::default()
        });
        info
    };
    let offer = harness.offer(&peer);
    harness.accept(&peer, &[&offer], vec![with("a", "x")]);
    let sent = harness.take_launch(&mut agent);
    assert_eq!(sent.task.unwrap().executor.unwrap().data.unwrap().len(), 20 << 20, "sent in full");
    let offer = harness.offer(&peer);
    harness.accept(&peer, &[&offer], vec![with("b", "x")]);
    harness.take_launch(&mut agent);
    let offer = harness.offer(&peer);
    harness.accept(&peer, &[&offer], vec![with("c", "y")]);
    let error = harness.update(&peer);
    assert_eq!(error.state(), TaskState::TaskError);
    assert!(error.message().contains("live executor"), "{}", error.message());
    assert!(largest_entry(&harness) < 1 << 20);
}

#[test]
fn a_status_too_deeply_nested_to_decode_from_the_log_is_rejected() {
    let (mut harness, agent, peer) = running();
    let id = |parent| v1::ContainerId { value: Some("c".to_owned()), parent };
    let container_id = (1..97).fold(id(None), |inner, _| id(Some(Box::new(inner))));
    let status = v1::TaskStatus {
        task_id: Some(v1::TaskId { value: Some("t".to_owned()) }),
        state: Some(TaskState::TaskFailed as i32),
        container_status: Some(Box::new(v1::ContainerStatus {
            container_id: Some(container_id),
            ..Default::default()
        })),
        uuid: Some(uuid(7)),
        ..Default::default()
    };
    let code = harness.report_status(&agent, Some(peer.id.to_proto()), status, TaskState::TaskFailed);
    assert_eq!(code, 400);
    // The harness decodes every log entry.
    harness.advance(200);
}

#[test]
fn a_huge_status_is_forwarded_in_full_and_recorded_trimmed() {
    let (mut harness, agent, peer) = running();
    let status = v1::TaskStatus {
        task_id: Some(v1::TaskId { value: Some("t".to_owned()) }),
        state: Some(TaskState::TaskFailed as i32),
        source: Some(v1::task_status::Source::Executor as i32),
        message: Some("\u{e9}".repeat(20 << 20)),
        data: Some(vec![7; 1 << 20].into()),
        uuid: Some(uuid(7)),
        ..Default::default()
    };
    harness.report_status(&agent, Some(peer.id.to_proto()), status.clone(), TaskState::TaskFailed);
    assert_eq!(harness.update(&peer).message, status.message);
    harness.advance(200);
    assert!(largest_entry(&harness) < 1 << 20);
    let record = harness.registry.tasks.iter().next().unwrap().1.decode();
    assert_eq!(record.state(), TaskState::TaskFailed);
    assert_eq!(record.last_status.as_ref().unwrap().uuid, Some(uuid(7)));
}

#[test]
fn batches_of_reports_are_bounded_and_a_failed_one_stays_as_it_was() {
    let (mut harness, agent, peer) = running();
    harness.hold();
    let before = harness.log.len();
    let healthy = |number: u32| v1::TaskStatus {
        task_id: Some(v1::TaskId { value: Some("t".to_owned()) }),
        state: Some(TaskState::TaskRunning as i32),
        source: Some(v1::task_status::Source::Executor as i32),
        message: Some(format!("{number}{}", "m".repeat(60 << 10))),
        uuid: Some(uuid(u8::try_from(number).unwrap())),
        ..Default::default()
    };
    for number in 2..202 {
        harness.report_status(&agent, Some(peer.id.to_proto()), healthy(number), TaskState::TaskRunning);
    }
    harness.advance(100);
    let batches = harness.queue.len();
    assert!(batches >= 3, "12 MB in {batches} batches");
    for _ in 0..3 {
        harness.fail(false);
        harness.advance(1_000);
        let observed = |(_, envelope): &(_, crate::registry::Envelope)| {
            matches!(envelope.operation, Some(Operation::Observe(_)))
        };
        assert_eq!(
            harness.queue.iter().filter(|entry| observed(entry)).count(),
            batches,
            "none is merged or lost"
        );
    }
    harness.commit();
    let seen: usize = harness.log[before..]
        .iter()
        .map(|bytes| match decode_envelope(bytes.clone()).unwrap().operation {
            Some(Operation::Observe(observe)) => observe.events.len(),
            _ => 0,
        })
        .sum();
    assert_eq!(seen, 200);
    assert!(largest_entry(&harness) < MAX_ENTRY_BYTES / 2);
    let record = harness.registry.tasks.iter().next().unwrap().1.decode();
    assert_eq!(record.last_status.as_ref().unwrap().uuid, Some(uuid(201)), "in the order in which they came");
}

/// Returns an agent with `tasks` tasks of an unknown framework, each with a label of `bytes` bytes.
fn agent_with_tasks(harness: &mut Harness, tasks: usize, bytes: usize) -> AgentPeer {
    let mut agent = harness.agent("cpus:100");
    let framework_id = Some(v1::FrameworkId { value: Some("far".to_owned()) });
    agent.frameworks =
        vec![v1::FrameworkInfo { id: framework_id.clone(), ..crate::testing::framework_info("far") }];
    let label = v1::Label { key: Some("k".to_owned()), value: Some("x".repeat(bytes)) };
    let build_task = |number: usize| AgentTask {
        framework_id: framework_id.clone(),
        task: Some(v1::TaskInfo {
            labels: Some(v1::Labels { labels: vec![label.clone()] }),
            agent_id: Some(agent.id.to_proto()),
            ..task(&format!("t{number:05}"), "cpus:0.01")
        }),
        launch_seq: Some(number as u64 + 1),
        state: Some(TaskState::TaskRunning as i32),
        ..Default::default()
    };
    let reported = (0..tasks).map(build_task).collect();
    agent.tasks = reported;
    agent.accepted_launch_seq = tasks as u64;
    agent
}

#[test]
fn an_agent_with_thousands_of_large_tasks_reregisters_in_several_entries() {
    let mut harness = Harness::new().with_sampled_checks();
    let mut agent = agent_with_tasks(&mut harness, 2500, 10 << 10);
    let before = harness.log.len();
    harness.break_stream(agent.connection);
    harness.register(&mut agent);
    let commands = harness.log.len() - before;
    assert!((6..20).contains(&commands), "{commands} commands for 25 MB");
    assert!(largest_entry(&harness) < MAX_ENTRY_BYTES / 2);
    assert_eq!(harness.registry.tasks.len(), 2500);
    let record = harness.registry.agents[&agent.id].clone();
    assert!(harness.registry.is_agent_connected(&record));
    assert!(harness.agent_events(&agent).is_empty(), "both sides agree");
    // After a leader change the agent reports all tasks but one. Only that one is reconciled.
    harness.elect();
    agent.tasks.remove(1234);
    harness.register(&mut agent);
    let events = harness.agent_events(&agent);
    let reconciled: Vec<_> = events.iter().filter_map(|event| event.reconcile.as_ref()).collect();
    assert!(events.len() == 1 && reconciled[0].task_id.as_ref().unwrap().value() == "t01234", "{events:?}");
    assert_eq!(harness.registry.tasks.len(), 2500);
    harness.master.check_invariants();
}

#[test]
fn a_multi_part_registration_that_fails_to_commit_is_retried() {
    let mut harness = Harness::new();
    let mut agent = agent_with_tasks(&mut harness, 600, 20 << 10);
    harness.break_stream(agent.connection);
    harness.hold();
    harness.send_register(&mut agent);
    assert!(harness.queue.len() > 2);
    harness.lose(false);
    assert!(harness.is_closed(agent.connection), "the agent must reconnect");
    harness.register(&mut agent);
    assert_eq!(harness.registry.tasks.len(), 600);
}

#[test]
fn an_oversized_registration_is_rejected_with_a_reason_and_affects_no_other_agent() {
    let mut harness = Harness::new();
    let mut agent = agent_with_tasks(&mut harness, 1, 10);
    agent.frameworks[0].name = Some("n".repeat(20 << 20));
    harness.break_stream(agent.connection);
    let before = harness.log.len();
    harness.send_register(&mut agent);
    assert!(harness.is_closed(agent.connection));
    assert_eq!(harness.log.len(), before, "nothing of it is committed");
    let event =
        harness.log_events.iter().find(|event| event.message == "agent registration rejected").unwrap();
    let reason = event.fields.iter().map(|(_, text)| text.chars().take(200).collect::<String>());
    let reason: Vec<_> = reason.collect();
    assert!(reason.iter().any(|text| text.contains("framework 'nnn")), "{reason:?}");
    harness.advance(5_000);
    let other = harness.agent("cpus:1");
    let peer = harness.framework("f");
    assert_eq!(harness.offer(&peer).agent_id, Some(other.id.to_proto()));
}

#[test]
fn an_oversized_task_group_is_logged_without_its_task_infos() {
    let mut harness = Harness::new();
    let mut agent = harness.agent("cpus:200;mem:20000;disk:1000");
    let peer = harness.framework("f");
    let offer = harness.offer(&peer);
    let long = |number: usize| v1::TaskInfo {
        data: Some(vec![b'x'; 200 << 10].into()),
        agent_id: Some(agent.id.to_proto()),
        ..task(&format!("t{number:03}"), "cpus:1;mem:32")
    };
    let mut group = crate::testing::launch_group((0..100).map(long).collect());
    if let Some(launch) = &mut group.launch_group {
        launch.executor = Some(v1::ExecutorInfo {
            r#type: Some(v1::executor_info::Type::Default as i32),
            executor_id: Some(v1::ExecutorId { value: Some("e".to_owned()) }),
            resources: resources("cpus:1;mem:32;disk:10"),
            ..Default::default()
        });
    }
    harness.accept_with(&peer, &[&offer], vec![group], None);
    let rejected = harness.statuses(&peer);
    assert!(rejected.is_empty(), "{:?}", rejected[0]);
    let run = harness.take_launch(&mut agent);
    let tasks = run.task_group.unwrap().tasks;
    assert!(tasks.len() == 100 && tasks.iter().all(|entry| entry.data.as_ref().unwrap().len() == 200 << 10));
    assert!(largest_entry(&harness) < 1 << 20);
}

#[test]
fn a_task_too_large_for_the_log_is_reported_lost() {
    let mut harness = Harness::new();
    harness.agent("cpus:4;mem:64");
    let peer = harness.framework("f");
    let offer = harness.offer(&peer);
    let named = v1::TaskInfo { name: Some("n".repeat(20 << 20)), ..task("long", "cpus:1;mem:8") };
    harness.accept(&peer, &[&offer], vec![task("short", "cpus:1;mem:8"), named]);
    harness.advance(5_000);
    let update = harness.update(&peer);
    assert_eq!(update.task_id.as_ref().unwrap().value(), "long");
    assert_eq!(update.state(), TaskState::TaskLost);
    assert!(update.message().contains("longer than the log takes"), "{}", update.message());
    assert_eq!(harness.registry.tasks.len(), 1, "the other one runs");
}
