//! Scenarios of Apache Spark. This file has the short one; those of the submodules are all long.

/// Declares a long test of a scenario for each version of Spark.
macro_rules! on_both_versions {
    ($scenario:ident) => {
        on_both_versions!($scenario, |_| {});
    };
    ($scenario:ident, $configure:expr) => {
        mod $scenario {
            use crate::harness::{Engine, run_with};

            #[tokio::test(flavor = "multi_thread")]
            #[ignore = "long: .ci/full engines"]
            async fn spark4() -> anyhow::Result<()> {
                run_with(Engine::Spark4, $configure, super::$scenario).await
            }

            #[tokio::test(flavor = "multi_thread")]
            #[ignore = "long: .ci/full engines"]
            async fn spark3() -> anyhow::Result<()> {
                run_with(Engine::Spark3, $configure, super::$scenario).await
            }
        }
    };
}

mod allocation;
mod checkpoints;
mod client_mode;
mod dstreams;
mod errors;
mod examples;
mod image;
mod java_application;
mod job;
mod jobs;
mod migration;
mod outcomes;
mod secure;
mod structured;

use anyhow::Context;
use serde_json::{Value, json};
use tepui_proto::resources::Resources;

use self::job::{BATCH_JOB, Job, find_task};
use crate::harness::{self, Cluster, Engine, Task};

const GREETING: &str = "it's \"$(text)\" \\ #1";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Spark and Flink; see .ci/full smoke"]
async fn an_application_survives_kills_on_spark4() -> anyhow::Result<()> {
    harness::run(Engine::Spark4, survive_kills).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: .ci/full engines"]
async fn an_application_survives_kills_on_spark3() -> anyhow::Result<()> {
    harness::run(Engine::Spark3, survive_kills).await
}

async fn survive_kills(cluster: &mut Cluster) -> anyhow::Result<()> {
    let job = Job::new(cluster, "words")?;
    job.begin_round(1)?;
    submit_with_files(cluster, &job).await?;
    let executor = job.wait_for_executors(cluster, 1).await?.remove(0);
    check_placement(cluster, &executor).await?;
    let first_secret = check_facts(cluster, &job, &executor).await?;

    cluster.kill_leader().await?;
    let is_suppressed =
        async || Ok(cluster.tepui(&["explain", &executor.framework_id]).await?.contains("suppressed"));
    cluster.wait_until("offers to be suppressed", is_suppressed).await?;
    cluster.kill_task(&executor)?;
    assert_eq!(cluster.wait_for_replacement(job.name, &executor, 1).await?[0].id, "executor-2.g1");
    job.finish_round(cluster, 1).await?;

    job.begin_round(2)?;
    cluster.kill_driver(job.name).await?;
    job.finish_round(cluster, 2).await?;
    let executor = job.wait_for_executors(cluster, 1).await?.remove(0);
    assert_eq!(executor.id, "executor-1.g2");
    assert_ne!(check_facts(cluster, &job, &executor).await?, first_secret);

    job.write("stop", "")?;
    cluster.wait_for_finish(job.name).await?;
    cluster.wait_until_idle().await
}

/// Submits the job with a file of each kind, and deletes the local copies of those that are uploaded.
async fn submit_with_files(cluster: &Cluster, job: &Job) -> anyhow::Result<()> {
    for name in ["listed", "archived", "attached", "fetched"] {
        job.write(name, name)?;
    }
    cluster
        .output(cluster.command("tar").args(["-czf", "words/data.tgz", "-C", "words", "archived"]))
        .await?;
    let options = [
        "--num-executors=1",
        "--files=words/listed",
        "--archives=words/data.tgz#data",
        "--file=words/attached",
        &format!("spark.mesos.uris={}", cluster.path("words/fetched")),
        &format!("spark.executorEnv.GREETING={GREETING}"),
        &format!("spark.mesos.driverEnv.GREETING={GREETING}"),
        "spark.authenticate=true",
        "spark.mesos.constraints=agent:3",
        "spark.mesos.role=etl",
    ];
    job.submit(cluster, &options, BATCH_JOB, &["listed", "data/archived", "attached", "fetched"]).await?;
    ["listed", "data.tgz", "attached"].into_iter().try_for_each(|file| job.remove(file))
}

async fn check_placement(cluster: &Cluster, executor: &Task) -> anyhow::Result<()> {
    assert_eq!((executor.id.as_str(), executor.agent), ("executor-1.g1", 2));
    let resources = Resources::from_proto(&find_task(cluster, executor).await?.resources)?;
    assert_eq!(resources, Resources::parse("cpus:1;mem:1024")?.allocate("etl"));
    Ok(())
}

/// Checks what driver and executor see, and that their secret is visible nowhere else. Returns the secret.
async fn check_facts(cluster: &Cluster, job: &Job, executor: &Task) -> anyhow::Result<String> {
    let [on_driver, on_executor]: [Value; 2] = job.read("facts")?.context("no facts")?;
    assert_eq!(on_driver, on_executor);
    assert_eq!(on_driver["files"], json!(["listed", "archived", "attached", "fetched"]));
    assert_eq!(on_driver["greeting"], GREETING);
    let secret = on_driver["secret"].as_str().context("no secret")?;
    assert_eq!(secret.len(), 64);

    let mut visible = vec![
        format!("{:?}", cluster.operator.get_state().await?),
        format!("{:?}", cluster.driver(job.name).await?),
        reqwest::get(format!("http://{}/state", cluster.servers.masters()[0]))
            .await?
            .error_for_status()?
            .text()
            .await?,
    ];
    for task in [executor, &cluster.wait_for_driver(job.name, 1).await?] {
        visible.push(cluster.task_log(task));
        let read_command_line = |pid| std::fs::read_to_string(format!("/proc/{pid}/cmdline")).ok();
        visible.extend(cluster.pids(task).into_iter().filter_map(read_command_line));
    }
    assert_eq!(visible.iter().find(|text| text.contains(secret)), None);
    Ok(secret.to_owned())
}
