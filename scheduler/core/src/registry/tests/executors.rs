//! Registry tests for custom executors and task groups.

use tepui_proto::tepui::agent_link::AgentExecutor;

use super::*;
use crate::ids::ExecutorKey;
use crate::registry::levels::SHARED_HOLDINGS_LEVEL;
use crate::registry::lineage::RaiseLevel;
use crate::testing::executor_task;

pub(super) fn executor_item(framework: &str, agent: &str, id: &str, executor: &str) -> LaunchItem {
    let mut info = executor_task(id, "cpus:1", executor, "cpus:0.5");
    info.agent_id = Some(v1::AgentId { value: Some(agent.to_owned()) });
    let framework_id = v1::FrameworkId { value: Some(framework.to_owned()) };
    let executor = info.executor.clone();
    LaunchItem {
        task: Some(task_view(&info, &framework_id)),
        info: Some(info),
        executor,
        ..Default::default()
    }
}

fn story() -> Story {
    let mut story = Story::new();
    story.agent("a", "cpus:4");
    story.framework("f");
    story
}

fn launch(story: &mut Story, tasks: Vec<LaunchItem>) -> Outcome {
    story.apply(Operation::Launch(Launch { framework_id: "f".to_owned(), agent_id: "a".to_owned(), tasks }))
}

fn exited(story: &mut Story, executor: &str, accepted_launch_seq: u64) {
    story.observe(Observation::ExecutorExited(ObservedExecutorExit {
        agent_id: "a".to_owned(),
        framework_id: "f".to_owned(),
        executor_id: executor.to_owned(),
        accepted_launch_seq,
    }));
}

fn record(story: &Story) -> Option<crate::registry::ExecutorRecord> {
    let key = ExecutorKey { agent: "a".into(), framework: "f".into(), executor: "e".into() };
    story.registry.executors.get(&key).map(|record| crate::registry::ExecutorRecord::clone(record))
}

#[test]
fn an_executor_outlives_its_tasks_until_its_agent_reports_its_exit() {
    let mut story = story();
    let mut long = executor_item("f", "a", "t", "e");
    long.executor.as_mut().unwrap().data = Some(vec![7; 5000].into());
    launch(&mut story, vec![long, executor_item("f", "a", "u", "e")]);
    assert_eq!(story.charged("a"), "cpus:2.5");
    assert_eq!(record(&story).unwrap().info.unwrap().data().len(), 32, "only the digest is kept");
    story.status("f", "t", TaskState::TaskFinished, b"");
    story.status("f", "u", TaskState::TaskFinished, b"");
    assert_eq!(story.charged("a"), "cpus:0.5");
    exited(&mut story, "other", 2);
    assert_eq!(story.charged("a"), "cpus:0.5");
    exited(&mut story, "e", 2);
    assert_eq!(story.charged("a"), "");
}

#[test]
fn a_launch_in_flight_restarts_an_exited_executor() {
    let mut story = story();
    launch(&mut story, vec![executor_item("f", "a", "t", "e")]);
    story.status("f", "t", TaskState::TaskFailed, b"");
    launch(&mut story, vec![executor_item("f", "a", "u", "e")]);
    exited(&mut story, "e", 1);
    assert_eq!(story.charged("a"), "cpus:1.5");
    assert!(!record(&story).unwrap().confirmed, "the new instance is unconfirmed");
    // The launch never reached the agent.
    let mut status = status("u", TaskState::TaskDropped, b"");
    status.reason = Some(v1::task_status::Reason::Reconciliation as i32);
    story.observe(Observation::Status(ObservedStatus {
        framework_id: "f".to_owned(),
        status: Some(status),
        latest_state: None,
    }));
    assert_eq!(story.charged("a"), "");
}

#[test]
fn an_unreachable_agent_has_no_executors() {
    let mut story = story();
    launch(&mut story, vec![executor_item("f", "a", "t", "e")]);
    story.apply(Operation::MarkUnreachable(MarkUnreachable { agent_id: "a".to_owned() }));
    assert!(story.registry.executors.is_empty());
    assert_eq!(story.charged("a"), "");
}

/// An agent may re-register with a task and an executor that hold the same port.
#[test]
fn a_port_that_a_task_also_holds_stays_charged_when_an_executor_exits() {
    let mut story = Story::new();
    story.agent("a", "cpus:4;ports:[1-9]");
    story.framework("f");
    story.launch("f", "a", &[("t", "cpus:1;ports:[1-2]")]);
    let framework_id = Some(v1::FrameworkId { value: Some("f".to_owned()) });
    let executor = v1::ExecutorInfo {
        executor_id: Some(v1::ExecutorId { value: Some("e".to_owned()) }),
        resources: resources("cpus:0.5;ports:[2-3]"),
        ..Default::default()
    };
    let task = AgentTask {
        framework_id: framework_id.clone(),
        task: Some(info("a", "t", "cpus:1;ports:[1-2]")),
        state: Some(TaskState::TaskRunning as i32),
        ..Default::default()
    };
    story.apply(Operation::ReregisterAgent(ReregisterAgent {
        info: story.registry.agents.get("a").unwrap().info.as_deref().cloned(),
        accepted_launch_seq: 1,
        tasks: vec![task],
        executors: vec![AgentExecutor { framework_id, executor: Some(executor), container_id: None }],
        ..Default::default()
    }));
    assert_eq!(story.charged("a"), "cpus:1.5;ports:[1-3]");
    let older = story.registry.clone();
    let raise = Operation::RaiseLevel(RaiseLevel { level: SHARED_HOLDINGS_LEVEL });
    story.apply(raise.clone());
    exited(&mut story, "e", 1);
    assert_eq!(story.charged("a"), "cpus:1;ports:[1-2]");

    // Below this feature level, every master keeps the accounting of older builds.
    story.registry = older;
    let exit = Observation::ExecutorExited(ObservedExecutorExit {
        agent_id: "a".to_owned(),
        framework_id: "f".to_owned(),
        executor_id: "e".to_owned(),
        accepted_launch_seq: 1,
    });
    let events = vec![Observed { observation: Some(exit) }];
    let operation = Some(Operation::Observe(Observe { events }));
    let epoch = story.registry.epoch;
    // Apply directly: this state would fail the invariant check.
    story.registry.apply(&Envelope { epoch, operation, ..Default::default() });
    assert_eq!(story.charged("a"), "cpus:1;ports:[1-1]");
    story.apply(raise);
    assert_eq!(story.charged("a"), "cpus:1;ports:[1-2]", "raising the level corrects the charges");
}

#[test]
fn a_task_group_is_launched_atomically() {
    let mut story = story();
    let mut group: Vec<LaunchItem> = ["t", "u"].map(|id| executor_item("f", "a", id, "e")).to_vec();
    group.iter_mut().for_each(|item| item.group = 1);
    let mut large = executor_item("f", "a", "v", "big");
    large.group = 2;
    let mut items = group;
    items.extend([large.clone(), LaunchItem { group: 2, ..executor_item("f", "a", "w", "big") }]);
    let Outcome::Launched(results) = launch(&mut story, items) else { panic!("not launched") };
    assert_eq!(results[..2], [Ok(1), Ok(2)]);
    assert!(results[2..].iter().all(Result::is_err), "the second of these does not fit: {results:?}");
    assert_eq!(story.charged("a"), "cpus:2.5");
    let seq = |task: &str| story.registry.tasks.get(&TaskKey::new("f", task)).unwrap().group_seq;
    assert_eq!((seq("t"), seq("u")), (1, 1));
    assert_eq!(story.changes.len(), 2, "{:?}", story.changes);
}
