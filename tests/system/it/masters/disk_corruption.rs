//! Disk corruption on one master: it reports the corrupt file and rejoins unaided, while the others continue.

use std::fs;
use std::path::{Path, PathBuf};

use tepui_sdk::v1::TaskState::TaskFinished;
use tepui_tests::harness::{self, TestFramework, WAIT_TIMEOUT, task};

use crate::TEPUI;
use crate::masters::membership::wait_for_voters;

/// Returns the snapshot that a master loads at startup. Names sort by log index.
fn latest_snapshot(dir: &Path) -> Option<PathBuf> {
    let paths =
        fs::read_dir(dir.join("raft/snapshots")).ok()?.filter_map(Result::ok).map(|entry| entry.path());
    paths.filter(|path| path.extension().is_some_and(|extension| extension == "snap")).max()
}

/// Kills a follower, corrupts the file that `find` picks in its directory, and restarts it. Expects it to name the file
/// and return under a new node ID, while the others keep working.
async fn check_rejoin(
    find: impl Fn(&Path) -> Option<PathBuf>,
    corrupt: impl Fn(&Path) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut options = harness::options(TEPUI, 3, 1);
    options.master_args.extend(["--raft-snapshot-entries".to_owned(), "20".to_owned()]);
    let mut test = harness::start(options).await?;
    let mut framework = TestFramework::subscribe(test.cluster.masters(), "damage").await?;
    for number in 0..12 {
        let id = format!("t{number}");
        framework.launch(vec![task(&id, "true")]).await?;
        framework.wait_state(&id, TaskFinished).await?;
    }
    let leader = test.cluster.wait_for_leader(WAIT_TIMEOUT).await?;
    let victim = (leader + 1) % 3;
    let dir = test.cluster.master_dir(victim).to_path_buf();
    harness::eventually("the file to corrupt", || async { find(&dir) }).await?;
    harness::wait_for_text(&dir.join("members.json"), "others").await?;
    test.cluster.kill_master(victim);
    // The master may have written a newer file before it was killed.
    let path = find(&dir).ok_or_else(|| anyhow::anyhow!("the file to corrupt is gone"))?;
    corrupt(&path)?;
    test.cluster.start_master(victim)?;
    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default().to_owned();
    framework.launch(vec![task("after", "true")]).await?;
    framework.wait_state("after", TaskFinished).await?;

    let id = u64::try_from(victim)? + 1;
    let remaining: Vec<u64> = (1..=4).filter(|other| *other != id).collect();
    wait_for_voters(&test, &remaining).await?;
    let log = test.cluster.log(&format!("master-{id}"));
    assert!(log.contains(&format!("{name} is corrupt")), "the message names {name}:\n{log}");

    // Its flags still name the former node ID.
    test.cluster.kill_master(victim);
    test.cluster.start_master(victim)?;
    harness::eventually("the restarted master", || async {
        let status = test.operator().ok()?.get_raft(&test.cluster.masters()[victim]).await.ok()?;
        (status.node_id() == 4 && status.leader.is_some()).then_some(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_master_with_a_truncated_log_rejoins() -> anyhow::Result<()> {
    let find_log = |dir: &Path| Some(dir.join("raft/log.redb"));
    check_rejoin(find_log, |path| {
        let file = fs::OpenOptions::new().write(true).open(path)?;
        let length = file.metadata()?.len();
        file.set_len(length / 2)?;
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_master_with_a_corrupt_snapshot_rejoins() -> anyhow::Result<()> {
    check_rejoin(latest_snapshot, |path| {
        let mut bytes = fs::read(path)?;
        let middle = bytes.len() / 2;
        bytes[middle] ^= 0x40;
        fs::write(path, bytes)?;
        Ok(())
    })
    .await
}
