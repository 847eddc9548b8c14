//! A running stream resumes from a backup, and from surviving masters.

use std::fs;
use std::path::PathBuf;

use anyhow::Context;
use serde_json::{Value, json};
use tepui_sdk::artifacts::ArtifactId;
use tepui_sdk::tepui::operator::DriverState;
use tepui_testkit::{Prerequisite, require};
use tepui_tests::harness::eventually;

use super::StreamCluster;
use crate::masters::membership::join_master;

/// Returns `ID=HOST:PEER_PORT/API_PORT` of the first master.
pub(super) fn first_master(cluster: &StreamCluster) -> String {
    let servers = &cluster.test.cluster;
    format!("1={}", servers.masters()[0].replace(':', &format!(":{}/", servers.peer_ports()[0])))
}

fn list_state_files(cluster: &StreamCluster) -> anyhow::Result<Vec<PathBuf>> {
    let store = fs::read_dir(cluster.path("master-1/checkpoints"))?.next().context("a store")??;
    fs::read_dir(store.path().join("state"))?.map(|entry| Ok(entry?.path())).collect()
}

async fn check_backup_without_files(cluster: &StreamCluster) -> anyhow::Result<()> {
    let report: Value = serde_json::from_str(&cluster.run("raft backup bare --no-files -o json").await?)?;
    let warnings = report["warnings"].to_string();
    assert!(warnings.contains("checkpoint of numbers") && warnings.contains("artifact"), "{report}");
    tepui_raft_store::read_backup(&cluster.path("bare"), |_| Ok(()))?;
    Ok(())
}

async fn check_corrupt_backup(cluster: &StreamCluster) -> anyhow::Result<()> {
    let mut bytes = fs::read(cluster.path("backup"))?;
    let state = bytes.windows(4).rposition(|window| window == b"TPSD").context("a state file")?;
    bytes[state] ^= 1;
    fs::write(cluster.path("corrupt"), bytes)?;

    let restore = format!("raft restore corrupt --work-dir unused --master {}", first_master(cluster));
    for line in ["raft backup --verify corrupt", &restore] {
        let error = cluster.run(line).await.expect_err(line).to_string();
        assert!(error.contains("checkpoints/numbers."), "{error}");
    }
    assert!(!cluster.path("unused").exists());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_stream_stops_behind_its_sink_and_resumes_exactly_once_that_is_rolled_back()
-> anyhow::Result<()> {
    if !require(Prerequisite::Python) {
        return Ok(());
    }

    let mut cluster = StreamCluster::start(3).await?;
    let report: Value = serde_json::from_str(&cluster.run("raft backup backup -o json").await?)?;
    assert_eq!((&report["artifacts"], &report["warnings"]), (&json!(1), &json!([])));
    check_backup_without_files(&cluster).await?;
    check_corrupt_backup(&cluster).await?;
    cluster.wait_for_window().await?;

    // The driver survives, and is ahead of the backup.
    for master in 0..3 {
        cluster.test.cluster.kill_master(master);
        cluster.test.cluster.wipe_master(master)?;
    }
    cluster
        .run(&format!("raft restore backup --work-dir master-1 --master {}", first_master(&cluster)))
        .await?;
    cluster.test.cluster.start_master(0)?;

    let stopped = cluster.wait_until("the job's error", |register| register.trouble.is_some()).await?;
    let error = stopped.trouble.unwrap_or_default();
    assert!(error.contains("restored from older state"), "{error}");
    let operator = cluster.test.operator()?;
    eventually("the driver to fail", || async {
        let driver = operator.get_drivers(Some("numbers")).await.ok()?.pop()?;
        (driver.state() == DriverState::DriverFailed).then_some(())
    })
    .await?;

    let last = cluster.path(&format!("out/batch={:010}", stopped.committed.batch));
    for entry in fs::read_dir(cluster.path("out"))? {
        let path = entry?.path();
        if path > last {
            fs::remove_dir_all(path)?;
        }
    }
    cluster.run("submit job.toml").await?;
    cluster.stop_and_recount().await
}

#[tokio::test(flavor = "multi_thread")]
async fn recovery_takes_intact_files_from_every_survivor() -> anyhow::Result<()> {
    if !require(Prerequisite::Python) {
        return Ok(());
    }

    let mut cluster = StreamCluster::start(2).await?;
    cluster.test.cluster.kill_master(0);
    cluster.test.cluster.kill_master(1);
    fs::write(
        cluster.path(&format!("master-1/artifacts/{}", ArtifactId::from_content(b"content"))),
        "corrupt",
    )?;
    fs::remove_dir_all(cluster.path("master-2/checkpoints"))?;
    // A power loss undoes the renames.
    for path in list_state_files(&cluster)? {
        fs::rename(&path, format!("{}~1", path.display()))?;
        fs::write(format!("{}-torn~2", path.display()), "")?;
    }

    let report = cluster.run("raft recover master-1 master-2 --into recovered --yes -o json").await?;
    let report: Value = serde_json::from_str(&report)?;
    assert_eq!((&report["artifacts"], &report["warnings"]), (&json!(1), &json!([])));

    let master = usize::try_from(report["node_id"].as_u64().context("the node ID")?)? - 1;
    cluster.test.cluster.wipe_master(master)?;
    fs::rename(cluster.path("recovered"), cluster.test.cluster.master_dir(master))?;
    cluster.test.cluster.start_master(master)?;
    cluster.wait_until("a driver of the new cluster", |register| register.generation > 1_000_000).await?;
    cluster.stop_and_recount().await
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_files_prevent_neither_a_backup_nor_a_second_master() -> anyhow::Result<()> {
    let mut cluster = StreamCluster::start(1).await?;
    cluster.run("stream stop numbers").await?;
    for path in list_state_files(&cluster)? {
        // The master may be collecting it.
        if let Ok(metadata) = fs::metadata(&path) {
            fs::write(&path, vec![0; usize::try_from(metadata.len())?])?;
        }
    }

    let report = cluster.run("raft backup backup -o json").await?;
    assert!(report.contains("without an intact copy are omitted"), "{report}");
    join_master(&mut cluster.test, &[1, 2]).await.map(drop)
}
