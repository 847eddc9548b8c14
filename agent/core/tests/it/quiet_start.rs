//! Tests of tasks with the label `tepui.quiet_start_ms`, whose start is not reported if they end at once.

use tepui_agent_core::{Exit, Input, RecoveredProcess};
use tepui_proto::sharing::TaskTraits;
use tepui_proto::v1::{self, TaskState as State};

use crate::rig::{Rig, key};

/// Returns an agent that is launching the quiet task `t`.
fn launching(change: impl FnOnce(&mut v1::TaskInfo)) -> Rig {
    let mut traits = TaskTraits::default();
    traits.quiet_start_ms = Some(50);

    let mut rig = Rig::registered();
    rig.run_with("t", 1, |run| {
        let task = run.task.as_mut().unwrap();
        traits.add_to(task);
        change(task);
    });
    assert_eq!(rig.launched.len(), 1);
    rig
}

fn running() -> Rig {
    let mut rig = launching(|_| {});
    rig.input(Input::Launched { task: key("t"), pid: 7 });
    rig
}

fn reported_states(rig: &mut Rig) -> Vec<State> {
    rig.acknowledge_all();
    rig.states()
}

#[test]
fn a_short_task_reports_only_its_end() {
    for (status, state) in [(0, State::TaskFinished), (1 << 8, State::TaskFailed)] {
        let mut rig = running();
        rig.wait(49);
        rig.exit("t", status);
        rig.wait(1);
        assert_eq!(reported_states(&mut rig), [state]);
        assert!(rig.statuses()[0].container_status.as_ref().unwrap().container_id.is_some());
    }
}

#[test]
fn a_longer_task_reports_that_it_runs() {
    let mut rig = running();
    rig.wait(49);
    assert_eq!(reported_states(&mut rig), []);
    rig.wait(1);
    assert_eq!(reported_states(&mut rig), [State::TaskRunning]);
}

#[test]
fn the_label_sets_the_length_of_the_quiet_start_up_to_a_second() {
    for (requested_ms, quiet_ms) in [(400, 400), (u64::MAX, 1_000)] {
        let mut traits = TaskTraits::default();
        traits.quiet_start_ms = Some(requested_ms);

        let mut rig = launching(|task| traits.add_to(task));
        rig.input(Input::Launched { task: key("t"), pid: 7 });
        rig.wait(quiet_ms - 1);
        assert_eq!(reported_states(&mut rig), []);
        rig.wait(1);
        assert_eq!(reported_states(&mut rig), [State::TaskRunning]);
    }
}

#[test]
fn a_slow_launch_is_reported_as_usual() {
    let mut rig = launching(|_| {});
    rig.wait(50);
    rig.input(Input::Launched { task: key("t"), pid: 7 });
    assert_eq!(reported_states(&mut rig), [State::TaskStarting, State::TaskRunning]);
}

#[test]
fn the_progress_of_a_launch_ends_the_quiet_start() {
    let mut rig = launching(|_| {});
    rig.input(Input::LaunchProgress { task: key("t"), message: "pulling".to_owned() });
    rig.input(Input::Launched { task: key("t"), pid: 7 });
    rig.wait(50);
    assert_eq!(reported_states(&mut rig), [State::TaskStarting, State::TaskRunning]);
}

#[test]
fn a_task_that_is_being_killed_is_not_reported_as_running() {
    let mut rig = running();
    rig.kill("t", Some(1_000));
    rig.wait(50);
    rig.exit("t", 15);
    assert_eq!(reported_states(&mut rig), [State::TaskKilled]);
}

#[test]
fn a_task_with_a_health_check_is_never_quiet() {
    let mut rig = launching(|task| {
        let command = v1::CommandInfo { value: Some("true".to_owned()), ..Default::default() };
        let check = task.health_check.get_or_insert_default();
        check.r#type = Some(v1::health_check::Type::Command.into());
        check.command = Some(command);
    });
    assert_eq!(reported_states(&mut rig), [State::TaskStarting]);
}

#[test]
fn a_restart_during_the_quiet_start_reports_everything_and_starts_nothing_again() {
    let exited = RecoveredProcess::Exited(Exit::Status { status: 0, kill_requested: false });
    let all = [State::TaskStarting, State::TaskRunning, State::TaskFinished];
    for (process, expected) in
        [(RecoveredProcess::Running { pid: 7, ran_ms: 10 }, &all[..2]), (exited, &all[..])]
    {
        let mut rig = running();
        rig.restart(vec![(key("t"), process)]);
        rig.register();
        rig.wait(1_000);
        assert_eq!(reported_states(&mut rig), expected);
        assert!(rig.launched.is_empty());
    }
}
