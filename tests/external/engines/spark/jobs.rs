//! Spark applications as jobs in a secure cluster, submitted by a user without root.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use anyhow::Context;
use serde_json::Value;
use tepui_proto::job_driver;
use tepui_testkit::{Prerequisite, require};

use super::job::{BATCH_JOB, Job, assert_contains, find_task};
use crate::harness::{self, Cluster, Engine, Task};

const CLIENT_FILE: &str = "ana.toml";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: .ci/full engines"]
async fn a_job_outlasts_its_job_driver_and_the_leader_and_leaves_nothing_behind() -> anyhow::Result<()> {
    if !require(Prerequisite::Root) {
        return Ok(());
    }

    let scenario = async |cluster: &mut Cluster| {
        let user = ["--user=ana", "--preset=submitter", "--role=etl", "--run-as=nobody"];
        let client_file = format!("--write-client-file={}", cluster.path(CLIENT_FILE));
        cluster.servers.create_token(&[&user[..], &[client_file.as_str()]].concat()).await?;

        Box::pin(survive_faults(cluster)).await?;
        Box::pin(stop_a_schedule(cluster)).await?;
        Box::pin(report_a_failure(cluster)).await
    };
    harness::run_with(Engine::Spark4, |options| options.secure = true, scenario).await
}

async fn survive_faults(cluster: &mut Cluster) -> anyhow::Result<()> {
    let job = create_job(cluster, "words")?;
    job.begin_round(1)?;
    submit(cluster, &job, "retries = 1").await?;
    job.write("next.toml", "name = 'next'\nkind = 'batch'\nafter = ['words']\ncommand = 'true'")?;
    run_as_user(cluster, &["job", "run", "words/next.toml"]).await?;

    let executor = job.wait_for_executors(cluster, 1).await?.remove(0);
    let driver = wait_for_attempt(cluster, "words.1.0.1").await?;
    assert_eq!(find_task(cluster, &executor).await?.user(), "nobody");
    check_token_is_hidden(cluster, &driver).await?;

    // Only an application whose token is still valid can replace its executor.
    cluster.kill_driver(&name_job_driver()).await?;
    cluster.wait_for_driver(&name_job_driver(), 2).await?;
    cluster.kill_leader().await?;
    cluster.kill_task(&executor)?;
    job.finish_round(cluster, 1).await?;
    let executor = cluster.wait_for_replacement(job.name, &executor, 1).await?.remove(0);
    assert_eq!(wait_for_attempt(cluster, "words.1.0.1").await?, driver);

    // The driver keeps running on a host that the masters have lost, until its lease ends.
    job.begin_round(2)?;
    cluster.allow_failures("executor");
    cluster.cut_off(driver.agent).await?;
    wait_for_attempt(cluster, "words.1.0.2").await?;
    assert!(cluster.pids(&driver).is_empty() && cluster.pids(&executor).is_empty());
    cluster.heal()?;

    job.finish_round(cluster, 2).await?;
    assert_eq!(read_state(cluster, "next").await?, "pending");
    job.write("stop", "")?;
    cluster
        .wait_until("the dependent", async || Ok(read_state(cluster, "next").await? == "succeeded"))
        .await?;
    assert_contains(&run_as_user(cluster, &["job", "logs", job.name, "--stderr"]).await?, "SparkContext");
    cluster.wait_for_tasks(job.name, 0).await.map(drop)
}

/// The driver gets no time to release its executor, so the masters must.
async fn stop_a_schedule(cluster: &Cluster) -> anyhow::Result<()> {
    let job = create_job(cluster, "often")?;
    job.begin_round(1)?;
    submit(cluster, &job, "schedule = '* * * * * *'\nkill_grace_period = '0s'").await?;
    let executor = job.wait_for_executors(cluster, 1).await?.remove(0);

    run_as_user(cluster, &["job", "stop", job.name, "--wait"]).await?;
    cluster.wait_until("the executor to exit", async || Ok(cluster.pids(&executor).is_empty())).await?;
    let frameworks = cluster.operator.get_frameworks().await?.frameworks;
    let names: Vec<_> = frameworks
        .iter()
        .filter_map(|framework| framework.framework_info.as_ref())
        .map(|info| info.name())
        .collect();
    assert!(!names.contains(&job.name), "{names:?}");
    Ok(())
}

async fn report_a_failure(cluster: &Cluster) -> anyhow::Result<()> {
    let job = create_job(cluster, "broken")?;
    fs::write(job.dir.join("1.in"), b"\xff")?;
    cluster.allow_failures(job.name);
    submit(cluster, &job, "").await?;

    cluster.wait_until("the failure", async || Ok(read_state(cluster, job.name).await? == "failed")).await?;
    assert_contains(&run_as_user(cluster, &["job", "status", job.name]).await?, "UnicodeDecodeError");
    assert_contains(&run_as_user(cluster, &["job", "logs", job.name]).await?, "Traceback");
    Ok(())
}

fn name_job_driver() -> String {
    job_driver::derive_name(Some("ana"), "etl")
}

fn create_job(cluster: &Cluster, name: &'static str) -> anyhow::Result<Job> {
    let job = Job::new(cluster, name)?;
    fs::set_permissions(&job.dir, Permissions::from_mode(0o777))?;
    Ok(job)
}

/// Runs a job file with these further keys, and deletes the local copy of the application.
async fn submit(cluster: &Cluster, job: &Job, keys: &str) -> anyhow::Result<()> {
    fs::copy(harness::source(BATCH_JOB), job.dir.join("app.py"))?;
    let sources = harness::source("tests/external/engines/spark");
    let text = format!(
        "name = '{}'\nkind = 'batch'\n{keys}\n[spark]\napplication = 'app.py'\narguments = ['{}']\nexecutors = 1\n\
         py_files = ['{sources}/job_files.py']\nproperties_file = '{sources}/spark.conf'\n",
        job.name,
        job.dir.display()
    );
    job.write("job.toml", &text)?;

    run_as_user(cluster, &["job", "run", &format!("{}/job.toml", job.name)]).await?;
    job.remove("app.py")
}

async fn run_as_user(cluster: &Cluster, arguments: &[&str]) -> anyhow::Result<String> {
    let mut command = cluster.tepui_command();
    cluster.output(command.env("TEPUI_CLIENT_FILE", cluster.path(CLIENT_FILE)).args(arguments)).await
}

async fn read_status(cluster: &Cluster, name: &str) -> anyhow::Result<Value> {
    Ok(serde_json::from_str(
        &run_as_user(cluster, &["job", "status", name, "-o", "json", "--timeout=2mins"]).await?,
    )?)
}

async fn read_state(cluster: &Cluster, name: &str) -> anyhow::Result<Value> {
    Ok(read_status(cluster, name).await?["summary"]["state"].take())
}

async fn wait_for_attempt(cluster: &Cluster, id: &str) -> anyhow::Result<Task> {
    let find = async || Ok(cluster.tasks(&name_job_driver()).await?.into_iter().find(|task| task.id == id));
    cluster.wait_for(&format!("task {id}"), find).await
}

async fn check_token_is_hidden(cluster: &Cluster, driver: &Task) -> anyhow::Result<()> {
    let pid = *cluster.pids(driver).last().context("the driver has no process")?;
    let environment = fs::read_to_string(format!("/proc/{pid}/environ"))?;
    let token = environment.split('\0').find_map(|variable| variable.strip_prefix("TEPUI_DRIVER_TOKEN="));
    let (_, secret) = token.and_then(|token| token.rsplit_once(':')).context("the driver has no token")?;

    let visible = [
        format!("{:?}", cluster.operator.get_state().await?),
        format!("{:?}", cluster.driver(&name_job_driver()).await?),
        read_status(cluster, "words").await?.to_string(),
        cluster.task_log(driver),
    ];
    assert_eq!(visible.iter().find(|text| text.contains(secret)), None);
    Ok(())
}
