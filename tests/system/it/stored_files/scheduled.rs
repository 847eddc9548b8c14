//! The masters take backups on a schedule, from which rolled files and a scheduled job resume.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use tepui_tests::harness::{self, eventually};

use super::backup::first_master;
use super::{JOB, StreamCluster};
use crate::TEPUI;

async fn wait_for_metrics(cluster: &StreamCluster, lines: &[&str]) -> anyhow::Result<()> {
    let url = format!("http://{}/metrics", cluster.test.cluster.masters()[0]);
    let client = reqwest::Client::builder().no_proxy().build()?;
    eventually(lines[0], || async {
        let text = client.get(&url).send().await.ok()?.text().await.ok()?;
        lines.iter().all(|line| text.contains(&format!("\ntepui_master_{line}"))).then_some(())
    })
    .await
}

fn copy_any_backup(dir: &Path, to: &Path) -> Option<PathBuf> {
    let mut paths = fs::read_dir(dir).ok()?.flatten().map(|entry| entry.path());
    let path = paths.find(|path| path.extension().is_some_and(|end| end == "backup"))?;
    fs::copy(&path, to).ok().map(|_| path)
}

fn read_ticks(cluster: &StreamCluster) -> Vec<String> {
    fs::read_to_string(cluster.path("ticks")).unwrap_or_default().lines().map(str::to_owned).collect()
}

async fn wait_for_ticks(cluster: &StreamCluster, more: usize) -> anyhow::Result<()> {
    let count = read_ticks(cluster).len() + more;
    eventually("scheduled runs", || async { (read_ticks(cluster).len() >= count).then_some(()) }).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scheduled_backup_resumes_rolled_files_and_repeats_no_scheduled_run() -> anyhow::Result<()> {
    if !tepui_testkit::require(tepui_testkit::Prerequisite::Python) {
        return Ok(());
    }

    let root = tempfile::tempdir()?;
    let backups = root.path().join("mount/backups");
    let mut options = harness::options(TEPUI, 1, 1);
    options.master_args.push(format!("--backup-path={}", backups.display()));
    options.master_args.extend(["--backup-interval=1secs", "--backup-keep=1"].map(str::to_owned));
    let job = JOB.replace("path = 'out'", "path = 'out', roll_age = '1h'");
    let mut cluster = StreamCluster::submit(harness::start(options).await?, &job).await?;

    let tick = format!(
        "name = 'tick'\nkind = 'batch'\ncommand = 'echo $TEPUI_SCHEDULED_TIME >> {}'\n\
         schedule = {{ cron = '* * * * * *', missed = 'all' }}",
        cluster.path("ticks").display()
    );
    fs::write(cluster.path("tick.toml"), tick)?;
    cluster.run("job run tick.toml").await?;
    wait_for_ticks(&cluster, 1).await?;

    wait_for_metrics(&cluster, &["problems{kind=\"backup_failed\"} 1"]).await?;
    fs::create_dir(root.path().join("mount"))?;
    let original =
        eventually("a backup", || async { copy_any_backup(&backups, &cluster.path("backup")) }).await?;
    wait_for_metrics(&cluster, &["problems{kind=\"backup_failed\"} 0", "backup_age_seconds "]).await?;
    eventually("its expiry", || async { (!original.exists()).then_some(()) }).await?;

    let report: Value = serde_json::from_str(&cluster.run("raft backup --verify backup -o json").await?)?;
    assert_eq!(report["warnings"], json!([]));
    assert!(report["not_covered"].to_string().contains("`sink.path` of stream numbers"), "{report}");

    // The rows that waited at the backup leave the staging directory.
    cluster.run("stream stop numbers").await?;
    fs::remove_dir_all(cluster.path("out/.staging"))?;
    wait_for_ticks(&cluster, 1).await?;

    cluster.test.cluster.kill_master(0);
    cluster.test.cluster.wipe_master(0)?;
    cluster
        .run(&format!("raft restore backup --work-dir master-1 --master {}", first_master(&cluster)))
        .await?;
    cluster.test.cluster.start_master(0)?;

    eventually("the failed job's realignment", || async { cluster.run("stream realign numbers").await.ok() })
        .await?;
    cluster.stop_and_recount().await?;

    wait_for_ticks(&cluster, 2).await?;
    let ticks = read_ticks(&cluster);
    assert_eq!(std::collections::BTreeSet::from_iter(&ticks).len(), ticks.len(), "{ticks:?}");
    Ok(())
}
