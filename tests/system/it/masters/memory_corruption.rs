//! Memory corruption on one master: its in-memory state is modified from outside. The consistency check detects it, the
//! master exits, and it recovers from its disk.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;

use anyhow::Context;
use tepui_sdk::v1::TaskState::TaskRunning;
use tepui_testkit::{Prerequisite, require};
use tepui_tests::harness::{self, TestFramework, WAIT_TIMEOUT, task};

use crate::TEPUI;
use crate::masters::membership::{raft_succeeds, run_task, wait_for_master_exit};
use crate::masters::membership_changes::wait_for_catch_up;

/// The agent's real attribute value, and the corrupt value that one master will hold instead.
const ORIGINAL: &[u8] = b"a-word-that-every-master-knows";
const CORRUPTED: &[u8] = b"a-word-that-no-master-ever-had";

/// Replaces every occurrence of `from` in a process's writable memory, and returns their number.
fn overwrite_memory(pid: i32, from: &[u8], to: &[u8]) -> anyhow::Result<usize> {
    let maps = fs::read_to_string(format!("/proc/{pid}/maps"))?;
    let memory = File::options().read(true).write(true).open(format!("/proc/{pid}/mem"))?;
    let mut count = 0;
    for line in maps.lines().filter(|line| line.contains(" rw-p ")) {
        let (start, end) =
            line.split(' ').next().and_then(|range| range.split_once('-')).context("a range")?;
        let (start, end) = (u64::from_str_radix(start, 16)?, u64::from_str_radix(end, 16)?);
        let mut bytes = vec![0; usize::try_from(end - start)?];
        // Unreadable mappings hold no application data.
        let Ok(read) = memory.read_at(&mut bytes, start) else { continue };
        for at in memchr::memmem::find_iter(&bytes[..read], from) {
            memory.write_all_at(to, start + u64::try_from(at)?)?;
            count += 1;
        }
    }
    Ok(count)
}

/// Returns the number of consistency checks against a majority since the master started.
async fn consistency_checks(http: &reqwest::Client, address: &str) -> Option<f64> {
    let text = http.get(format!("http://{address}/metrics")).send().await.ok()?.text().await.ok()?;
    let line = text.lines().find(|line| line.starts_with("tepui_master_states_compared"))?;
    line.rsplit(' ').next()?.parse().ok()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_master_with_corrupt_memory_exits_and_recovers_from_its_disk() -> anyhow::Result<()> {
    assert_eq!(ORIGINAL.len(), CORRUPTED.len());
    let mut options = harness::options(TEPUI, 3, 1);
    options.master_args.extend(["--raft-keep-entries", "0"].map(str::to_owned));
    options
        .agent_args
        .extend(["--attributes".to_owned(), format!("word:{}", String::from_utf8(ORIGINAL.to_vec())?)]);
    let mut test = harness::start(options).await?;
    let mut framework = TestFramework::subscribe(test.cluster.masters(), "memory").await?;
    framework.launch(vec![task("long", "sleep 1000")]).await?;
    framework.wait_state("long", TaskRunning).await?;
    raft_succeeds(&test, &["transfer", "1"]).await?;
    // After restarting from its snapshot, the master has the value in its state and not in cached log pages.
    raft_succeeds(&test, &["snapshot", "--node", "3"]).await?;
    test.cluster.stop_master(2, WAIT_TIMEOUT).await?;
    test.cluster.start_master(2)?;
    let (http, address) = (reqwest::Client::builder().no_proxy().build()?, test.cluster.masters()[2].clone());
    harness::eventually("the attribute at the third master", || async {
        let state = http.get(format!("http://{address}/state?tepui_read=local")).send().await.ok()?;
        state.text().await.ok()?.contains(std::str::from_utf8(ORIGINAL).ok()?).then_some(())
    })
    .await?;

    // A pending framework failover makes the leader commit the time, which produces states to compare.
    drop(TestFramework::subscribe(test.cluster.masters(), "gone").await?);
    let pid = test.cluster.master_pid(2).context("a process")?;
    let is_met = File::options().write(true).open(format!("/proc/{pid}/mem")).is_ok();
    if !require(Prerequisite::Probed { what: "write access to a child's memory", is_met }) {
        return Ok(());
    }

    // Pause the master, so that its memory does not change during the edit.
    test.cluster.pause_master(2);
    let overwritten = overwrite_memory(pid, ORIGINAL, CORRUPTED);
    test.cluster.resume_master(2);
    assert!(overwritten? > 0, "the attribute was not found in memory");

    // The same command now produces a different state on this master than on the others.
    let operator = test.operator()?;
    let agents = operator.get_agents().await?.agents;
    let agent = agents[0].agent_info.as_ref().and_then(|info| info.id.clone()).context("an id")?;
    operator.deactivate_agent(agent.clone()).await?;
    let log = wait_for_master_exit(&mut test, 2).await?;
    assert!(log.contains("the state of master 3 differs from that of the majority"), "{log}");
    operator.reactivate_agent(agent).await?;
    run_task(&mut framework, "without-it").await?;

    test.cluster.start_master(2)?;
    wait_for_catch_up(&test, 3).await?;
    let twice = || async { (consistency_checks(&http, &address).await? >= 2.0).then_some(()) };
    harness::eventually("two consistency checks", twice).await?;
    assert!(!test.cluster.master_has_exited(2), "{}", test.cluster.log_tails());
    Ok(())
}
