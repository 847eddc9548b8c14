//! Tests of frameworks without checkpointing: their tasks terminate with the agent, or at the latest when it restarts.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tepui_proto::tepui::agent_link::event;
use tepui_proto::v1::{self, TaskState as State};

use crate::fixture::{TestAgent, wait_for, wait_for_lines};
use crate::mock_master::{Master, framework, shell};

/// Launches a task of a framework without checkpointing and waits until its command runs. Returns the PID of its shim.
async fn run(agent: &TestAgent, master: &Master, task: v1::TaskInfo, launch_seq: u64) -> i32 {
    let id = task.task_id.as_ref().unwrap().value().to_owned();
    let run = event::RunTask {
        framework: Some(v1::FrameworkInfo { checkpoint: None, ..framework() }),
        task: Some(task),
        launch_seq: Some(launch_seq),
        task_group: None,
    };
    master.send(event::Type::RunTask, |event| event.run_task = Some(Box::new(run))).await;
    let running = master.update(&id, State::TaskRunning).await;
    wait_for_lines(&agent.sandbox(&id).join("stdout")).await;
    running.container_status.unwrap().executor_pid.unwrap().cast_signed()
}

fn with_grace(task: v1::TaskInfo, grace_ms: i64) -> v1::TaskInfo {
    let grace_period = Some(v1::DurationInfo { nanoseconds: Some(grace_ms * 1_000_000) });
    v1::TaskInfo { kill_policy: Some(v1::KillPolicy { grace_period }), ..task }
}

#[tokio::test]
async fn a_task_terminates_with_its_agent() {
    let master = Master::start().await;
    let mut agent = TestAgent::start(&master).await;
    master.registration(1).await;
    let graceful = "trap 'echo asked > asked; exit' TERM; echo ready; while :; do sleep 0.02; done";
    run(&agent, &master, with_grace(shell("polite", graceful), 600_000), 1).await;
    let stubborn =
        shell("deaf", "setsid sleep 1000 & trap '' TERM; echo ready; while :; do sleep 1000; done");
    run(&agent, &master, with_grace(stubborn, 100), 2).await;
    let sigterm_marker = agent.sandbox("polite").join("asked");
    assert!(!sigterm_marker.exists(), "no SIGTERM while the agent runs");
    agent.stop_agent().await;
    wait_for("both tasks to exit", || agent.processes().is_empty().then_some(())).await;
    assert!(sigterm_marker.exists(), "it gets SIGTERM before SIGKILL");

    agent.start_agent(|_| {}).await;
    let registered = master.registration(2).await;
    assert!(registered.tasks.is_empty(), "{registered:?}");
    assert_eq!(agent.containers(), 0);
}

/// Covers tasks whose shim did not notice the agent's exit because it is stopped or dead.
#[tokio::test]
async fn a_restarted_agent_kills_leftover_tasks() {
    for signal in [Signal::SIGSTOP, Signal::SIGKILL] {
        let master = Master::start().await;
        let mut agent = TestAgent::start(&master).await;
        master.registration(1).await;
        let line = "setsid sleep 1000 & trap '' TERM; echo ready; while :; do sleep 1000; done";
        // The shim must not kill the task itself before it is killed.
        let shim = run(&agent, &master, with_grace(shell("t", line), 600_000), 1).await;
        if signal == Signal::SIGSTOP {
            kill(Pid::from_raw(shim), signal).unwrap();
        }
        agent.stop_agent().await;
        if signal == Signal::SIGKILL {
            kill(Pid::from_raw(shim), signal).unwrap();
        }
        assert!(!agent.processes().is_empty(), "the processes are orphaned");
        agent.start_agent(|_| {}).await;
        assert!(agent.processes().is_empty(), "{:?}", agent.processes());
        let registered = master.registration(2).await;
        assert!(registered.tasks.is_empty(), "{registered:?}");
        assert_eq!(agent.containers(), 0);
        // Repeating the launch starts nothing, because it was already accepted.
        let run = event::RunTask {
            framework: Some(framework()),
            task: Some(shell("t", line)),
            launch_seq: Some(1),
            task_group: None,
        };
        master.send(event::Type::RunTask, |event| event.run_task = Some(Box::new(run))).await;
        master.run(shell("u", "true"), 2).await;
        master.update("u", State::TaskFinished).await;
        assert!(agent.processes().is_empty());
    }
}
