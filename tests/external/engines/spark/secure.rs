//! Spark in a secure cluster, supervised and in client mode.

use anyhow::Context;
use serde_json::Value;

use super::job::{BATCH_JOB, Job};
use crate::harness::Cluster;

on_both_versions!(applications_get_secrets_and_survive_a_rotation, |options| options.secure = true);
async fn applications_get_secrets_and_survive_a_rotation(cluster: &mut Cluster) -> anyhow::Result<()> {
    let job = Job::new(cluster, "words")?;
    job.write("value", "hunter2")?;
    cluster.tepui(&["secret", "set", "greeting", "--role=etl", "--from-file=words/value"]).await?;
    job.begin_round(1)?;
    let options = ["--num-executors=1", "--role=etl", "--secret=greeting", "--secret=greeting,file=key"];
    job.submit(cluster, &options, BATCH_JOB, &["key"]).await?;
    let executor = job.wait_for_executors(cluster, 1).await?.remove(0);
    for facts in job.read::<[Value; 2]>("facts")?.context("no facts")? {
        assert_eq!([&facts["greeting"], &facts["files"][0]], ["hunter2"; 2]);
        assert_eq!(facts["secret"].as_str().map(str::len), Some(64), "spark.authenticate is on");
    }
    cluster.tepui(&["ca", "rotate"]).await?;
    cluster.kill_leader().await?;
    cluster.kill_task(&executor)?;
    job.finish_round(cluster, 1).await?;
    job.write("stop", "")?;
    cluster.wait_for_finish(job.name).await?;

    let job = Job::new(cluster, "client")?;
    job.begin_round(1)?;
    job.spawn(cluster, &["spark.cores.max=1"]).await?;
    job.finish_round(cluster, 1).await
}
