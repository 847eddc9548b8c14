//! Disk corruption on one master: it reports the corrupt file and exits, the others continue, and it is replaced as
//! described in `docs/operations/masters.md`.

use std::fs;
use std::path::{Path, PathBuf};

use tepui_sdk::v1::TaskState::TaskFinished;
use tepui_tests::harness::{self, TestCluster, TestFramework, WAIT_TIMEOUT, task};

use crate::TEPUI;
use crate::masters::membership::{raft_succeeds, wait_for_voters};

/// Returns the largest file under a directory whose path contains `pattern`.
fn largest_file(dir: &Path, pattern: &str) -> Option<PathBuf> {
    let mut largest: Option<(u64, PathBuf)> = None;
    let mut pending = vec![dir.to_path_buf()];
    while let Some(dir) = pending.pop() {
        for entry in fs::read_dir(dir).ok()?.filter_map(Result::ok) {
            let path = entry.path();
            let Ok(metadata) = entry.metadata() else { continue };
            if metadata.is_dir() {
                pending.push(path);
            } else if path.to_string_lossy().contains(pattern)
                && largest.as_ref().is_none_or(|(length, _)| *length < metadata.len())
            {
                largest = Some((metadata.len(), path));
            }
        }
    }
    largest.map(|(_, path)| path)
}

/// Returns the snapshot that a master loads at startup. Names sort by log index.
fn latest_snapshot(dir: &Path) -> Option<PathBuf> {
    let paths =
        fs::read_dir(dir.join("raft/snapshots")).ok()?.filter_map(Result::ok).map(|entry| entry.path());
    paths.filter(|path| path.extension().is_some_and(|extension| extension == "snap")).max()
}

/// Kills a follower, corrupts the file that `find` picks in its directory, and restarts it. Expects it to exit with an
/// error that names the file while the others keep working.
async fn check_startup_fails(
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
    test.cluster.kill_master(victim);
    // The master may have written a newer file before it was killed.
    let path = find(&dir).ok_or_else(|| anyhow::anyhow!("the file to corrupt is gone"))?;
    corrupt(&path)?;
    test.cluster.start_master(victim)?;
    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default().to_owned();
    let log = wait_for_exit_log(&test, victim).await?;
    assert!(log.contains(&name), "the message names {name}:\n{log}");
    assert!(log.contains("`tepui raft remove`"), "the message names the next step:\n{log}");
    framework.launch(vec![task("after", "true")]).await?;
    framework.wait_state("after", TaskFinished).await?;

    // The master is not repaired: it is removed and rejoins empty with the next node ID.
    let id = u64::try_from(victim)? + 1;
    raft_succeeds(&test, &["remove", &id.to_string()]).await?;
    test.cluster.replace_master(victim)?;
    test.cluster.start_master(victim)?;
    let remaining: Vec<u64> = (1..=4).filter(|other| *other != id).collect();
    wait_for_voters(&test, &remaining).await
}

/// Waits until the victim has exited, and returns what it logged since its last start.
async fn wait_for_exit_log(test: &TestCluster, victim: usize) -> anyhow::Result<String> {
    let pid = test.cluster.master_pid(victim).unwrap_or_default();
    harness::eventually("the corrupt master to exit", || async {
        let state = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        let gone = state.is_empty() || state.contains(") Z ");
        gone.then_some(())
    })
    .await?;
    let log = test.cluster.log(&format!("master-{}", victim + 1));
    Ok(log.rsplit("--- start of").next().unwrap_or_default().to_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_master_with_a_truncated_log_does_not_start() -> anyhow::Result<()> {
    let find_log = |dir: &Path| largest_file(dir, "log");
    check_startup_fails(find_log, |path| {
        let file = fs::OpenOptions::new().write(true).open(path)?;
        let length = file.metadata()?.len();
        file.set_len(length / 2)?;
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_master_with_a_corrupt_snapshot_does_not_start() -> anyhow::Result<()> {
    check_startup_fails(latest_snapshot, |path| {
        let mut bytes = fs::read(path)?;
        let middle = bytes.len() / 2;
        bytes[middle] ^= 0x40;
        fs::write(path, bytes)?;
        Ok(())
    })
    .await
}
