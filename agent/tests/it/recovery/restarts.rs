//! Tests of agent restarts: tasks keep running, none runs twice, and none is forgotten.

use std::fs;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tepui_proto::v1::TaskState as State;
use tepui_proto::v1::task_status::Reason;

use crate::fixture::{TestAgent, wait_for, wait_for_lines};
use crate::mock_master::{Master, TEST_TIMEOUT, shell};

/// Until recovery has finished, the other endpoints return 503.
#[tokio::test]
async fn a_recovering_agent_serves_only_health_and_version() {
    let master = Master::start().await;
    let port = tepui_testkit::reserve_port();
    let mut agent = TestAgent::start_with(vec![master.address.clone()], |config| config.port = port).await;
    master.registration(1).await;
    master.run(shell("t1", "sleep 1000"), 1).await;
    master.update("t1", State::TaskRunning).await;
    agent.stop_agent().await;
    // Hide the `started` record while the shim holds its lock, so that recovery waits for it.
    let container = std::fs::read_dir(agent.work_dir().join("meta/containers")).unwrap().next().unwrap();
    let started = container.unwrap().path().join("started");
    let hidden = started.with_extension("away");
    std::fs::rename(&started, &hidden).unwrap();
    let (client, address) = (agent.client.clone(), agent.address.clone());
    let starting = agent.start_agent(move |config| config.port = port);
    let polling = async {
        let get = async |path: &str| {
            let response = client.get(format!("http://{address}{path}")).send().await;
            response.ok().map(|response| response.status().as_u16())
        };
        while get("/health").await != Some(200) {
            tokio::task::yield_now().await;
        }
        for path in
            ["/state", "/slave(1)/state", "/flags", "/containers", "/metrics/snapshot", "/files/debug"]
        {
            assert_eq!(get(path).await, Some(503), "{path}");
        }
        assert_eq!((get("/version").await, get("/none").await), (Some(200), Some(404)));
        let call = client.post(format!("http://{address}/api/v1")).header("content-type", "application/json");
        let response = call.body(r#"{"type":"GET_HEALTH"}"#).send().await.unwrap();
        assert_eq!(
            (response.status().as_u16(), response.headers()["retry-after"].as_bytes()),
            (503, &b"1"[..])
        );
        std::fs::rename(&hidden, &started).unwrap();
    };
    tokio::join!(starting, polling);
    let state = agent.get_json("/state").await;
    assert_eq!(state["frameworks"][0]["executors"][0]["tasks"][0]["id"], "t1");
}

#[tokio::test]
async fn a_task_keeps_running_while_its_agent_is_down() {
    let master = Master::start().await;
    let mut agent = TestAgent::start(&master).await;
    let first = master.registration(1).await;
    let line = "echo start >> count; until [ -e go ]; do sleep 0.02; done; echo done";
    master.run(shell("t1", line), 1).await;
    let running = master.update("t1", State::TaskRunning).await;
    wait_for_lines(&agent.sandbox("t1").join("count")).await;
    let shim = running.container_status.as_ref().unwrap().executor_pid.unwrap().cast_signed();
    agent.stop_agent().await;
    assert!(agent.processes().contains(&shim), "stopping the agent stops no task");

    agent.start_agent(|_| {}).await;
    let again = master.registration(2).await;
    assert_eq!(again.agent_info.as_ref().unwrap().id.as_ref().unwrap().value(), "master-S0");
    assert_eq!(again.epoch(), 1);
    assert_ne!(again.boot_id, first.boot_id);
    assert_eq!(again.tasks.len(), 1);
    assert_eq!(again.tasks[0].state(), State::TaskRunning);
    assert_eq!(again.tasks[0].latest_status.as_ref().unwrap().uuid, running.uuid);
    assert_eq!(again.frameworks.len(), 1);
    // Repeating the launch starts nothing.
    master.run(shell("t1", line), 1).await;
    fs::write(agent.sandbox("t1").join("go"), "").unwrap();
    let finished = master.update("t1", State::TaskFinished).await;
    assert_eq!(finished.message(), "command exited with status 0");
    assert_eq!(fs::read_to_string(agent.sandbox("t1").join("count")).unwrap(), "start\n");
}

#[tokio::test]
async fn an_adopted_task_can_be_killed() {
    let master = Master::start().await;
    let mut agent = TestAgent::start(&master).await;
    master.registration(1).await;
    master.run(shell("t1", "trap '' TERM; echo ready; while :; do sleep 1000; done"), 1).await;
    master.update("t1", State::TaskRunning).await;
    wait_for_lines(&agent.sandbox("t1").join("stdout")).await;
    agent.stop_agent().await;
    agent.start_agent(|_| {}).await;
    master.registration(2).await;
    master.kill("t1", 100).await;
    master.update("t1", State::TaskKilled).await;
    assert!(agent.processes().is_empty());
}

#[tokio::test]
async fn an_exit_while_the_agent_was_down_is_reported_after_the_restart() {
    let master = Master::start().await;
    let mut agent = TestAgent::start(&master).await;
    master.registration(1).await;
    master.run(shell("t1", "until [ -e go ]; do sleep 0.02; done; exit 4"), 1).await;
    master.update("t1", State::TaskRunning).await;
    agent.stop_agent().await;
    fs::write(agent.sandbox("t1").join("go"), "").unwrap();
    wait_for("the task to end", || agent.processes().is_empty().then_some(())).await;
    agent.start_agent(|_| {}).await;
    let failed = master.update("t1", State::TaskFailed).await;
    assert_eq!(failed.message(), "command exited with status 4");
}

#[tokio::test]
async fn an_unacknowledged_terminal_update_survives_a_restart() {
    let master = Master::start().await;
    master.hold_acknowledgements();
    let mut agent = TestAgent::start(&master).await;
    master.registration(1).await;
    master.run(shell("t1", "true"), 1).await;
    let starting = master.update("t1", State::TaskStarting).await;
    wait_for("the task to end", || agent.exit_record().filter(|path| path.exists())).await;
    agent.stop_agent().await;
    agent.start_agent(|_| {}).await;
    let again = master.registration(2).await;
    // The registration includes the exit only if it was checkpointed in time, but the oldest update always comes first.
    assert_eq!(again.tasks[0].unacknowledged.as_ref().unwrap().uuid, starting.uuid);
    master.resume_acknowledgements();
    let repeated = master.update("t1", State::TaskStarting).await;
    assert_eq!(repeated.uuid, starting.uuid);
    master.update("t1", State::TaskFinished).await;
}

#[tokio::test]
async fn no_process_is_left_of_a_task_whose_shim_was_killed() {
    for agent_down in [false, true] {
        let master = Master::start().await;
        let mut agent = TestAgent::start(&master).await;
        master.registration(1).await;
        master
            .run(shell("t1", "sleep 1000 & setsid sleep 1000 & touch -d @1000 .; echo ready; wait"), 1)
            .await;
        let running = master.update("t1", State::TaskRunning).await;
        wait_for_lines(&agent.sandbox("t1").join("stdout")).await;
        let pid = running.container_status.unwrap().executor_pid.unwrap().cast_signed();
        if agent_down {
            agent.stop_agent().await;
        }
        kill(Pid::from_raw(pid), Signal::SIGKILL).unwrap();
        if agent_down {
            assert!(!agent.processes().is_empty(), "the processes are orphaned");
            agent.start_agent(|_| {}).await;
        }
        let failed = master.update("t1", State::TaskFailed).await;
        assert_eq!(failed.reason(), Reason::ExecutorTerminated, "{}", failed.message());
        assert!(agent.processes().is_empty(), "{:?}", agent.processes());
        let changed = fs::metadata(agent.sandbox("t1")).unwrap().modified().unwrap();
        assert!(changed.elapsed().unwrap() < TEST_TIMEOUT, "the age of its sandbox was reset");
    }
}

#[tokio::test]
async fn tasks_are_unaffected_when_the_zygote_dies() {
    let master = Master::start().await;
    let agent = TestAgent::start(&master).await;
    master.registration(1).await;
    master.run(shell("old", "while [ ! -e go ]; do sleep 0.02; done; exit 5"), 1).await;
    master.update("old", State::TaskRunning).await;
    let zygote = agent.zygote().unwrap();
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(zygote), nix::sys::signal::Signal::SIGKILL).unwrap();
    wait_for("a new zygote", || agent.zygote().filter(|pid| *pid != zygote)).await;
    master.run(shell("new", "exit 6"), 2).await;
    let ended = master.update("new", State::TaskFailed).await;
    assert!(ended.message().contains("status 6"), "{ended:?}");
    std::fs::write(agent.sandbox("old").join("go"), "").unwrap();
    let ended = master.update("old", State::TaskFailed).await;
    assert!(ended.message().contains("status 5"), "{ended:?}");
}

#[tokio::test]
async fn launches_in_progress_when_the_zygote_dies_run_exactly_once() {
    const TASKS_PER_ROUND: u64 = 30;
    let master = Master::start().await;
    let agent = TestAgent::start(&master).await;
    master.registration(1).await;
    let mut killed = 0;
    for round in 0..3 {
        let zygote = wait_for("a new zygote", || agent.zygote().filter(|pid| *pid != killed)).await;
        let mut pending = std::collections::BTreeSet::new();
        for number in round * TASKS_PER_ROUND + 1..=(round + 1) * TASKS_PER_ROUND {
            master.run(shell(&format!("t{number}"), "echo >> ran; sleep 0.2; exit 7"), number).await;
            pending.insert(format!("t{number}"));
        }
        while !pending.is_empty() {
            let status = master
                .call(tepui_proto::tepui::agent_link::call::Type::Update)
                .await
                .update
                .unwrap()
                .status
                .unwrap();
            let task = status.task_id.as_ref().unwrap().value();
            if killed != zygote && pending.contains(task) && agent.sandbox(task).exists() {
                nix::sys::signal::kill(nix::unistd::Pid::from_raw(zygote), nix::sys::signal::Signal::SIGKILL)
                    .unwrap();
                killed = zygote;
            }
            if status.state().is_terminal() && pending.remove(task) {
                assert_eq!(status.message(), "command exited with status 7");
                assert_eq!(fs::read_to_string(agent.sandbox(task).join("ran")).unwrap(), "\n");
            }
        }
    }
}

/// Simulates an agent that stopped between creating and checkpointing a volume that the cluster has since forgotten.
#[tokio::test]
async fn an_empty_unrecorded_volume_is_removed_at_startup() {
    let master = Master::start().await;
    let mut agent = TestAgent::start(&master).await;
    master.registration(1).await;
    agent.stop_agent().await;
    let volumes = agent.work_dir().join("volumes/roles/web");
    fs::create_dir_all(volumes.join("lost")).unwrap();
    fs::create_dir_all(volumes.join("kept/data")).unwrap();
    agent.start_agent(|_| {}).await;
    assert!(!volumes.join("lost").exists() && volumes.join("kept/data").exists());
}
