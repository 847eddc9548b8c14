//! `tepui wait`: the result of a driver as an exit code, across a restart of the driver and an outage of the masters.

use std::fs::{self, File};
use std::process::Stdio;

use anyhow::Context;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use tepui_testkit::{finish_command, run_command};
use tepui_tests::harness;
use tokio::process::Command;

use crate::TEPUI;

#[tokio::test(flavor = "multi_thread")]
async fn waiting_returns_the_result_of_the_current_submission() -> anyhow::Result<()> {
    let mut test = harness::start(harness::stable_options(TEPUI, 1, 1)).await?;
    let masters = test.cluster.masters().join(",");
    let [gate, progress, interrupted] =
        ["go", "progress", "interrupted"].map(|name| test.cluster.dir().join(name));
    let tepui = |arguments: &[&str]| {
        let mut command = Command::new(TEPUI);
        command.args(arguments).env("TEPUI_MASTERS", &masters).stdin(Stdio::null()).kill_on_drop(true);
        command
    };
    let submit =
        |line: &str| tepui(&["submit", "--name=etl", "--max-restarts=1", "--backoff=1ms", "--", line]);

    run_command(&mut submit("true")).await?.ensure_success()?;
    assert_eq!(run_command(&mut tepui(&["wait", "etl"])).await?.status.code(), Some(0));

    let line = format!("until [ -e {} ]; do sleep 0.05; done; exit 42", gate.display());
    run_command(&mut submit(&line)).await?.ensure_success()?;
    let waiting = tepui(&["wait", "etl", "--output=json", "--timeout=3secs"])
        .stdout(Stdio::piped())
        .stderr(File::create(&progress)?)
        .spawn()?;
    harness::wait_for_text(&progress, "etl: generation 2 is running").await?;

    let limited = run_command(&mut tepui(&["wait", "etl", "--max-wait=1ms"])).await?;
    assert_eq!(limited.status.code(), Some(124), "{limited:?}");
    let mut other = tepui(&["wait", "etl"]).stderr(File::create(&interrupted)?).spawn()?;
    harness::wait_for_text(&interrupted, "is running").await?;
    kill(Pid::from_raw(other.id().context("it has exited")?.cast_signed()), Signal::SIGINT)?;
    assert_eq!(other.wait().await?.code(), Some(130));
    assert!(fs::read_to_string(&interrupted)?.contains("the driver keeps running"));

    test.cluster.kill_master(0);
    harness::wait_for_text(&progress, "waiting for the masters").await?;
    fs::write(&gate, "")?;
    test.cluster.start_master(0)?;

    let waited = finish_command(waiting).await?;
    let result: Value = serde_json::from_str(&waited.stdout)?;
    assert_eq!(
        (waited.status.code(), &result["state"], &result["generation"]),
        (Some(42), &json!("FAILED"), &json!(3))
    );
    let progress = fs::read_to_string(&progress)?;
    assert!(
        progress.contains("generation 2 ended and is relaunched: command exited with status 42"),
        "{progress}"
    );

    let unknown = run_command(&mut tepui(&["wait", "report"])).await?.ensure_failure()?;
    assert!(unknown.stderr.contains("tepui job run --wait"), "{unknown:?}");
    Ok(())
}
