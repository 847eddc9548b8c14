//! `tepui logs`, `tepui exec` and `tepui attach`: reading task output through the masters, merging the output of
//! several tasks, and running commands next to a task.

use std::fs::{self, File};
use std::io::Write;
use std::process::{Command, Output, Stdio};

use anyhow::Context;
use tepui_sdk::v1::TaskState::{TaskFinished, TaskRunning};
use tepui_tests::harness::{self, TestFramework, task};

use crate::TEPUI;
use crate::terminals::at_terminal;

/// Runs a `tepui` command to completion.
fn tepui(masters: &[String], words: &[&str]) -> anyhow::Result<Output> {
    let mut command = Command::new(TEPUI);
    command.args(words).env("TEPUI_MASTERS", masters.join(",")).stdin(Stdio::null());
    command.output().with_context(|| format!("run {words:?}"))
}

/// Runs a `tepui` command with `typed` piped to its stdin.
fn tepui_with(masters: &[String], words: &[&str], typed: &str) -> anyhow::Result<Output> {
    let mut command = Command::new(TEPUI);
    command.args(words).env("TEPUI_MASTERS", masters.join(","));
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().with_context(|| format!("run {words:?}"))?;
    child.stdin.take().context("no input")?.write_all(typed.as_bytes())?;
    Ok(child.wait_with_output()?)
}

fn out(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn task_output_is_read_through_the_masters() -> anyhow::Result<()> {
    let test = harness::start(harness::options(TEPUI, 3, 2)).await?;
    let masters = test.cluster.masters();
    let mut framework = TestFramework::subscribe(masters.clone(), "writers").await?;
    let folder = tempfile::tempdir()?;
    let go = folder.path().join("go");
    let line = format!("echo begun; until [ -e {} ]; do sleep 0.05; done; printf 'the end'", go.display());
    framework.launch(vec![task("one", "echo first; echo aside >&2"), task("two", &line)]).await?;
    framework.wait_state("one", TaskFinished).await?;
    let running = framework.wait_state("two", TaskRunning).await?;
    // Acknowledge now, not in the next wait, or the masters may learn the terminal state before its message.
    framework.handle.acknowledge(&running).await?;
    assert_eq!(out(&tepui(&masters, &["logs", "one"])?), "first\n");
    assert_eq!(out(&tepui(&masters, &["logs", "one", "--stderr"])?), "aside\n");
    assert_eq!(out(&tepui(&masters, &["logs", "one", "--tail", "3"])?), "st\n");

    // `exec` runs in the running task's sandbox and returns the command's exit code.
    let beside = tepui(&masters, &["exec", "two", "--", "sh", "-c", "cat stdout; exit 3"])?;
    assert_eq!((out(&beside).as_str(), beside.status.code()), ("begun\n", Some(3)));
    let listen = |words: &'static [&str]| {
        let masters = masters.clone();
        tokio::task::spawn_blocking(move || tepui(&masters, words))
    };
    let attached = listen(&["attach", "two"]);
    let followed = listen(&["logs", "-f", "two"]);
    let id = tepui(&masters, &["tasks", "--output", "json"])?;
    let id: serde_json::Value = serde_json::from_slice(&id.stdout)?;
    let id = id["tasks"][0]["framework_id"]["value"].as_str().context("a framework")?.to_owned();
    let merged = tepui(&masters, &["logs", "--framework", &id])?;
    assert_eq!(out(&merged), "one | first\ntwo | begun\n");
    fs::write(&go, "")?;
    framework.wait_state("two", TaskFinished).await?;
    let followed = followed.await??;
    assert_eq!(out(&followed), "begun\nthe end");
    let end = String::from_utf8_lossy(&followed.stderr);
    assert_eq!(end, "two ended as TASK_FINISHED: command exited with status 0\n");
    // `attach` shows only the output written after it attached, which may be none.
    let attached = attached.await??;
    assert!("the end".ends_with(&out(&attached)), "{attached:?}");
    let ended = tepui(&masters, &["exec", "one"])?;
    assert!(String::from_utf8_lossy(&ended.stderr).contains("is not running"), "{ended:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn following_a_task_survives_an_agent_restart() -> anyhow::Result<()> {
    let mut test = harness::start(harness::options(TEPUI, 1, 1)).await?;
    let mut framework = TestFramework::subscribe(test.cluster.masters(), "writers").await?;
    let [go, lines, notes] = ["go", "lines", "notes"].map(|name| test.cluster.dir().join(name));
    let line = format!("echo before; until [ -e {} ]; do sleep 0.05; done; echo after", go.display());
    framework.launch(vec![task("one", &line)]).await?;
    framework.wait_state("one", TaskRunning).await?;
    let mut following = tokio::process::Command::new(TEPUI)
        .args(["logs", "-f", "one", "--masters", &test.cluster.masters().join(",")])
        .stdout(File::create(&lines)?)
        .stderr(File::create(&notes)?)
        .kill_on_drop(true)
        .spawn()?;
    harness::written(&lines, "before\n").await?;
    test.cluster.kill_agent(0);
    harness::written(&notes, "waiting for the agent").await?;
    test.cluster.start_agent(0)?;
    fs::write(&go, "")?;
    framework.wait_state("one", TaskFinished).await?;
    assert!(tokio::time::timeout(harness::PATIENCE, following.wait()).await??.success());
    assert_eq!(fs::read_to_string(&lines)?, "before\nafter\n");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn typed_input_reaches_the_terminal_of_a_task() -> anyhow::Result<()> {
    let test = harness::start(harness::options(TEPUI, 1, 1)).await?;
    let masters = test.cluster.masters();
    let line = "read word; echo heard $word; tty -s && exit 4";
    let own = masters.clone();
    let ran = tokio::task::spawn_blocking(move || tepui_with(&own, &["run", "--tty", line], "hello\n"));
    let ran = ran.await??;
    assert!(out(&ran).contains("heard hello\r\n"), "{ran:?}");
    assert_eq!(ran.status.code(), Some(4), "{ran:?}");

    let mut framework = TestFramework::subscribe(masters.clone(), "screens").await?;
    framework.launch(vec![at_terminal("screen", line)]).await?;
    framework.wait_state("screen", TaskRunning).await?;
    let attached =
        tokio::task::spawn_blocking(move || tepui_with(&masters, &["attach", "screen"], "again\n"));
    let attached = attached.await??;
    assert!(out(&attached).contains("heard again\r\n"), "{attached:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn all_tasks_of_a_framework_are_followed_until_they_terminate() -> anyhow::Result<()> {
    let test = harness::start(harness::options(TEPUI, 1, 2)).await?;
    let masters = test.cluster.masters();
    let mut framework = TestFramework::subscribe(masters.clone(), "writers").await?;
    let [go, lines, ends] = ["go", "lines", "ends"].map(|name| test.cluster.dir().join(name));
    let line =
        format!("printf 'one\\ntw'; until [ -e {} ]; do sleep 0.05; done; printf o; exit 3", go.display());
    framework.launch(vec![task("early", &line)]).await?;
    framework.wait_state("early", TaskRunning).await?;
    let mut following = tokio::process::Command::new(TEPUI)
        .args(["logs", "-f", "--framework", framework.id.value()])
        .env("TEPUI_MASTERS", masters.join(","))
        .stdout(File::create(&lines)?)
        .stderr(File::create(&ends)?)
        .kill_on_drop(true)
        .spawn()?;
    harness::written(&lines, "early | one\n").await?;
    framework.launch(vec![task("late", "echo three; exec sleep 1000")]).await?;
    framework.wait_state("late", TaskRunning).await?;
    harness::written(&lines, "late | three\n").await?;
    fs::write(&go, "")?;
    let failed = "early ended as TASK_FAILED: command exited with status 3\n";
    harness::written(&ends, failed).await?;
    let all = "early | one\nlate | three\nearly | two\n";
    assert_eq!(fs::read_to_string(&lines)?, all, "output is complete before the exit is reported");

    framework.handle.teardown().await?;
    assert!(tokio::time::timeout(harness::PATIENCE, following.wait()).await??.success());
    assert_eq!(fs::read_to_string(&lines)?, all);
    let ends = fs::read_to_string(&ends)?;
    assert!(ends.starts_with(&format!("{failed}late ended as TASK_KILLED")), "{ends}");
    assert_eq!(ends.lines().count(), 2, "{ends}");
    Ok(())
}
