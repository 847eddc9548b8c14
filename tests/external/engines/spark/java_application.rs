//! A supervised Java application, on a distribution of Spark that the agents fetch.

use super::job::{Job, assert_contains, build_distribution};
use crate::harness::{self, Cluster};

on_both_versions!(a_jar_runs_two_contexts_on_a_fetched_distribution);
async fn a_jar_runs_two_contexts_on_a_fetched_distribution(cluster: &mut Cluster) -> anyhow::Result<()> {
    let class_path = format!("{}/jars/*", cluster.engine.home());
    let source = harness::source("tests/external/engines/spark/SumOfSquares.java");
    cluster
        .output(cluster.command("javac").args(["-proc:none", "-d", ".", "-cp", &class_path, &source]))
        .await?;
    let jar = cluster.path("my app.jar");
    cluster.output(cluster.command("jar").args(["cf", &jar, "SumOfSquares.class"])).await?;

    let job = Job::new(cluster, "squares")?;
    let distribution = format!("spark.executor.uri={}", build_distribution(cluster).await?);
    job.submit(cluster, &["--class=SumOfSquares", "--num-executors=1", &distribution], &jar, &["--sum $x"])
        .await?;
    cluster.wait_for_finish(job.name).await?;
    let output = cluster.tepui(&["logs", job.name]).await?;
    for part in ["--sum $x 14\n", "--sum $x 21\n", "/spark-bin\n"] {
        assert_contains(&output, part);
    }
    cluster.wait_until_idle().await
}
