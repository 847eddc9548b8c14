//! Rolling upgrade of masters, agents and the driver under a running stream. `.ci/full compat` starts from the released
//! executable; `cargo test` starts from this build.

use std::fs;
use std::path::Path;

use tepui_scheduler_core::registry::FEATURE_LEVEL;
use tepui_streaming::Job;
use tepui_testkit::{Prerequisite, recount, require, run_command};
use tepui_tests::harness::{self, WAIT_TIMEOUT, eventually};

use super::previous_build;
use crate::TEPUI;
use crate::drivers::run_tepui;
use crate::masters::rolling_restart::{restart_master, restart_order};
use crate::streams::fixture::{DRIVER, EXECUTOR, SubmittedJob, ensure_exactly_once};

fn is_running(pid: i32, executable: &Path) -> bool {
    fs::read_link(format!("/proc/{pid}/exe")).is_ok_and(|path| path == executable)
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
        batch.interval_ms = 200"
    ))?;
    let stream = SubmittedJob::new(&test, job.clone(), &[]).await?;
    stream.wait_for_progress().await?;
    let (old, new) = (test.cluster.executable().to_owned(), fs::canonicalize(TEPUI)?);
    assert!(stream.processes(DRIVER).await?.iter().all(|pid| is_running(*pid, &old)));

    test.cluster.set_executable(new.clone());
    for master in restart_order(&test).await? {
        restart_master(&mut test, master, |_| {}).await?;
        stream.wait_for_progress().await?;
    }
    for agent in 0..2 {
        test.cluster.stop_agent(agent, WAIT_TIMEOUT).await?;
        test.cluster.start_agent(agent)?;
        test.wait_for_agents(2).await?;
        stream.wait_for_progress().await?;
    }
    assert_eq!(stream.register().await?.generation, 1, "the driver survives the upgrade of the servers");

    // The new driver takes over the old one's executors, which are then replaced as well.
    run_tepui(&test.cluster.masters(), &["restart-driver", &job.name]).await?;
    stream.wait_until("the next driver", |register| register.generation > 1).await?;
    stream.wait_for_progress().await?;
    assert!(stream.processes(DRIVER).await?.iter().all(|pid| is_running(*pid, &new)));
    let executors = stream.processes(EXECUTOR).await?;
    crate::streams::fixture::signal(&executors, nix::sys::signal::Signal::SIGKILL);
    eventually("new executors", || async {
        let now = stream.processes(EXECUTOR).await.ok()?;
        now.iter().all(|pid| !executors.contains(pid) && is_running(*pid, &new)).then_some(())
    })
    .await?;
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
