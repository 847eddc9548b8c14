//! Tests of typed outcomes: the supervisor decides by them, and older masters never find one in the log.

use tepui_proto::outcome::{Cause, TaskOutcome};
use tepui_proto::tepui::operator::{DriverState, supervise::Policy};
use tepui_proto::v1::{self, TaskState};
use tepui_proto::{final_exit, restarts};

use super::{DriverLaunch, Fixture, spec_with};
use crate::ids::{DRIVERS_FRAMEWORK, FrameworkId};
use crate::master::Config;
use crate::registry::{TYPED_OUTCOME_LEVEL, decode_envelope};
use crate::testing::{Harness, uuid};

fn exit_status(launched: &DriverLaunch, code: i32, message: &str) -> v1::TaskStatus {
    v1::TaskStatus {
        task_id: Some(v1::TaskId { value: Some(launched.task_id.clone()) }),
        state: Some(TaskState::TaskFailed.into()),
        source: Some(v1::task_status::Source::Executor.into()),
        uuid: Some(uuid(100 + launched.generation as u8)),
        message: Some(message.to_owned()),
        tepui_outcome: Some(Box::new(TaskOutcome::from_wait_status(Cause::CommandExited, code << 8))),
        ..Default::default()
    }
}

/// Lets a driver for which 65 is non-retryable exit twice.
fn exit_twice(level: u32, code: i32, message: &str) -> Fixture {
    let mut fixture = Fixture { harness: Harness::at_level(Config::default(), level), updates: 0 };
    let mut agent = fixture.harness.agent("cpus:4;mem:1024");
    let mut spec = spec_with(Policy::OnFailure);
    spec.labels.push(final_exit::label(&[65]));
    fixture.submit(spec);

    for _ in 0..2 {
        let launched = fixture.take_launch(&mut agent);
        fixture.report(&mut agent, &launched, TaskState::TaskRunning);

        let drivers = Some(FrameworkId::from(DRIVERS_FRAMEWORK).to_proto());
        fixture.harness.report_status(
            &agent,
            drivers,
            exit_status(&launched, code, message),
            TaskState::TaskFailed,
        );
        fixture.harness.remove_task(&mut agent, &launched.task_id);
        fixture.advance(&agent, 1_300);
    }
    fixture
}

/// Returns, for each status of a failure in the registry, whether it has an outcome.
fn stored_outcomes(fixture: &Fixture) -> Vec<bool> {
    let registry = &fixture.harness.registry;
    let rows = registry.tasks.values().chain(registry.history.values().flatten());
    let failures =
        rows.filter_map(|row| row.last_status()).filter(|status| status.state() == TaskState::TaskFailed);
    failures.map(|status| status.tepui_outcome.is_some()).collect()
}

#[test]
fn a_reworded_message_changes_no_restart_decision() {
    let fixture = exit_twice(TYPED_OUTCOME_LEVEL, 65, "reworded");
    assert_eq!(fixture.state(), DriverState::DriverFailed);
    assert_eq!(restarts::by_cause(&fixture.driver().attempts)["exit 65"], 1);
    assert_eq!(stored_outcomes(&fixture), [true, true]);

    let fixture = exit_twice(TYPED_OUTCOME_LEVEL, 1, "command exited with status 65");
    assert_eq!(fixture.state(), DriverState::DriverBackoff);
}

#[test]
fn a_cluster_with_older_masters_stores_only_the_message_and_decides_the_same() {
    let fixture = exit_twice(TYPED_OUTCOME_LEVEL - 1, 65, "command exited with status 65");

    let driver = fixture.driver();
    assert_eq!(driver.state(), DriverState::DriverFailed);
    assert_eq!(driver.launch_denied, None);
    assert!(driver.attempts.iter().all(|attempt| attempt.outcome.is_none()));
    assert_eq!(stored_outcomes(&fixture), [false, false]);
}

#[test]
fn a_registration_brings_an_outcome_into_the_log_only_at_its_level() {
    for (level, is_logged) in [(TYPED_OUTCOME_LEVEL - 1, false), (TYPED_OUTCOME_LEVEL, true)] {
        let mut fixture = Fixture { harness: Harness::at_level(Config::default(), level), updates: 0 };
        let mut agent = fixture.harness.agent("cpus:4;mem:1024");
        fixture.submit(spec_with(Policy::OnFailure));
        let launched = fixture.take_launch(&mut agent);
        fixture.disconnect(&agent);

        let task = &mut agent.tasks[0];
        task.state = Some(TaskState::TaskFailed.into());
        task.latest_status = Some(exit_status(&launched, 65, "reworded"));
        task.unacknowledged = task.latest_status.clone();
        fixture.harness.register(&mut agent);

        let entries: Vec<_> =
            fixture.harness.log.iter().map(|entry| decode_envelope(entry.clone()).unwrap()).collect();
        let log = format!("{entries:?}");
        assert!(log.contains("reworded"), "the status is logged at level {level}");
        assert_eq!(log.contains("exit_code"), is_logged, "level {level}");
    }
}
