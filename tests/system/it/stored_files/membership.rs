//! The voters change only when the new ones have the files.

use std::fs;

use tepui_testkit::{Prerequisite, require};
use tepui_tests::harness::{eventually, wait_for_text};

use super::StreamCluster;
use crate::masters::membership::join_master;

/// Repeats a command, which must fail, until it gives this reason.
async fn expect_wait(cluster: &StreamCluster, line: &str, reason: &str) -> anyhow::Result<()> {
    let line = format!("{line} --timeout 3secs");
    eventually(reason, || async {
        cluster.run(&line).await.expect_err(&line).to_string().contains(reason).then_some(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_master_that_lacks_a_file_neither_votes_nor_takes_over() -> anyhow::Result<()> {
    if !require(Prerequisite::Python) {
        return Ok(());
    }

    let mut cluster = StreamCluster::start(1).await?;
    let small = cluster.test.cluster.add_master()?;
    cluster.test.cluster.master_arguments(small).push("--artifact-max-size=1B".to_owned());
    cluster.test.cluster.start_master(small)?;

    let reason = "master 2 lacks files (checkpoints: 0, artifacts: 1)";
    wait_for_text(&cluster.path("logs/master-2.log"), reason).await?;
    expect_wait(&cluster, "raft add 2", reason).await?;
    cluster.run("raft add 2 --skip-copies --timeout 100secs").await?;
    expect_wait(&cluster, "raft remove 1", reason).await?;

    cluster.test.cluster.kill_master(small);
    cluster.test.cluster.master_arguments(small).pop();
    fs::remove_dir_all(cluster.path("master-2/checkpoints"))?;
    cluster.test.cluster.start_master(small)?;
    cluster.run("raft remove 1 --timeout 100secs").await?;
    cluster.test.cluster.kill_master(0);

    cluster.run("stream stop numbers").await?;
    cluster.run("submit job.toml").await?;
    cluster.stop_and_recount().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_jobs_checkpoint_outlives_the_disks_of_all_its_masters() -> anyhow::Result<()> {
    if !require(Prerequisite::Python) {
        return Ok(());
    }

    let mut cluster = StreamCluster::start(3).await?;
    cluster.run("stream stop numbers").await?;

    for master in 0..3 {
        let id = master as u64 + 1;
        cluster.test.cluster.kill_master(master);
        cluster.test.cluster.wipe_master(master)?;
        cluster.run(&format!("raft remove {id} --timeout 100secs")).await?;
        join_master(&mut cluster.test, &[id + 1, id + 2, id + 3]).await?;
    }

    // The artifact of a stopped job is not in use.
    cluster.run("submit job.toml --clear-files").await?;
    cluster.stop_and_recount().await
}
