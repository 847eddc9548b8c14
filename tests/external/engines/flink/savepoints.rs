//! Savepoints of a job that keeps running, and directories for state that the hosts do not share.

use std::path::Path;

use anyhow::{Result, ensure};

use super::job::{self, NAME, wait_for_progress};

/// Another directory in each sandbox, as a local path is on each host.
const UNSHARED: &str = "file:///proc/self/cwd/state";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long; run by .ci/full engines"]
async fn a_savepoint_outlasts_a_failover_and_unshared_directories_are_refused() -> Result<()> {
    job::run_small(1, async |cluster| {
        job::build_jar(cluster, "CountJob").await?;
        cluster.allow_failures("");
        let shared = format!("-Dexecution.checkpointing.dir=file://{}", cluster.path("checkpoints"));
        job::submit_count(cluster, &[&shared]).await?;

        // The job is not running yet, so the request is still pending when its JobManager dies.
        cluster.spawn("savepoint", cluster.tepui_command().args(["flink", "savepoint", NAME, "own"]))?;
        let is_recorded = async || {
            let record = cluster.operator.state_get(NAME, "flink.job").await?.value.unwrap_or_default();
            Ok(String::from_utf8_lossy(&record).contains("canonical"))
        };
        cluster.wait_until("the request", is_recorded).await?;
        cluster.kill_driver(NAME).await?;
        let log = cluster.wait_for_exit("savepoint").await?;
        let savepoint = job::status(cluster, "savepoint").await?;
        ensure!(Path::new(savepoint.trim_start_matches("file:")).join("_metadata").is_file(), "{log}");
        ensure!(log.contains(&savepoint) && savepoint.contains("/own/"), "{log}");

        for command in [["savepoint", NAME, "--", UNSHARED], ["stop", NAME, "-p", UNSHARED]] {
            let error = cluster.tepui_error(&[&["flink"], &command[..]].concat()).await?;
            ensure!(error.contains("all agents share"), "{error}");
        }
        wait_for_progress(cluster, 1).await?;
        let start = job::stop(cluster, &[]).await?;

        job::submit_count(cluster, &[&format!("-Dexecution.checkpointing.dir={UNSHARED}")]).await?;
        let has_warning = async || {
            Ok(job::status(cluster, "warning").await?.contains("execution.checkpointing.dir must be"))
        };
        cluster.wait_until("the warning", has_warning).await?;
        assert_eq!(job::status(cluster, "checkpoint").await?, start);
        Ok(())
    })
    .await
}
