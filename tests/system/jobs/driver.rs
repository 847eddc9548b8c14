//! The job driver on real processes: its start on first use, and commands and jobs across its and the leader's death.

use std::fs;

use anyhow::{Context, Result, bail};
use serde_json::{Value, json};
use tepui_jobs::driver::JobClient;
use tepui_jobs_core::spec::{JobKind, JobSpec};
use tepui_jobs_core::{Command, JobState, JobStatus, Response, WaitingCause};
use tepui_sdk::operator::Client;
use tepui_sdk::tepui::operator::{DriverState, call};
use tepui_tests::harness::{self, WAIT_TIMEOUT, eventually};

const TEPUI: &str = env!("CARGO_BIN_EXE_tepui-under-test");

pub(crate) fn build_job(name: &str, kind: JobKind, command: &str) -> JobSpec {
    let mut spec = JobSpec::new(name, kind, command);
    spec.task.resources.insert("mem".to_owned(), 32.0);
    spec
}

pub(crate) fn to_run(spec: &JobSpec) -> Command {
    Command::Run { spec: Box::new(spec.clone()) }
}

async fn get_status(jobs: &JobClient, name: &str) -> Result<Box<JobStatus>> {
    match jobs.send(&Command::Status { name: name.to_owned(), index: None }).await? {
        Some(Response::Status(status)) => Ok(status),
        other => bail!("unexpected response: {other:?}"),
    }
}

pub(crate) async fn wait_for_result(jobs: &JobClient, name: &str) -> Result<Box<JobStatus>> {
    eventually(&format!("the end of job {name}"), || async {
        let status = get_status(jobs, name).await.ok()?;
        matches!(status.summary.state, JobState::Succeeded | JobState::Failed).then_some(status)
    })
    .await
}

/// Sends a command without `JobClient`: with a fixed key and no sample task.
pub(crate) async fn send_raw(
    client: &Client,
    driver: &str,
    command: &Command,
    read_only: bool,
) -> Result<Value> {
    let body = Some(json!({"key": "fixed", "command": command}).to_string().into());
    let request = call::SendRequest {
        name: Some(driver.to_owned()),
        body,
        read_only: Some(read_only),
        sample_tasks: Vec::new(),
    };
    let response =
        eventually("a response", || async { client.send_request(request.clone()).await.transpose() })
            .await??;
    Ok(serde_json::from_slice(&response)?)
}

#[tokio::test(flavor = "multi_thread")]
async fn jobs_and_commands_survive_the_leader_and_the_driver() -> Result<()> {
    let mut test = harness::start(harness::options(TEPUI, 3, 1)).await?;
    let (operator, dir) = (test.operator()?, tempfile::tempdir()?);
    let jobs = JobClient::connect(operator.clone(), None, None).await?;
    let driver = jobs.driver_name();
    assert!(jobs.send(&Command::List { after: None }).await?.is_none());

    let mut web = build_job("web", JobKind::Service, "exec sleep 1000");
    web.task.ports.push("http".to_owned());
    let count_starts = async || match jobs.send(&Command::Plan { spec: Box::new(web.clone()) }).await? {
        Some(Response::Plan(plan)) => Ok(plan.start),
        other => bail!("unexpected response: {other:?}"),
    };
    assert_eq!(count_starts().await?, 1);
    assert_eq!(operator.get_drivers(None).await?, []);

    let run = to_run(&web);
    tokio::try_join!(jobs.send(&run), jobs.send(&run))?;
    let find_endpoint = || async { jobs.endpoints("web", Some("http")).await.ok()?.pop() };
    let first = eventually("an endpoint", find_endpoint).await?;

    let log = dir.path().join("log");
    let mut array =
        build_job("array", JobKind::Batch, &format!("echo $TEPUI_TASK_INDEX >> {}", log.display()));
    array.count = 60;
    let response = send_raw(&operator, driver, &to_run(&array), false).await?;
    assert_eq!(response["Ok"]["applied"]["changed"], true, "{response}");
    operator.restart_driver(driver, Some(0)).await?;
    let leader = test.cluster.wait_for_leader(WAIT_TIMEOUT).await?;
    test.cluster.kill_master(leader);
    assert_eq!(wait_for_result(&jobs, "array").await?.summary.state, JobState::Succeeded);
    assert_eq!(find_endpoint().await.context("an endpoint")?.task_id, first.task_id);

    operator.kill_driver(driver, Some(0)).await?;
    eventually("the driver's end", || async {
        let is_killed = operator.get_drivers(None).await.ok()?.pop()?.state() == DriverState::DriverKilled;
        (is_killed && jobs.endpoints("web", None).await.ok()?.is_empty()).then_some(())
    })
    .await?;
    assert_eq!(get_status(&jobs, "array").await?.summary.counts.succeeded, 60);
    let ended = get_status(&jobs, "web").await?;
    assert_eq!(ended.summary.waiting_cause, Some(WaitingCause::DriverEnded));
    assert_eq!((ended.summary.counts.healthy, ended.endpoints.len(), count_starts().await?), (0, 0, 1));
    assert_eq!(
        operator.get_drivers(None).await?[0].state(),
        DriverState::DriverKilled,
        "a read starts nothing"
    );

    jobs.send(&run).await?;
    assert_eq!(send_raw(&operator, driver, &to_run(&array), false).await?, response, "a retry starts no run");
    assert_ne!(eventually("a new endpoint", find_endpoint).await?.task_id, first.task_id);
    let mut indexes = fs::read_to_string(log)?.lines().map(str::parse).collect::<Result<Vec<u32>, _>>()?;
    indexes.sort_unstable();
    assert_eq!(indexes, Vec::from_iter(0..60));
    Ok(())
}
