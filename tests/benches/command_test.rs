//! Test of the `bench` command: it clears backtrace variables, so that the caller's environment does not affect
//! measurements.

use std::fs;
use std::process::{Command, Stdio};

use tepui_tests::harness;

#[tokio::test]
async fn benchmarks_run_without_backtrace_variables() -> anyhow::Result<()> {
    // The command first reads the secret from stdin, so it blocks until stdin is closed.
    let mut bench = Command::new(env!("CARGO_BIN_EXE_tepui-bench"))
        .args(["simulated-agents", "0", "0", "/dev/stdin", "127.0.0.1:1"])
        .envs([("RUST_BACKTRACE", "1"), ("RUST_LIB_BACKTRACE", "full"), ("MARK", "1")])
        .stdin(Stdio::piped())
        .spawn()?;
    let environment = format!("/proc/{}/environ", bench.id());
    let cleared = harness::eventually("environment without backtraces", || async {
        let variables = fs::read_to_string(&environment).ok()?;
        (variables.contains("MARK=1") && !variables.contains("BACKTRACE")).then_some(())
    })
    .await;
    drop(bench.stdin.take());
    assert!(bench.wait()?.success(), "the command runs with its original arguments");
    cleared
}
