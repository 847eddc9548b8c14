//! `--wait` returns the result of an application, which runs again only if the cluster interrupted it.

use tepui_proto::tepui::operator::DriverState;
use tokio::process::Command;

use super::job::{Job, assert_contains};
use crate::harness::{self, Cluster, Engine};

on_both_versions!(an_application_ends_with_its_result_despite_open_threads);
async fn an_application_ends_with_its_result_despite_open_threads(
    cluster: &mut Cluster,
) -> anyhow::Result<()> {
    cluster.allow_failures("");
    Box::pin(check_python(cluster)).await?;
    Box::pin(check_java(cluster)).await?;
    cluster.wait_until_idle().await
}

fn submit(cluster: &Cluster, name: &str) -> Command {
    let mut command = cluster.tepui_command();
    command.args(["spark", "submit", "--wait", "--name", name, "--num-executors=1"]);
    command.args(["--properties-file", &harness::source("tests/external/engines/spark/spark.conf")]);
    command
}

async fn check_python(cluster: &mut Cluster) -> anyhow::Result<()> {
    const CAUSE: &str = r"ValueError: bad input at ftp://etl:[redacted]@host \u{1b}[2J";
    let job = Job::new(cluster, "python")?;
    let program = harness::source("tests/external/engines/spark/failing_job.py");
    cluster.spawn(job.name, submit(cluster, job.name).arg(program).arg(&job.dir))?;
    job.wait_for_file(cluster, "started").await?;

    // A drain does not use up the only attempt.
    let agent_id = cluster.driver(job.name).await?.agent_id.unwrap_or_default();
    cluster.tepui(&["agents", "drain", agent_id.value()]).await?;
    cluster.wait_for_driver(job.name, 2).await?;
    job.write("fail", "")?;

    let log = cluster.wait_for_exit(job.name).await?;
    for part in ["generation 1 ended and is relaunched", CAUSE, "tepui logs python --generation 2\n"] {
        assert_contains(&log, part);
    }
    assert_eq!(cluster.driver(job.name).await?.generation(), 2);
    assert_contains(&cluster.tepui(&["logs", job.name]).await?, "own hook\nTraceback");
    assert_contains(&cluster.tepui(&["drivers", job.name]).await?, CAUSE);

    let is_in_status = async || Ok(cluster.tepui(&["status"]).await?.contains(CAUSE));
    cluster.wait_until("the cause in the status", is_in_status).await
}

async fn check_java(cluster: &Cluster) -> anyhow::Result<()> {
    let class_path = format!("{}/jars/*", cluster.engine.home());
    let source = harness::source("tests/external/engines/spark/OpenThreadPool.java");
    cluster
        .output(cluster.command("javac").args(["-proc:none", "-d", ".", "-cp", &class_path, &source]))
        .await?;
    let jar = ["cfe", "pool.jar", "OpenThreadPool", "OpenThreadPool.class"];
    cluster.output(cluster.command("jar").args(jar)).await?;

    cluster.spawn("java", submit(cluster, "java").args(["pool.jar", "bad input"]))?;
    assert_contains(&cluster.wait_for_exit("java").await?, "java.lang.IllegalStateException: bad input");
    assert_contains(&cluster.tepui(&["logs", "java"]).await?, "own handler");

    cluster.spawn("java-again", submit(cluster, "java").arg("pool.jar"))?;
    assert_contains(&cluster.wait_for_exit("java-again").await?, "driver java finished");
    assert_eq!(cluster.driver("java").await?.generation(), 2);

    cluster.wait_until_idle().await?;
    cluster.tepui(&["logs", "--framework", "java"]).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: .ci/full engines"]
async fn a_wait_says_that_no_agent_is_large_enough_for_an_executor() -> anyhow::Result<()> {
    harness::run(Engine::Spark3, async |cluster| {
        cluster.allow_failures("");
        let program = format!("{}/examples/src/main/python/pi.py", cluster.engine.home());
        cluster.spawn("large", submit(cluster, "large").args(["--executor-memory=64g", &program]))?;

        let is_warned =
            async || Ok(cluster.log("large").contains("none of the 3 agents can run an executor"));
        cluster.wait_until("the warning", is_warned).await?;
        assert_eq!(cluster.driver("large").await?.state(), DriverState::DriverRunning);
        Ok(())
    })
    .await
}
