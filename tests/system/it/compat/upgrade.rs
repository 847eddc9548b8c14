//! Rolling upgrades under running streams. `.ci/full compat` upgrades from a released executable to this build, and
//! `cargo test` from this build to a copy with a later release number.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Context;
use serde_json::Value;
use tepui_scheduler_core::registry::FEATURE_LEVEL;
use tepui_sdk::tepui::operator::DriverState;
use tepui_streaming::Job;
use tepui_testkit::{Prerequisite, recount, require, run_command};
use tepui_tests::harness::{self, TestCluster, WAIT_TIMEOUT, eventually, receiver_addresses};

use super::previous_build;
use crate::TEPUI;
use crate::masters::rolling_restart::{restart_master, restart_order};
use crate::streams::fixture::{DRIVER, EXECUTOR, SubmittedJob, ensure_exactly_once};

const LEVEL_OF_0_1_0: u32 = 5;
const LEVEL_OF_0_4_0: u32 = 11;

/// Returns the executable to upgrade to, which may be written into `dir`.
fn prepare_next_build(dir: &Path) -> anyhow::Result<PathBuf> {
    if previous_build() != TEPUI {
        return Ok(fs::canonicalize(TEPUI)?);
    }

    let name = concat!("tepui ", env!("CARGO_PKG_VERSION"));
    let mut bytes = fs::read(TEPUI)?;
    for start in Vec::from_iter(memchr::memmem::find_iter(&bytes, name)) {
        bytes[start + "tepui ".len()] = b'9';
    }

    // Another test's fork could inherit a descriptor that is open for writing, and keep the file from being run.
    let path = dir.canonicalize()?.join("tepui");
    fs::write(dir.join("patched"), bytes)?;
    let copied = std::process::Command::new("cp").arg(dir.join("patched")).arg(&path).status()?;
    anyhow::ensure!(copied.success(), "cp has failed");
    fs::remove_file(dir.join("patched"))?;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
    Ok(path)
}

async fn run(executable: &Path, test: &TestCluster, line: &str) -> anyhow::Result<String> {
    let mut command = tokio::process::Command::new(executable);
    command.args(line.split(' ')).env("TEPUI_MASTERS", test.cluster.masters().join(","));
    run_command(&mut command).await?.ensure_success()
}

/// Returns the kinds of process that `--dry-run` lists.
async fn list_outdated(new: &Path, test: &TestCluster) -> anyhow::Result<Vec<String>> {
    let result: Value = run(new, test, "cluster upgrade --dry-run -o json").await?.parse()?;
    let processes = result["outdated"].as_array().context("no list")?.iter();
    Ok(processes.map(|process| process["kind"].as_str().unwrap_or_default().to_owned()).collect())
}

async fn wait_for_problem(new: &Path, test: &TestCluster, text: &str) -> anyhow::Result<()> {
    eventually(text, || async { run(new, test, "status").await.ok()?.contains(text).then_some(()) }).await
}

async fn restart_agent(test: &mut TestCluster, agent: usize) -> anyhow::Result<()> {
    test.cluster.stop_agent(agent, WAIT_TIMEOUT).await?;
    test.cluster.start_agent(agent)?;
    test.wait_for_agents(2).await.map(drop)
}

async fn count_running(stream: &SubmittedJob, kind: &str, executable: &Path) -> anyhow::Result<usize> {
    let is_running =
        |pid: &&i32| fs::read_link(format!("/proc/{pid}/exe")).is_ok_and(|path| path == executable);
    Ok(stream.processes(kind).await?.iter().filter(is_running).count())
}

async fn wait_for_executors(stream: &SubmittedJob, executable: &Path, count: usize) -> anyhow::Result<()> {
    eventually(&format!("{count} executors"), || async {
        (count_running(stream, EXECUTOR, executable).await.ok()? == count).then_some(())
    })
    .await
}

async fn get_feature_level(test: &TestCluster) -> anyhow::Result<u32> {
    Ok(test.operator()?.get_raft(&test.cluster.masters()[0]).await?.feature_level())
}

/// Submits a stream that sums the numbers that it receives over HTTP, and sends it the first. Release 0.1.0 aggregates
/// only in windows, so there the stream copies the numbers.
async fn start_sum(test: &TestCluster, dir: &Path, executors: &str) -> anyhow::Result<SubmittedJob> {
    let root = dir.display();
    let level = get_feature_level(test).await?;

    let mut keys = Vec::new();
    if level > LEVEL_OF_0_1_0 {
        keys.push("aggregate.values = [{ function = 'sum', column = 'n', as = 'sum' }]".to_owned());
    }
    if level < LEVEL_OF_0_4_0 {
        // Agents before 0.4.0 provide no directory for WALs.
        keys.push(format!("source.wal = '{root}/wal/{{agent}}'"));
    }
    let keys = keys.join("\n");

    let job = Job::from_toml_str(&format!(
        "name = 'sum'
        role = 'shop'
        source.kind = 'http'
        source.listen = '127.0.0.1:0'
        source.columns = [{{ name = 'n', type = 'int' }}]
        {keys}
        sink = {{ kind = 'files', path = '{root}/sums' }}
        checkpoint.path = '{root}/sum-state'
        executors = {executors}"
    ))?;
    let stream = SubmittedJob::new(test, job, &[]).await?;
    stream.send(Some(1), r#"{"n":1}"#).await?;
    Ok(stream)
}

/// Returns the sum of the numbers according to the output of the stream that [`start_sum`] submits.
fn read_sum(job: &Job) -> anyhow::Result<u64> {
    let mut rows = Vec::new();
    for file in tepui_streaming::local::published_files(&job.sink.path)? {
        for line in fs::read_to_string(file)?.lines().skip(1) {
            rows.push(line.parse::<u64>()?);
        }
    }

    if job.aggregate.is_some() { rows.pop().context("no output") } else { Ok(rows.iter().sum()) }
}

/// Runs the command under a sender of numbered requests, and checks that each was counted once.
async fn upgrade_under_sender(new: &Path, test: &TestCluster, stream: &SubmittedJob) -> anyhow::Result<()> {
    let is_upgraded = AtomicBool::new(false);
    let send = async {
        let mut number = 1;
        while !is_upgraded.load(Ordering::Relaxed) {
            number += 1;
            stream.send(Some(number), &format!("{{\"n\":{number}}}")).await?;
        }
        anyhow::Ok(number)
    };
    let upgrade = async {
        let result = run(new, test, "cluster upgrade").await;
        is_upgraded.store(true, Ordering::Relaxed);
        result
    };
    let (sent, _) = tokio::try_join!(Box::pin(send), Box::pin(upgrade))?;

    stream.wait_until("all records", |register| register.totals.records >= sent).await?;
    assert_eq!(count_running(stream, DRIVER, new).await?, 1);
    assert_eq!(count_running(stream, EXECUTOR, new).await?, 2);
    assert_eq!(stream.processes(EXECUTOR).await?.len(), 2);
    assert_eq!(receiver_addresses(&stream.job).len(), 2);
    assert_eq!(stream.stop().await?, sent);
    assert_eq!(read_sum(&stream.job)?, sent * (sent + 1) / 2);
    Ok(())
}

/// A new driver admits no receiver of release 0.1.0, so all of them exit at once. If a receiver's agent takes no
/// tasks, the stream is reported as stalled until that agent is reactivated.
async fn upgrade_receivers_of_0_1_0(
    new: &Path,
    test: &TestCluster,
    sum: &SubmittedJob,
    agent: &str,
) -> anyhow::Result<()> {
    run(new, test, "quota set shop --limit cpus:1 --force").await?;
    let refusal = run(new, test, "cluster upgrade").await.err().context("no refusal")?.to_string();
    assert!(refusal.contains("sum was not replaced, because role shop exceeds its quota"), "{refusal}");
    assert_eq!(sum.register().await?.generation, 1);
    run(new, test, "quota remove shop").await?;

    run(new, test, &format!("agents deactivate {agent}")).await?;
    run(new, test, "cluster upgrade").await?;
    wait_for_executors(sum, new, 1).await?;
    wait_for_problem(new, test, "waiting for its receivers: 1 of 2 executors run").await?;

    run(new, test, &format!("agents reactivate {agent}")).await?;
    wait_for_executors(sum, new, 2).await?;
    let has_recovered =
        || async { (!run(new, test, "status").await.ok()?.contains("stalled")).then_some(()) };
    eventually("the end of the stall", has_recovered).await?;

    // Nothing is left to replace, so this checks that the stream accepts records again, and has kept its first.
    upgrade_under_sender(new, test, sum).await
}

/// Checks that the commands of an executable read the cluster and its stream.
async fn check_commands(executable: &Path, masters: &[String]) -> anyhow::Result<()> {
    let level = format!("{FEATURE_LEVEL} of {FEATURE_LEVEL}");
    for (line, expected) in [
        ("raft status", level.as_str()),
        ("drivers", "numbers"),
        ("tasks", "numbers"),
        ("stream status", "numbers"),
    ] {
        let mut command = tokio::process::Command::new(executable);
        command.args(line.split(' ')).env("TEPUI_MASTERS", masters.join(","));
        let output = run_command(&mut command).await?.ensure_success()?;
        anyhow::ensure!(output.contains(expected), "`{line}` does not print `{expected}`:\n{output}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_upgrade_under_a_running_stream_counts_each_record_once() -> anyhow::Result<()> {
    if !require(Prerequisite::Python) {
        return Ok(());
    }

    let mut test = harness::start(harness::options(&previous_build(), 3, 2)).await?;
    let dir = tempfile::tempdir()?;
    let root = dir.path().display();
    // One row for each record, each from keyed state that lives for several batches.
    let job = Job::from_toml_str(&format!(
        "name = 'numbers'
        source = {{ kind = 'generator', records_per_second = 200 }}
        window.size = '2s'
        aggregate.keys = ['key']
        aggregate.values = [{{ function = 'count', as = 'n' }}, {{ function = 'sum', column = 'amount', as = 'sum' }}]
        sink = {{ kind = 'files', path = '{root}/out' }}
        checkpoint.path = '{root}/state'
        executors.count = 2
        batch.interval_ms = 200"
    ))?;
    let stream = SubmittedJob::new(&test, job.clone(), &[]).await?;
    stream.wait_for_progress().await?;
    let sum = Box::pin(start_sum(&test, dir.path(), "{ count = 2, cpus = 0.1 }")).await?;

    let old = test.cluster.executable().to_owned();
    let new = prepare_next_build(dir.path())?;
    assert_eq!(count_running(&stream, DRIVER, &old).await?, 1);

    test.cluster.set_executable(new.clone());
    for master in restart_order(&test).await? {
        restart_master(&mut test, master, |_| {}).await?;
        stream.wait_for_progress().await?;
    }
    wait_for_problem(&new, &test, "2 agents, 2 drivers.").await?;
    let refusal = run(&new, &test, "cluster upgrade --timeout 2secs").await.unwrap_err().to_string();
    assert!(refusal.contains("nothing was replaced"), "{refusal}");

    for agent in 0..2 {
        restart_agent(&mut test, agent).await?;
        stream.wait_for_progress().await?;
    }
    assert_eq!(list_outdated(&new, &test).await?, ["stream", "stream"]);
    assert_eq!(stream.register().await?.generation, 1, "nothing has restarted the driver so far");

    upgrade_under_sender(&new, &test, &sum).await?;
    assert_eq!(count_running(&stream, DRIVER, &new).await?, 1);
    assert_eq!(count_running(&stream, EXECUTOR, &old).await?, 0);
    assert!(!run(&new, &test, "status").await?.contains("its upgrade"));

    assert!(run(&new, &test, "cluster upgrade").await?.starts_with("The cluster runs"));
    assert_eq!(stream.wait_for_progress().await?.generation, 2, "a repetition restarts nothing");

    let records = stream.wait_for_progress().await?.totals.records;
    stream
        .wait_until("the open windows to close", |register| register.totals.records > records + 800)
        .await?;
    check_commands(&old, &test.cluster.masters()).await?;
    stream.stop().await?;

    // The windows that are still open have no rows yet.
    let mut closed = 0;
    for file in tepui_streaming::local::published_files(&job.sink.path)? {
        closed += fs::read_to_string(file)?.lines().skip(1).count() as u64;
    }
    assert!(closed >= records, "{closed} rows were published of at least {records}");
    ensure_exactly_once(recount("sums", &job.sink.path, 1, closed))
}

#[tokio::test(flavor = "multi_thread")]
async fn receivers_without_room_for_a_successor_are_replaced_only_if_they_can_start_again()
-> anyhow::Result<()> {
    let mut options = harness::stable_options(&previous_build(), 1, 2);
    options.resources = "cpus:3;mem:4096;disk:1024;ports:[31000-32000]".to_owned();
    let mut test = harness::start(options).await?;
    let old_level = get_feature_level(&test).await?;
    let dir = tempfile::tempdir()?;
    let sum = Box::pin(start_sum(&test, dir.path(), "{ count = 2, cpus = 2 }")).await?;

    let new = prepare_next_build(dir.path())?;
    test.cluster.set_executable(new.clone());
    restart_master(&mut test, 0, |_| {}).await?;
    for agent in 0..2 {
        restart_agent(&mut test, agent).await?;
    }

    let (agent, _) = receiver_addresses(&sum.job).remove(0);
    if old_level == LEVEL_OF_0_1_0 {
        // That release is the exception: its receivers exit even if they cannot start again.
        return Box::pin(upgrade_receivers_of_0_1_0(&new, &test, &sum, &agent)).await;
    }

    run(&new, &test, &format!("agents deactivate {agent}")).await?;
    let refusal = run(&new, &test, "cluster upgrade").await.unwrap_err().to_string();
    assert!(refusal.contains("takes no tasks"), "{refusal}");
    assert_eq!(list_outdated(&new, &test).await?, ["executor"]);
    wait_for_problem(&new, &test, "still runs in 1 executor.").await?;

    run(&new, &test, &format!("agents reactivate {agent}")).await?;
    run(&new, &test, "quota set shop --limit cpus:1 --force").await?;
    let refusal = run(&new, &test, "cluster upgrade").await.unwrap_err().to_string();
    assert!(refusal.contains("sum was not replaced, because role shop exceeds its quota"), "{refusal}");
    assert_eq!(sum.register().await?.generation, 2);

    run(&new, &test, "restart-driver sum").await?;
    sum.wait_for_driver(|driver| driver.state() == DriverState::DriverQueued).await?;
    let refusal = run(&new, &test, "cluster upgrade").await.unwrap_err().to_string();
    assert!(refusal.contains("its driver is QUEUED"), "{refusal}");

    run(&new, &test, "quota remove shop").await?;
    sum.wait_for_driver(|driver| driver.state() == DriverState::DriverRunning).await?;
    upgrade_under_sender(&new, &test, &sum).await
}
