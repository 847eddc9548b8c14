//! Applications that cannot run must end, and report why.

use tepui_proto::tepui::operator::DriverState;

use super::job::{BATCH_JOB, Job, assert_contains};
use crate::harness::Cluster;

on_both_versions!(an_application_that_cannot_get_executors_ends_with_the_cause);
async fn an_application_that_cannot_get_executors_ends_with_the_cause(
    cluster: &mut Cluster,
) -> anyhow::Result<()> {
    cluster.allow_failures("");
    // This job runs no Spark task, so only the plugin can end it.
    let job = Job::new(cluster, "failing")?;
    job.submit(cluster, &["spark.executor.extraJavaOptions=-javaagent:missing.jar"], BATCH_JOB, &[]).await?;
    let has_failed = async || Ok(cluster.driver(job.name).await?.state() == DriverState::DriverFailed);
    cluster.wait_until("the driver to fail", has_failed).await?;
    assert_eq!(cluster.driver(job.name).await?.generation(), 2);
    assert_contains(
        &cluster.tepui(&["logs", job.name, "--stderr"]).await?,
        "JAR manifest missing : missing.jar",
    );

    for (name, setting, cause) in [
        (
            "uninstalled",
            "spark.mesos.executor.home=/nonexistent",
            "spark.mesos.executor.home is /nonexistent",
        ),
        (
            "oversized",
            "spark.executor.cores=5",
            "none of the 3 agents can run an executor, which needs cpus:5",
        ),
    ] {
        let job = Job::new(cluster, name)?;
        job.begin_round(1)?;
        job.spawn(cluster, &[setting, "spark.tepui.unschedulableTimeout=1s"]).await?;
        assert_contains(&cluster.wait_for_exit(name).await?, cause);
    }
    cluster.wait_until_idle().await
}
