//! Scenario tests of command tasks and the master link, one for each rule of the agent.

use tepui_agent_core::{Effect, Exit, Input, RecoveredProcess};
use tepui_proto::tepui::agent_link::{call, event};
use tepui_proto::v1;
use v1::TaskState as State;
use v1::task_status::Reason;

use crate::rig::{Rig, framework_id, key, task_id};

#[test]
fn a_command_runs_and_its_updates_come_in_order() {
    let mut rig = Rig::registered();
    rig.run("t", 1);
    assert_eq!(rig.launched.len(), 1);
    assert_eq!(rig.sent.iter().filter(|call| call.r#type() == call::Type::Accepted).count(), 1);
    rig.input(Input::Launched { task: key("t"), pid: 7 });
    rig.exit("t", 0);
    assert_eq!(rig.states(), [State::TaskStarting], "only the oldest is in flight");
    rig.acknowledge_all();
    assert_eq!(rig.states(), [State::TaskStarting, State::TaskRunning, State::TaskFinished]);
    assert_eq!(rig.agent.tasks().count(), 0);
    assert_eq!(rig.agent.completed_tasks().count(), 1);
    assert!(rig.disk.tasks.is_empty() && rig.disk.frameworks.is_empty());
    let first = rig.sent.iter().find_map(|call| call.update.as_ref()).unwrap();
    let status = first.status.as_ref().unwrap();
    let container = status.container_status.as_ref().unwrap();
    assert_eq!(container.network_infos[0].ip_addresses[0].ip_address(), "10.0.0.1");
    assert!(container.container_id.is_some());
    assert_eq!(status.uuid().len(), 16);
    assert_eq!(status.executor_id.as_ref().unwrap().value(), "t");
    assert!(rig.sent.iter().filter(|call| call.update.is_some()).all(|call| call.accepted_launch_seq() == 1));
}

#[test]
fn the_oldest_update_carries_the_latest_state() {
    let mut rig = Rig::registered();
    rig.running("t", 1);
    rig.exit("t", 3 << 8);
    let update = rig.sent[0].update.as_ref().unwrap();
    assert_eq!(update.latest_state(), State::TaskFailed);
    assert_eq!(update.status.as_ref().unwrap().message(), "command exited with status 3");
}

#[test]
fn the_end_of_a_killed_task_is_reported_without_an_acknowledgement() {
    let mut rig = Rig::registered();
    rig.run("t", 1);
    rig.input(Input::Launched { task: key("t"), pid: 7 });
    rig.kill("t", None);
    rig.exit("t", 15);
    rig.wait(200);

    let update = rig.sent.iter().rev().find_map(|call| call.update.as_ref()).unwrap();
    assert_eq!(update.status.as_ref().unwrap().state(), State::TaskStarting);
    assert_eq!(update.latest_state(), State::TaskKilled);
}

#[test]
fn nothing_is_started_or_reported_before_it_is_durable() {
    let mut rig = Rig::registered();
    rig.slow_disk = true;
    rig.run("t", 1);
    assert!(rig.launched.is_empty() && rig.sent.is_empty());
    rig.connect();
    let register = rig.last_register();
    assert!(register.tasks.is_empty(), "a launch that is not durable is not reported");
    assert_eq!(rig.sent[0].accepted_launch_seq(), 0);
    rig.register();
    rig.sent.clear();
    rig.sync(2);
    assert_eq!(rig.launched.len(), 1);
    assert!(rig.updates().is_empty(), "STARTING is not durable yet");
    rig.sync(1);
    assert_eq!(rig.states(), [State::TaskStarting]);
}

#[test]
fn a_registration_reports_only_durable_states() {
    let mut rig = Rig::registered();
    rig.running("t", 1);
    rig.slow_disk = true;
    rig.exit("t", 0);
    rig.register();
    let reported = rig.last_register().tasks.remove(0);
    assert_eq!(reported.state(), State::TaskRunning);
    assert_eq!(reported.latest_status.unwrap().state(), State::TaskRunning);
    rig.sync(usize::MAX);
    rig.register();
    assert_eq!(rig.last_register().tasks[0].state(), State::TaskFinished);
}

#[test]
fn a_duplicate_launch_runs_once() {
    let mut rig = Rig::registered();
    rig.slow_disk = true;
    rig.run("t", 5);
    rig.run("t", 5);
    rig.slow_disk = false;
    rig.sync(usize::MAX);
    rig.run("t", 5);
    rig.run("other", 4);
    assert_eq!(rig.launched.len(), 1);
    assert_eq!(rig.agent.accepted_launch_seq(), 5);
    rig.restart(vec![(key("t"), RecoveredProcess::Running { pid: 7, ran_ms: 0 })]);
    rig.register();
    rig.run("t", 5);
    assert!(rig.launched.is_empty());
}

#[test]
fn a_task_killed_before_its_start_never_starts() {
    let mut rig = Rig::registered();
    rig.slow_disk = true;
    rig.run("t", 1);
    rig.kill("t", None);
    rig.slow_disk = false;
    rig.sync(usize::MAX);
    assert!(rig.launched.is_empty());
    assert_eq!(rig.states(), [State::TaskKilled]);
    assert_eq!(rig.statuses()[0].reason(), Reason::TaskKilledDuringLaunch);
}

#[test]
fn a_kill_during_launch_uses_the_remaining_grace_period() {
    let mut rig = Rig::registered();
    rig.run("t", 1);
    rig.kill("t", Some(500));
    assert!(rig.kills().is_empty());
    rig.wait(200);
    rig.input(Input::Launched { task: key("t"), pid: 7 });
    assert_eq!(rig.kills(), [300]);
    rig.exit("t", 15);
    rig.acknowledge_all();
    assert_eq!(rig.states(), [State::TaskStarting, State::TaskKilled]);
}

#[test]
fn a_drain_caps_the_default_grace_period() {
    for (max_ms, expected) in [(500, 500), (60_000, 3_000)] {
        let mut rig = Rig::registered();
        rig.running("t", 1);
        rig.drain("t", max_ms);
        assert_eq!(rig.kills(), [expected]);
    }
}

#[test]
fn the_earliest_kill_deadline_wins() {
    let mut rig = Rig::registered();
    rig.running("t", 1);
    rig.kill("t", None);
    rig.kill("t", Some(60_000));
    rig.kill("t", None);
    rig.kill("t", Some(100));
    assert_eq!(rig.kills(), [3_000, 100]);
    rig.exit("t", 0);
    assert_eq!(rig.states(), [State::TaskKilled], "a requested kill overrides the exit status");
}

#[test]
fn task_killing_is_sent_only_to_frameworks_with_the_capability() {
    for capable in [false, true] {
        let mut rig = Rig::registered();
        let capability = v1::framework_info::Capability {
            r#type: Some(v1::framework_info::capability::Type::TaskKillingState.into()),
        };
        rig.run_with("t", 1, |run| {
            if capable {
                run.framework.as_mut().unwrap().capabilities.push(capability);
            }
        });
        rig.input(Input::Launched { task: key("t"), pid: 7 });
        rig.kill("t", None);
        rig.exit("t", 15);
        rig.acknowledge_all();
        assert_eq!(rig.states().contains(&State::TaskKilling), capable);
        assert_eq!(rig.states().last(), Some(&State::TaskKilled));
    }
}

#[test]
fn updates_are_resent_with_backoff_and_immediately_after_registration() {
    let mut rig = Rig::registered();
    rig.run("t", 1);
    let mut sent_after = Vec::new();
    for second in 1..=75 {
        let before = rig.updates().len();
        rig.wait(1_000);
        rig.ping();
        if rig.updates().len() > before {
            sent_after.push(second);
        }
    }
    assert_eq!(sent_after, [10, 30, 70]);
    let before = rig.updates().len();
    rig.input(Input::LinkDown);
    rig.register();
    assert_eq!(rig.updates().len(), before + 1);
    let statuses = rig.statuses();
    assert!(statuses.iter().all(|status| status.uuid == statuses[0].uuid));
}

#[test]
fn an_acknowledgement_counts_once_and_only_for_the_oldest() {
    let mut rig = Rig::registered();
    rig.run("t", 1);
    rig.input(Input::Launched { task: key("t"), pid: 7 });
    let starting = rig.statuses()[0].uuid.clone().unwrap();
    rig.acknowledge("t", vec![0; 16].into());
    assert_eq!(rig.states(), [State::TaskStarting]);
    rig.acknowledge("t", starting.clone());
    rig.acknowledge("t", starting);
    assert_eq!(rig.states(), [State::TaskStarting, State::TaskRunning]);
}

#[test]
fn events_of_a_stale_epoch_are_rejected_even_after_a_restart() {
    let mut rig = Rig::new();
    rig.epoch = 7;
    rig.register();
    rig.epoch = 6;
    rig.run("t", 1);
    assert!(rig.launched.is_empty());
    assert_eq!(rig.reconnects().len(), 1);
    rig.epoch = 7;
    rig.run("t", 1);
    assert!(rig.launched.is_empty(), "the link was dropped");
    rig.restart(vec![]);
    rig.epoch = 6;
    rig.register();
    assert!(!rig.agent.is_registered());
    assert_eq!(rig.last_register().epoch(), 7);
}

#[test]
fn a_foreign_cluster_another_format_and_another_id_are_rejected() {
    let id = |id: &str| Some(v1::AgentId { value: Some(id.to_owned()) });
    let cases = [
        (event::Registered { agent_id: id("a"), cluster_id: Some("x".to_owned()), ..Default::default() }, 1),
        (event::Registered { agent_id: id("b"), cluster_id: Some("c".to_owned()), ..Default::default() }, 1),
        (event::Registered { agent_id: None, cluster_id: Some("c".to_owned()), ..Default::default() }, 1),
        (event::Registered { agent_id: id("a"), cluster_id: Some("c".to_owned()), ..Default::default() }, 2),
    ];
    for (registered, format) in cases {
        let mut rig = Rig::registered();
        rig.input(Input::LinkUp);
        rig.event(event::Type::Registered, |event| {
            event.registered = Some(registered.clone());
            event.format = Some(format);
        });
        assert!(!rig.agent.is_registered(), "{registered:?}");
        assert_eq!(rig.reconnects().len(), 1, "{registered:?}");
    }
}

#[test]
fn the_agent_joins_a_rebootstrapped_cluster_and_rejects_the_old_one() {
    let registered = |cluster: &str, former: &[&str]| event::Registered {
        agent_id: Some(v1::AgentId { value: Some("a".to_owned()) }),
        cluster_id: Some(cluster.to_owned()),
        former_cluster_ids: former.iter().map(|id| (*id).to_owned()).collect(),
        ..Default::default()
    };
    let mut rig = Rig::registered();
    rig.run("t", 1);
    let link = |rig: &mut Rig, epoch: u64, response: event::Registered| {
        rig.epoch = epoch;
        rig.connect();
        rig.event(event::Type::Registered, |event| event.registered = Some(response));
        rig.agent.is_registered()
    };
    assert!(!link(&mut rig, 1_000_002, registered("new", &["b"])), "not a successor of this cluster");
    assert!(link(&mut rig, 1_000_002, registered("new", &["b", "c"])));
    assert_eq!((rig.disk.cluster_id.as_str(), rig.disk.epoch), ("new", 1_000_002), "checkpointed");
    let register = rig.last_register();
    assert_eq!((register.cluster_id(), register.tasks.len()), ("c", 1), "the task is reported");
    // A master of the former cluster is rejected for its stale epoch, or else for its cluster ID.
    for epoch in [2, 2_000_000] {
        assert!(!link(&mut rig, epoch, registered("c", &[])), "{epoch}");
    }
    rig.restart(vec![]);
    assert!(link(&mut rig, 1_000_003, registered("new", &["b", "c"])));
    assert_eq!(rig.last_register().cluster_id(), "new");
}

#[test]
fn the_agent_reconnects_after_a_ping_or_registration_timeout() {
    let mut rig = Rig::registered();
    rig.wait(4_000);
    rig.ping();
    assert_eq!(rig.sent.last().unwrap().r#type(), call::Type::Pong);
    rig.wait(4_999);
    assert!(rig.reconnects().is_empty());
    rig.wait(1);
    assert_eq!(rig.reconnects(), ["master ping timed out"]);
    rig.input(Input::LinkUp);
    rig.wait(10_000);
    assert_eq!(rig.reconnects().len(), 2);
}

#[test]
fn reconciliation_distinguishes_dropped_from_gone_tasks() {
    let mut rig = Rig::registered();
    rig.running("known", 5);
    for (task, seq) in [("known", 5), ("gone", 3), ("never", 9)] {
        let reconcile = event::Reconcile {
            framework_id: framework_id(),
            task_id: task_id(task),
            launch_seq: Some(seq),
            was_accepted: None,
        };
        rig.event(event::Type::Reconcile, |event| event.reconcile = Some(reconcile));
    }
    let expected = [("gone".to_owned(), State::TaskGone), ("never".to_owned(), State::TaskDropped)];
    assert_eq!(rig.updates(), expected);
    rig.wait(1_000);
    rig.ping();
    rig.acknowledge_all();
    rig.sent.clear();
    for _ in 0..60 {
        rig.wait(1_000);
        rig.ping();
    }
    assert!(rig.updates().is_empty(), "acknowledged updates are not resent");
}

#[test]
fn tasks_of_a_removed_framework_are_killed_and_need_no_acknowledgement() {
    let mut rig = Rig::registered();
    rig.running("t", 1);
    rig.run("u", 2);
    rig.exit("u", 0);
    rig.sent.clear();
    rig.event(event::Type::ShutdownFramework, |event| event.shutdown_framework = framework_id());
    assert_eq!(rig.kills(), [3_000]);
    assert_eq!(
        rig.states(),
        [State::TaskFinished],
        "the master has seen only TASK_STARTING and still accounts for the task"
    );
    assert_eq!(rig.agent.tasks().count(), 1, "a terminated task is forgotten at once");
    rig.sent.clear();
    rig.exit("t", 15);
    assert_eq!(rig.states(), [State::TaskKilled]);
    assert_eq!(rig.statuses()[0].reason(), Reason::FrameworkRemoved);
    assert_eq!(rig.agent.tasks().count(), 0);
}

#[test]
fn an_abandoned_task_that_exits_during_registration_is_reported_after_it() {
    let mut rig = Rig::registered();
    rig.running("t", 1);
    rig.event(event::Type::ShutdownFramework, |event| event.shutdown_framework = framework_id());
    rig.connect();
    assert_eq!(rig.last_register().tasks.len(), 1, "the registration lists the task");
    rig.sent.clear();
    rig.exit("t", 15);
    assert!(rig.updates().is_empty(), "the agent is not registered yet");
    rig.confirm_registration();
    assert_eq!(rig.states(), [State::TaskKilled]);
    assert_eq!(rig.agent.tasks().count(), 0);
}

#[test]
fn shutdown_waits_for_tasks_until_a_timeout() {
    let mut rig = Rig::registered();
    rig.running("t", 1);
    rig.running("u", 2);
    rig.event(event::Type::Shutdown, |_| {});
    assert_eq!(rig.kills().len(), 2);
    rig.run("late", 3);
    assert!(rig.disk.accepted_launch_seq < 3, "no launch is accepted during shutdown");
    rig.exit("t", 15);
    let has_shut_down =
        |rig: &Rig| rig.effects.iter().any(|effect| matches!(effect, Effect::Shutdown { .. }));
    assert!(!has_shut_down(&rig));
    rig.wait(8_000);
    assert!(has_shut_down(&rig));
}

#[test]
fn during_shutdown_the_agent_sends_updates_but_does_not_reregister() {
    let mut rig = Rig::registered();
    rig.running("t", 1);
    rig.running("u", 2);
    rig.event(event::Type::Shutdown, |_| {});
    rig.exit("t", 15);
    assert_eq!(rig.updates().last().map(|(task, _)| task.as_str()), Some("t"), "while the link is up");
    rig.input(Input::LinkDown);
    rig.sent.clear();
    rig.input(Input::LinkUp);
    rig.wait(10);
    assert!(rig.sent.is_empty(), "{:?}", rig.sent);
    let has_shut_down =
        |rig: &Rig| rig.effects.iter().any(|effect| matches!(effect, Effect::Shutdown { .. }));
    assert!(!has_shut_down(&rig));
    rig.exit("u", 15);
    assert!(has_shut_down(&rig) && rig.sent.is_empty());
}

#[test]
fn an_invalid_task_is_rejected_with_a_reason_and_the_rejection_is_durable() {
    let mut rig = Rig::registered();
    rig.run_with("t", 1, |run| run.task.as_mut().unwrap().executor = Some(v1::ExecutorInfo::default()));
    assert!(rig.launched.is_empty());
    assert_eq!(rig.states(), [State::TaskError]);
    assert!(rig.statuses()[0].message().contains("executor"));
    assert_eq!(rig.disk.accepted_launch_seq, 1);
}

#[test]
fn a_task_is_killed_at_its_max_completion_time() {
    let mut rig = Rig::registered();
    rig.run_with("t", 1, |run| {
        run.task.as_mut().unwrap().max_completion_time =
            Some(v1::DurationInfo { nanoseconds: Some(2_000_000_000) });
    });
    rig.input(Input::Launched { task: key("t"), pid: 7 });
    rig.acknowledge_all();
    rig.wait(1_999);
    assert!(rig.kills().is_empty());
    rig.wait(1);
    assert_eq!(rig.kills(), [3_000]);
    rig.exit("t", 15);
    let status = rig.statuses().pop().unwrap();
    assert_eq!((status.state(), status.reason()), (State::TaskFailed, Reason::MaxCompletionTimeReached));
}

#[test]
fn a_recovered_task_without_durable_updates_reports_starting_and_running() {
    let mut rig = Rig::registered();
    rig.slow_disk = true;
    rig.run("t", 1);
    while rig.launched.is_empty() {
        rig.sync(1);
    }
    rig.restart(vec![(key("t"), RecoveredProcess::Running { pid: 7, ran_ms: 1 })]);
    rig.slow_disk = false;
    rig.sync(usize::MAX);
    rig.register();
    rig.acknowledge_all();
    assert_eq!(rig.states(), [State::TaskStarting, State::TaskRunning]);
}

#[test]
fn max_completion_time_includes_the_time_before_a_restart() {
    let limited = |rig: &mut Rig| {
        rig.run_with("t", 1, |run| {
            run.framework.as_mut().unwrap().capabilities = vec![v1::framework_info::Capability {
                r#type: Some(v1::framework_info::capability::Type::TaskKillingState.into()),
            }];
            run.task.as_mut().unwrap().max_completion_time =
                Some(v1::DurationInfo { nanoseconds: Some(60_000_000_000) });
        });
        rig.input(Input::Launched { task: key("t"), pid: 7 });
        rig.acknowledge_all();
    };
    let process = |ran_ms| vec![(key("t"), RecoveredProcess::Running { pid: 7, ran_ms })];
    let mut rig = Rig::registered();
    limited(&mut rig);
    rig.restart(process(50_000));
    rig.wait(9_999);
    assert!(rig.kills().is_empty());
    rig.wait(1);
    assert_eq!(rig.kills(), [3_000]);
    // The next agent run sees only TASK_KILLING, and infers the reason from the elapsed time.
    rig.restart(process(60_001));
    rig.register();
    rig.wait(1);
    rig.exit("t", 15);
    rig.acknowledge_all();
    let status = rig.statuses().pop().unwrap();
    assert_eq!((status.state(), status.reason()), (State::TaskFailed, Reason::MaxCompletionTimeReached));
    // A task killed before its time limit is reported as killed, however long it takes to exit.
    let mut rig = Rig::registered();
    limited(&mut rig);
    rig.kill("t", Some(40_000));
    rig.wait(31_000);
    rig.restart(process(61_000));
    rig.register();
    rig.wait(1);
    rig.exit("t", 15);
    rig.acknowledge_all();
    assert_eq!(rig.states().pop(), Some(State::TaskKilled));
}

#[test]
fn a_task_id_can_be_reused_before_its_terminal_update_is_acknowledged() {
    let mut rig = Rig::registered();
    rig.running("t", 1);
    rig.exit("t", 0);
    rig.run("t", 2);
    assert_eq!(rig.launched.len(), 2);
    assert_ne!(rig.launched[0].container_id, rig.launched[1].container_id);
    rig.run("t", 3);
    assert_eq!(rig.launched.len(), 2, "the ID of a running task is not reused");
}

#[test]
fn an_accepted_task_that_never_started_is_started_after_a_restart() {
    let mut rig = Rig::registered();
    rig.run("t", 1);
    let former = rig.launched[0].container_id.clone();
    rig.slow_disk = true;
    rig.restart(vec![(key("t"), RecoveredProcess::NeverStarted)]);
    rig.sync(usize::MAX);
    rig.slow_disk = false;
    rig.wait(10_000);
    assert!(rig.launched.is_empty(), "the task waits for a master");
    rig.register();
    rig.wait(499);
    assert!(rig.launched.is_empty(), "the leader gets time to kill the task first");
    rig.wait(1);
    let launched = rig.launched.pop().unwrap();
    assert_ne!(launched.container_id, former, "the old container is not reused");
    assert_eq!(rig.disk.tasks[&key("t")].container_id, launched.container_id);
    rig.input(Input::Launched { task: key("t"), pid: 7 });
    rig.exit("t", 0);
    rig.acknowledge_all();
    assert_eq!(rig.states(), [State::TaskStarting, State::TaskRunning, State::TaskFinished]);
    // A task that is killed while it waits never runs.
    rig.run("u", 2);
    rig.launched.clear();
    rig.restart(vec![(key("u"), RecoveredProcess::NeverStarted)]);
    rig.register();
    rig.event(event::Type::ShutdownFramework, |event| event.shutdown_framework = framework_id());
    rig.wait(10_000);
    assert!(rig.launched.is_empty());
}

#[test]
fn a_command_that_ran_while_the_agent_was_down_reports_running_first() {
    let mut rig = Rig::registered();
    rig.run("t", 1);
    rig.restart(vec![(
        key("t"),
        RecoveredProcess::Exited(Exit::Status { status: 0, kill_requested: false }),
    )]);
    rig.register();
    rig.acknowledge_all();
    assert_eq!(rig.states(), [State::TaskStarting, State::TaskRunning, State::TaskFinished]);
}

#[test]
fn a_restarted_agent_reports_the_state_of_its_tasks() {
    let cases = [
        (Some(RecoveredProcess::Running { pid: 9, ran_ms: 0 }), None, None),
        (Some(RecoveredProcess::NeverStarted), Some(State::TaskLost), Some(Reason::AgentRestarted)),
        (
            Some(RecoveredProcess::Exited(Exit::Status { status: 0, kill_requested: false })),
            Some(State::TaskFinished),
            Some(Reason::CommandExecutorFailed),
        ),
        (
            Some(RecoveredProcess::Exited(Exit::Status { status: 15, kill_requested: true })),
            Some(State::TaskKilled),
            None,
        ),
        (
            Some(RecoveredProcess::Lost { message: "x".to_owned() }),
            Some(State::TaskFailed),
            Some(Reason::ExecutorTerminated),
        ),
        (None, Some(State::TaskFailed), Some(Reason::ExecutorTerminated)),
    ];
    for (process, state, reason) in cases {
        let mut rig = Rig::registered();
        rig.running("t", 1);
        let container = rig.launched[0].container_id.clone();
        rig.restart(process.clone().map(|process| (key("t"), process)).into_iter().collect());
        rig.register();
        let register = rig.last_register();
        assert_eq!(register.tasks.len(), 1, "{process:?}");
        assert_eq!(register.tasks[0].launch_seq(), 1);
        assert_eq!(register.tasks[0].state(), state.unwrap_or(State::TaskRunning));
        assert_eq!(register.frameworks.len(), 1);
        assert_eq!(rig.states(), state.into_iter().collect::<Vec<_>>(), "{process:?}");
        if let (Some(status), Some(reason)) = (rig.statuses().pop(), reason) {
            assert_eq!(status.reason(), reason);
        }
        assert!(rig.launched.is_empty(), "nothing is started again");
        assert_eq!(rig.agent.tasks().next().unwrap().container_id, container);
    }
}

#[test]
fn a_restart_keeps_updates_until_they_are_acknowledged() {
    let mut rig = Rig::registered();
    rig.run("t", 1);
    rig.input(Input::Launched { task: key("t"), pid: 7 });
    rig.exit("t", 0);
    rig.restart(vec![]);
    rig.register();
    assert_eq!(rig.last_register().tasks[0].unacknowledged.as_ref().unwrap().state(), State::TaskStarting);
    rig.acknowledge_all();
    assert_eq!(rig.states(), [State::TaskStarting, State::TaskRunning, State::TaskFinished]);
    assert_eq!(rig.agent.tasks().count(), 0);
}

#[test]
fn compaction_preserves_the_checkpoint_state() {
    let mut rig = Rig::registered();
    rig.running("t", 1);
    rig.run("u", 2);
    rig.input(Input::Launched { task: key("u"), pid: 8 });
    let mut compacted = tepui_agent_core::checkpoint::State::default();
    for record in rig.disk.records() {
        compacted.apply(&record);
    }
    assert_eq!(compacted, rig.disk);
    assert_eq!(compacted.tasks.len(), 2);
}
