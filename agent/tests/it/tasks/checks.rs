//! Tests of checks and health checks of running commands.

use std::fs;

use tepui_proto::v1;
use v1::TaskState as State;
use v1::task_status::Reason;

use crate::fixture::TestAgent;
use crate::mock_master::{Master, shell};

fn command(line: &str) -> v1::CommandInfo {
    v1::CommandInfo { value: Some(line.to_owned()), ..Default::default() }
}

fn fast_health_check() -> v1::HealthCheck {
    v1::HealthCheck {
        delay_seconds: Some(0.0),
        interval_seconds: Some(0.05),
        timeout_seconds: Some(5.0),
        grace_period_seconds: Some(0.0),
        consecutive_failures: Some(2),
        ..Default::default()
    }
}

#[tokio::test]
async fn a_check_command_runs_inside_the_container() {
    let master = Master::start().await;
    let agent = TestAgent::start(&master).await;
    master.registration(1).await;
    let mut task = shell("t", "sleep 1000");
    // The check sees the task's sandbox and environment.
    task.health_check =
        Some(v1::HealthCheck { command: Some(command("test -e $MESOS_TASK_ID")), ..fast_health_check() });
    let status = v1::check_info::Command { command: Some(command("exit $(cat code)")) };
    let check = v1::CheckInfo {
        command: Some(status),
        delay_seconds: Some(0.0),
        interval_seconds: Some(0.05),
        ..Default::default()
    };
    task.check = Some(check);
    task.health_check.as_mut().unwrap().consecutive_failures = Some(1_000_000);
    master.run(task, 1).await;
    master.update("t", State::TaskRunning).await;
    let wait_for_status = async |healthy: bool, code: i32| {
        loop {
            let status = master.update_of("t").await;
            let check = status.check_status.as_ref().and_then(|check| check.command.as_ref()?.exit_code);
            if (status.healthy, check) == (Some(healthy), Some(code)) {
                return status;
            }
        }
    };
    fs::write(agent.sandbox("t").join("code"), "7").unwrap();
    assert_eq!(wait_for_status(false, 7).await.state(), State::TaskRunning);
    fs::write(agent.sandbox("t").join("t"), "").unwrap();
    wait_for_status(true, 7).await;
    fs::write(agent.sandbox("t").join("code"), "8").unwrap();
    assert_eq!(wait_for_status(true, 8).await.reason(), Reason::TaskCheckStatusUpdated);
    master.kill("t", 0).await;
    let killed = master.update("t", State::TaskKilled).await;
    assert_eq!(killed.healthy, Some(true));
}

#[tokio::test]
async fn a_task_that_fails_its_health_check_is_killed() {
    let port = u32::from(tepui_testkit::reserve_port());
    let master = Master::start().await;
    let _agent = TestAgent::start(&master).await;
    master.registration(1).await;
    let http = v1::health_check::HttpCheckInfo {
        port: Some(port),
        path: Some("/".to_owned()),
        ..Default::default()
    };
    let tcp = v1::health_check::TcpCheckInfo { port: Some(port), ..Default::default() };
    let hangs = v1::HealthCheck {
        command: Some(command("sleep 1000")),
        timeout_seconds: Some(0.05),
        ..fast_health_check()
    };
    let checks = [
        v1::HealthCheck { http: Some(http), ..fast_health_check() },
        v1::HealthCheck { tcp: Some(tcp), ..fast_health_check() },
        hangs,
    ];
    for (launch_seq, check) in (1..).zip(checks) {
        let id = format!("t{launch_seq}");
        master.run(v1::TaskInfo { health_check: Some(check), ..shell(&id, "sleep 1000") }, launch_seq).await;
        let killed = master.update(&id, State::TaskKilled).await;
        assert_eq!(killed.healthy, Some(false), "{killed:?}");
        assert!(killed.message().contains("health check"), "{killed:?}");
    }
}
