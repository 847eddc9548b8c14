//! A secure master's stored files: corruption, loss, older copies, and the rotation of the sealing key.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tepui_testkit::{Wait, run_command, scale};
use tepui_tests::harness::{self, TestCluster, WAIT_TIMEOUT};

use crate::harness::{TEPUI, https, start_secure};
use crate::lifecycle::{execute, expect_error, restart_from, run};

/// Index of the master whose files are changed. It has joined with a token.
const VICTIM: usize = 1;
const SECRET: &str = "hunter2";

#[derive(Clone, Copy, Debug)]
enum FileFault {
    FlipBit,
    Truncate,
    Remove,
}

impl FileFault {
    fn inject(self, path: &Path, rng: &mut StdRng) -> Result<()> {
        let mut bytes = fs::read(path).with_context(|| path.display().to_string())?;
        // Much of the log file is unused.
        let used: Vec<_> = (0..bytes.len()).filter(|index| bytes[*index] != 0).collect();
        let position = used.choose(rng).copied().unwrap_or(0);

        match self {
            Self::FlipBit => bytes[position] ^= 1_u8 << rng.random_range(0..8_u8),
            Self::Truncate => bytes.truncate(position),
            Self::Remove => return Ok(fs::remove_file(path)?),
        }
        Ok(fs::write(path, bytes)?)
    }
}

async fn start_three() -> Result<TestCluster> {
    let mut options = harness::stable_options(TEPUI, 3, 1);
    options.secure = true;
    options.master_args.extend(["--raft-keep-entries", "0"].map(str::to_owned));
    let mut test = harness::start(options).await?;

    set_secret(&test).await?;
    for index in 0..3 {
        wait_for_vote(&mut test, index).await?.context("a master has exited")?;
    }
    Ok(test)
}

async fn set_secret(test: &TestCluster) -> Result<()> {
    fs::write(test.cluster.dir().join("value"), SECRET)?;
    run(test, "secret set password --from-file value").await.map(drop)
}

async fn check_secret(test: &TestCluster) -> Result<()> {
    assert_eq!(run(test, "run --secret password,env=PASSWORD -- printenv PASSWORD").await?, SECRET);
    Ok(())
}

/// Makes a master the leader as soon as it can be, and returns its node ID. Returns `None` if it exits.
async fn wait_for_vote(test: &mut TestCluster, index: usize) -> Result<Option<u64>> {
    let wait = Wait::up_to(WAIT_TIMEOUT);
    while !test.cluster.master_has_exited(index) {
        if let Ok(status) = test.operator()?.get_raft(&test.cluster.masters()[index]).await
            && status.members.iter().any(|member| member.voter() && member.node_id == status.node_id)
            && execute(test, &format!("raft transfer {}", status.node_id())).await?.0
            && test.cluster.wait_for_leader(WAIT_TIMEOUT).await? == index
        {
            return Ok(status.node_id);
        }
        wait.retry(|| format!("master {index} does not vote\n{}", test.cluster.log_tails())).await?;
    }
    Ok(None)
}

async fn rejoin_with_token(test: &mut TestCluster, flags: &str) -> Result<u64> {
    fs::write(test.cluster.dir().join("new.token"), run(test, "token create --master").await?)?;
    let dir = test.cluster.master_dir(VICTIM).display();
    run(test, &format!("raft rejoin --work-dir {dir} --token-file new.token {flags}")).await?;
    // The master's user may be unable to read the operator's file.
    fs::remove_file(test.cluster.dir().join("new.token"))?;

    test.cluster.start_master(VICTIM)?;
    let node_id = wait_for_vote(test, VICTIM).await?.with_context(|| test.cluster.log_tails())?;
    assert!(!test.cluster.master_dir(VICTIM).join("rejoin.token").exists());
    Ok(node_id)
}

/// Returns the file, or the last one of a directory.
fn find_file(path: PathBuf) -> Result<PathBuf> {
    if !path.is_dir() {
        return Ok(path);
    }
    fs::read_dir(path)?.flatten().map(|entry| entry.path()).max().context("no snapshot")
}

#[tokio::test]
async fn damage_sweep_of_a_master_ends_in_a_repair_or_a_clear_stop() -> Result<()> {
    let files = [
        "raft/log.redb",
        "raft/log.guard",
        "raft/incarnation",
        "raft/snapshots",
        "members.json",
        "rejoined",
        "security/sealing.key",
        "security/state.json",
    ];
    let faults = [FileFault::FlipBit, FileFault::Truncate, FileFault::Remove];
    let cases = files.into_iter().flat_map(|file| faults.map(|fault| (file, fault)));

    let mut rng = StdRng::seed_from_u64(1);
    let mut test = start_three().await?;
    let mut node_id = wait_for_vote(&mut test, VICTIM).await?.context("the master has exited")?;
    for (file, fault) in cases.step_by(scale(10, 1)) {
        run(&test, &format!("raft snapshot --node {node_id}")).await?;
        test.cluster.stop_master(VICTIM, WAIT_TIMEOUT).await?;
        fault.inject(&find_file(test.cluster.master_dir(VICTIM).join(file))?, &mut rng)?;
        test.cluster.start_master(VICTIM)?;

        node_id = match wait_for_vote(&mut test, VICTIM).await? {
            Some(node_id) => node_id,
            None => {
                let log = test.cluster.log(&format!("master-{}", VICTIM + 1));
                let last_run = log.rsplit("--- start of").next().unwrap_or_default();
                // A flipped format version cannot be told from the file of a newer release.
                let needs_person = file.starts_with("security/") || last_run.contains("format version");
                let is_clear = last_run.contains(file) || last_run.contains("--token-file");
                assert!(needs_person && is_clear, "{file}, {fault:?}: {last_run}");
                rejoin_with_token(&mut test, "").await?
            }
        };
        check_secret(&test).await.with_context(|| format!("{file}, {fault:?}"))?;
    }
    Ok(())
}

#[tokio::test]
async fn a_master_returns_from_a_copy_older_than_the_sealing_key_and_from_an_empty_disk() -> Result<()> {
    let mut test = start_three().await?;
    let dir = test.cluster.master_dir(VICTIM).to_owned();
    let copy = test.cluster.dir().join("copy");
    expect_error(&test, &format!("raft rejoin --work-dir {}", dir.display()), "stop it first").await?;

    test.cluster.kill_master(VICTIM);
    assert!(
        run_command(tokio::process::Command::new("cp").arg("-a").args([&dir, &copy])).await?.status.success()
    );
    let rotate = "security rotate-key --key-file copy/security/sealing.key --write-key-file new.key";
    expect_error(&test, &format!("{rotate} --timeout 3s"), "cannot exchange keys").await?;
    test.cluster.start_master(VICTIM)?;
    run(&test, rotate).await?;
    wait_for_vote(&mut test, VICTIM).await?;

    test.cluster.stop_master(VICTIM, WAIT_TIMEOUT).await?;
    fs::remove_dir_all(&dir)?;
    fs::rename(&copy, &dir)?;
    test.cluster.start_master(VICTIM)?;
    let keys = fs::read_to_string(test.cluster.dir().join("new.key"))?;
    harness::wait_for_text(&dir.join("security/sealing.key"), &keys).await?;
    assert_eq!(wait_for_vote(&mut test, VICTIM).await?, Some(4));
    check_secret(&test).await?;

    test.cluster.stop_master(VICTIM, WAIT_TIMEOUT).await?;
    test.cluster.wipe_master(VICTIM)?;
    let contact = format!("--join {}", test.cluster.masters()[2]);
    assert_eq!(rejoin_with_token(&mut test, &contact).await?, 5);
    check_secret(&test).await
}

#[tokio::test]
async fn a_rotated_key_file_restores_all_backups_and_the_old_one_no_new_backup() -> Result<()> {
    let mut test = start_secure(1, 1).await?;
    let master = test.cluster.masters()[0].clone();
    fs::copy(test.cluster.master_dir(0).join("security/sealing.key"), test.cluster.dir().join("1.key"))?;
    set_secret(&test).await?;
    fs::write(test.cluster.dir().join("url"), format!("http://{master}/health"))?;
    run(&test, "webhook set idle --role idle --from-file url").await?;
    run(&test, "raft backup before").await?;

    let rotate = |old, new| format!("security rotate-key --key-file {old}.key --write-key-file {new}.key");
    run(&test, &rotate(1, 2)).await?;
    run(&test, &rotate(2, 3)).await?;
    expect_error(&test, &rotate(1, 2), "lacks the current sealing key").await?;
    expect_error(&test, &rotate(3, 3), "already exists").await?;
    let anonymous = https()?.post(format!("https://{master}/tepui/v1/security/keys")).send().await?;
    assert_eq!(anonymous.status(), 403);
    run(&test, "raft backup after").await?;

    let address = master.replace(':', &format!(":{}/", test.cluster.peer_ports()[0]));
    let restore = |backup, key| {
        format!("raft restore {backup} --work-dir {backup}-{key} --master 1={address} --key-file {key}")
    };
    run(&test, &restore("before", "1.key")).await?;
    run(&test, &restore("before", "3.key")).await?;
    expect_error(&test, &restore("after", "2.key"), "another key").await?;

    // Nothing depends on the older keys any more.
    let keys = fs::read_to_string(test.cluster.dir().join("3.key"))?;
    fs::write(test.cluster.dir().join("newest"), keys.lines().last().context("a key")?)?;
    run(&test, &restore("after", "newest")).await?;
    test.cluster.kill_master(0);
    restart_from(&mut test, "after-newest").await?;
    test.wait_for_agents(1).await?;
    assert!(run(&test, "webhook list").await?.contains("127.0.0.1"), "the webhook's URL does not open");
    check_secret(&test).await
}
