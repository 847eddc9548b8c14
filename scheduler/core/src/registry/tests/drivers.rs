//! Registry tests for supervised drivers.

use tepui_proto::tepui::operator::DriverState;

use super::*;
use crate::ids::DRIVERS_FRAMEWORK;
use crate::registry::{DriverRecord, MAX_ATTEMPTS, MAX_DRIVERS, RejectReason};
use crate::testing::driver_spec;

fn submit(fixture: &mut Fixture, name: &str, text: &str) -> Outcome {
    fixture.apply(Operation::SubmitDriver(SubmitDriver { spec: Some(driver_spec(name, text)) }))
}

fn launch(fixture: &mut Fixture, name: &str, generation: u64) -> Outcome {
    let task = format!("{name}.g{generation}");
    fixture.apply(Operation::LaunchDriver(LaunchDriver {
        name: name.to_owned(),
        generation,
        agent_id: "a".to_owned(),
        token_sha256: format!("token-{generation}").into(),
        item: Some(item(DRIVERS_FRAMEWORK, "a", &task, "cpus:1")),
        framework_id: format!("tepui-driver-{name}"),
        ..Default::default()
    }))
}

fn observe_end(fixture: &mut Fixture, generation: u64, state: DriverState, counted: bool) -> Outcome {
    fixture.apply(Operation::ObserveDriver(ObserveDriver {
        name: "d".to_owned(),
        generation,
        state: state as i32,
        message: "exit 1".to_owned(),
        ended: Some(TaskState::TaskFailed as i32),
        next_launch_ms: 500,
        backoff_ms: 400,
        counted,
        ..Default::default()
    }))
}

fn driver(fixture: &Fixture) -> DriverRecord {
    DriverRecord::clone(fixture.registry.driver("d").unwrap())
}

fn setup() -> Fixture {
    let mut fixture = Fixture::new();
    fixture.agent("a", "cpus:4");
    assert_eq!(submit(&mut fixture, "d", "cpus:1"), Outcome::Submitted { generation: 0, created: true });
    fixture
}

#[test]
fn submitting_is_idempotent() {
    let mut fixture = setup();
    assert_eq!(driver(&fixture).state(), DriverState::DriverQueued);
    assert_eq!(driver(&fixture).framework_id, "tepui-driver-d");
    let internal = fixture.registry.frameworks.get(DRIVERS_FRAMEWORK).unwrap();
    assert!(internal.internal && internal.is_partition_aware());
    assert_eq!(submit(&mut fixture, "d", "cpus:1"), Outcome::Submitted { generation: 0, created: false });
    assert_eq!(submit(&mut fixture, "d", "cpus:2"), Outcome::Rejected(RejectReason::DriverExists));
    assert_eq!(submit(&mut fixture, "", "cpus:2"), Outcome::Rejected(RejectReason::Malformed));
}

#[test]
fn each_launch_raises_the_generation_by_one() {
    let mut fixture = setup();
    assert_eq!(launch(&mut fixture, "d", 2), Outcome::Rejected(RejectReason::WrongGeneration));
    assert_eq!(launch(&mut fixture, "x", 1), Outcome::Rejected(RejectReason::UnknownDriver));
    assert_eq!(launch(&mut fixture, "d", 1), Outcome::Launched(vec![Ok(1)]));
    let record = driver(&fixture);
    assert_eq!((record.generation, record.state()), (1, DriverState::DriverStaging));
    assert_eq!((record.task_id.as_str(), record.agent_id.as_str()), ("d.g1", "a"));
    assert_eq!(record.attempts.len(), 1);
    assert_eq!(fixture.charged("a"), "cpus:1");
    assert_eq!(launch(&mut fixture, "d", 1), Outcome::Rejected(RejectReason::WrongGeneration));
}

#[test]
fn a_launch_without_enough_resources_changes_nothing() {
    let mut fixture = setup();
    fixture.framework("f");
    fixture.launch("f", "a", &[("t", "cpus:4")]);
    assert_eq!(launch(&mut fixture, "d", 1), Outcome::Rejected(RejectReason::InsufficientResources));
    assert_eq!(driver(&fixture).generation, 0);
}

#[test]
fn observations_of_older_generations_are_rejected() {
    let mut fixture = setup();
    launch(&mut fixture, "d", 1);
    launch(&mut fixture, "d", 2);
    let old = observe_end(&mut fixture, 1, DriverState::DriverFailed, true);
    assert_eq!(old, Outcome::Rejected(RejectReason::WrongGeneration));
    assert_eq!(observe_end(&mut fixture, 2, DriverState::DriverBackoff, true), Outcome::Done);
    let record = driver(&fixture);
    assert_eq!(
        (record.state(), record.next_launch_ms, record.backoff_ms),
        (DriverState::DriverBackoff, 500, 400)
    );
    assert_eq!(record.failed_at_ms.len(), 1);
    let attempt = record.attempts.last().unwrap();
    assert_eq!((attempt.state(), attempt.message()), (TaskState::TaskFailed, "exit 1"));
    assert!(attempt.ended_at_ms.is_some());
    assert_eq!(
        record.attempts[0].state(),
        TaskState::TaskUnreachable,
        "abandoned when the next attempt began"
    );
}

#[test]
fn a_resubmitted_driver_continues_its_generations() {
    let mut fixture = setup();
    launch(&mut fixture, "d", 1);
    observe_end(&mut fixture, 1, DriverState::DriverFailed, true);
    assert_eq!(launch(&mut fixture, "d", 2), Outcome::Rejected(RejectReason::DriverEnded));
    assert_eq!(submit(&mut fixture, "d", "cpus:1"), Outcome::Submitted { generation: 1, created: true });
    assert_eq!(driver(&fixture).attempts.len(), 1, "history stays");
    assert!(driver(&fixture).failed_at_ms.is_empty(), "the budget is fresh");
    assert_eq!(launch(&mut fixture, "d", 2), Outcome::Launched(vec![Ok(2)]));
}

#[test]
fn a_finished_driver_is_run_again_when_it_is_submitted_again() {
    let mut fixture = setup();
    launch(&mut fixture, "d", 1);
    observe_end(&mut fixture, 1, DriverState::DriverFinished, false);
    assert_eq!(submit(&mut fixture, "d", "cpus:1"), Outcome::Submitted { generation: 1, created: true });
    assert_eq!(submit(&mut fixture, "d", "cpus:1"), Outcome::Submitted { generation: 1, created: false });
}

#[test]
fn killing_waits_for_a_live_task_only() {
    let kill = |fixture: &mut Fixture| {
        fixture.apply(Operation::KillDriver(KillDriver { name: "d".to_owned(), grace_ms: Some(7) }))
    };
    let mut queued = setup();
    assert_eq!(kill(&mut queued), Outcome::Done);
    assert_eq!(driver(&queued).state(), DriverState::DriverKilled);
    assert_eq!(kill(&mut queued), Outcome::Rejected(RejectReason::DriverEnded));
    let mut live = setup();
    launch(&mut live, "d", 1);
    kill(&mut live);
    assert_eq!(driver(&live).state(), DriverState::DriverStaging);
    assert_eq!(driver(&live).kill.unwrap().grace_ms, Some(7));
    assert_eq!(
        launch(&mut live, "d", 2),
        Outcome::Rejected(RejectReason::DriverEnded),
        "a killed driver is never relaunched"
    );
}

#[test]
fn a_decision_that_predates_a_replacement_does_not_terminate_the_driver() {
    for decided in [DriverState::DriverFinished, DriverState::DriverFailed, DriverState::DriverBackoff] {
        let mut fixture = setup();
        launch(&mut fixture, "d", 1);
        let replace = ReplaceDriver { name: "d".to_owned(), ..Default::default() };
        assert_eq!(fixture.apply(Operation::ReplaceDriver(replace)), Outcome::Done);
        observe_end(&mut fixture, 1, decided, true);
        let record = driver(&fixture);
        assert_eq!(
            (record.state(), record.backoff_ms, record.next_launch_ms),
            (DriverState::DriverQueued, 0, 0)
        );
        assert!(record.failed_at_ms.is_empty());
        assert_eq!(record.attempts[0].state(), TaskState::TaskFailed);
    }
}

#[test]
fn an_attempt_result_is_recorded_after_a_replacement_raised_the_generation() {
    let mut fixture = setup();
    launch(&mut fixture, "d", 1);
    let silent = ObserveDriver {
        name: "d".to_owned(),
        generation: 1,
        state: DriverState::DriverUnreachable as i32,
        ..Default::default()
    };
    fixture.apply(Operation::ObserveDriver(silent));
    fixture.apply(Operation::ReplaceDriver(ReplaceDriver { name: "d".to_owned(), ..Default::default() }));
    assert_eq!(driver(&fixture).generation, 2);
    observe_end(&mut fixture, 2, DriverState::DriverQueued, false);
    assert_eq!(driver(&fixture).attempts[0].state(), TaskState::TaskFailed);
}

#[test]
fn histories_are_bounded() {
    let mut fixture = setup();
    for generation in 1..=MAX_ATTEMPTS as u64 + 10 {
        launch(&mut fixture, "d", generation);
        let task = format!("d.g{generation}");
        fixture.status(DRIVERS_FRAMEWORK, &task, TaskState::TaskFailed, b"");
        observe_end(&mut fixture, generation, DriverState::DriverBackoff, true);
    }
    let record = driver(&fixture);
    assert_eq!(record.attempts.len(), MAX_ATTEMPTS);
    assert_eq!(record.attempts.last().unwrap().generation, Some(MAX_ATTEMPTS as u64 + 10));
    assert_eq!(record.failed_at_ms.len(), 11, "one more than the default budget");
}

#[test]
fn the_number_of_drivers_is_bounded() {
    let mut fixture = Fixture::new();
    for number in 0..MAX_DRIVERS {
        submit(&mut fixture, &format!("d{number:04}"), "cpus:1");
    }
    assert_eq!(submit(&mut fixture, "more", "cpus:1"), Outcome::Rejected(RejectReason::TooMany));
    fixture.apply(Operation::KillDriver(KillDriver { name: "d0007".to_owned(), grace_ms: None }));
    let outcome = submit(&mut fixture, "more", "cpus:1");
    assert_eq!(outcome, Outcome::Submitted { generation: 0, created: true });
    assert!(fixture.registry.driver("d0007").is_none(), "a terminated driver was evicted");
}
