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

fn setup() -> Fixture {
    let mut fixture = Fixture::new();
    fixture.agent("a", "cpus:4");
    fixture.framework("f");
    fixture
}

fn launch(fixture: &mut Fixture, tasks: Vec<LaunchItem>) -> Outcome {
    fixture.apply(Operation::Launch(Launch { framework_id: "f".to_owned(), agent_id: "a".to_owned(), tasks }))
}

fn exited(fixture: &mut Fixture, executor: &str, accepted_launch_seq: u64) {
    fixture.observe(Observation::ExecutorExited(ObservedExecutorExit {
        agent_id: "a".to_owned(),
        framework_id: "f".to_owned(),
        executor_id: executor.to_owned(),
        accepted_launch_seq,
    }));
}

fn record(fixture: &Fixture) -> Option<crate::registry::ExecutorRecord> {
    let key = ExecutorKey { agent: "a".into(), framework: "f".into(), executor: "e".into() };
    fixture.registry.executors.get(&key).map(|record| crate::registry::ExecutorRecord::clone(record))
}

#[test]
fn an_executor_outlives_its_tasks_until_its_agent_reports_its_exit() {
    let mut fixture = setup();
    let mut long = executor_item("f", "a", "t", "e");
    long.executor.as_mut().unwrap().data = Some(vec![7; 5000].into());
    launch(&mut fixture, vec![long, executor_item("f", "a", "u", "e")]);
    assert_eq!(fixture.charged("a"), "cpus:2.5");
    assert_eq!(record(&fixture).unwrap().info.unwrap().data().len(), 32, "only the digest is kept");
    fixture.status("f", "t", TaskState::TaskFinished, b"");
    fixture.status("f", "u", TaskState::TaskFinished, b"");
    assert_eq!(fixture.charged("a"), "cpus:0.5");
    exited(&mut fixture, "other", 2);
    assert_eq!(fixture.charged("a"), "cpus:0.5");
    exited(&mut fixture, "e", 2);
    assert_eq!(fixture.charged("a"), "");
}

#[test]
fn a_launch_in_flight_restarts_an_exited_executor() {
    let mut fixture = setup();
    launch(&mut fixture, vec![executor_item("f", "a", "t", "e")]);
    fixture.status("f", "t", TaskState::TaskFailed, b"");
    launch(&mut fixture, vec![executor_item("f", "a", "u", "e")]);
    exited(&mut fixture, "e", 1);
    assert_eq!(fixture.charged("a"), "cpus:1.5");
    assert!(!record(&fixture).unwrap().confirmed, "the new instance is unconfirmed");
    // The launch never reached the agent.
    let mut status = status("u", TaskState::TaskDropped, b"");
    status.reason = Some(v1::task_status::Reason::Reconciliation as i32);
    fixture.observe(Observation::Status(ObservedStatus {
        framework_id: "f".to_owned(),
        status: Some(status),
        latest_state: None,
    }));
    assert_eq!(fixture.charged("a"), "");
}

#[test]
fn an_unreachable_agent_has_no_executors() {
    let mut fixture = setup();
    launch(&mut fixture, vec![executor_item("f", "a", "t", "e")]);
    fixture.apply(Operation::MarkUnreachable(MarkUnreachable { agent_id: "a".to_owned() }));
    assert!(fixture.registry.executors.is_empty());
    assert_eq!(fixture.charged("a"), "");
}

/// An agent may re-register with a task and an executor that hold the same port.
#[test]
fn a_port_that_a_task_also_holds_stays_charged_when_an_executor_exits() {
    let mut fixture = Fixture::new();
    fixture.agent("a", "cpus:4;ports:[1-9]");
    fixture.framework("f");
    fixture.launch("f", "a", &[("t", "cpus:1;ports:[1-2]")]);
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
    fixture.apply(Operation::ReregisterAgent(ReregisterAgent {
        info: fixture.registry.agents.get("a").unwrap().info.as_deref().cloned(),
        accepted_launch_seq: 1,
        tasks: vec![task],
        executors: vec![AgentExecutor { framework_id, executor: Some(executor), container_id: None }],
        ..Default::default()
    }));
    assert_eq!(fixture.charged("a"), "cpus:1.5;ports:[1-3]");
    let older = fixture.registry.clone();
    let raise = Operation::RaiseLevel(RaiseLevel { level: SHARED_HOLDINGS_LEVEL });
    fixture.apply(raise.clone());
    exited(&mut fixture, "e", 1);
    assert_eq!(fixture.charged("a"), "cpus:1;ports:[1-2]");

    // Below this feature level, every master keeps the accounting of older builds.
    fixture.registry = older;
    let exit = Observation::ExecutorExited(ObservedExecutorExit {
        agent_id: "a".to_owned(),
        framework_id: "f".to_owned(),
        executor_id: "e".to_owned(),
        accepted_launch_seq: 1,
    });
    let events = vec![Observed { observation: Some(exit) }];
    let operation = Some(Operation::Observe(Observe { events }));
    let epoch = fixture.registry.epoch;
    // Apply directly: this state would fail the invariant check.
    fixture.registry.apply(&Envelope { epoch, operation, ..Default::default() });
    assert_eq!(fixture.charged("a"), "cpus:1;ports:[1-1]");
    fixture.apply(raise);
    assert_eq!(fixture.charged("a"), "cpus:1;ports:[1-2]", "raising the level corrects the charges");
}

#[test]
fn a_task_group_is_launched_atomically() {
    let mut fixture = setup();
    let mut group: Vec<LaunchItem> = ["t", "u"].map(|id| executor_item("f", "a", id, "e")).to_vec();
    group.iter_mut().for_each(|item| item.group = 1);
    let mut large = executor_item("f", "a", "v", "big");
    large.group = 2;
    let mut items = group;
    items.extend([large.clone(), LaunchItem { group: 2, ..executor_item("f", "a", "w", "big") }]);
    let Outcome::Launched(results) = launch(&mut fixture, items) else { panic!("not launched") };
    assert_eq!(results[..2], [Ok(1), Ok(2)]);
    assert!(results[2..].iter().all(Result::is_err), "the second of these does not fit: {results:?}");
    assert_eq!(fixture.charged("a"), "cpus:2.5");
    let seq = |task: &str| fixture.registry.tasks.get(&TaskKey::new("f", task)).unwrap().group_seq;
    assert_eq!((seq("t"), seq("u")), (1, 1));
    assert_eq!(fixture.changes.len(), 2, "{:?}", fixture.changes);
}
