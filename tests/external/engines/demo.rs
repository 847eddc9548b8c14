//! `tepui demo --engine`: the demo's job survives its three kills on each engine.

use tepui::cluster::{CLUSTER_VARIABLE, find_processes};
use tepui_testkit::{Prerequisite, require};
use tepui_tests::harness::{MachineLock, Watchdog};
use tokio::process::Command;

use crate::harness::{self, Engine};

/// Runs the demo as a user does: with the embedded plugin, and without the JVM options of the other scenarios.
async fn check_demo(name: &str, engine: Engine) -> anyhow::Result<()> {
    if !require(Prerequisite::Engines) {
        return Ok(());
    }
    let _locks = (harness::SCENARIO_LOCK.lock().await, MachineLock::shared()?);
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path().canonicalize()?;
    let _watchdog = Watchdog::start(&dir)?;
    let mut command = Command::new(harness::executable());
    command.args(["demo", "--engine", name, "--dir"]).arg(&dir).env(CLUSTER_VARIABLE, &dir);
    let output = command.envs(engine.environment()).env_remove("TEPUI_JVM_SOURCES").output().await?;
    let report = String::from_utf8_lossy(&output.stdout);
    eprintln!("{report}{}", String::from_utf8_lossy(&output.stderr));
    anyhow::ensure!(output.status.success(), "the demo failed; see {}", temporary.keep().display());
    assert_eq!(report.lines().last(), Some("27004 records in, 27004 counted, 0 lost, 0 duplicated"));
    assert_eq!(report.lines().filter(|line| line.starts_with("killed ")).count(), 3);
    assert!(find_processes(&[(CLUSTER_VARIABLE, &dir)]).is_empty(), "the demo left processes behind");
    Ok(())
}

#[tokio::test]
#[ignore = "long; run by .ci/full engines"]
async fn the_demo_counts_each_flight_once_on_spark() -> anyhow::Result<()> {
    check_demo("spark", Engine::Spark4).await
}

#[tokio::test]
#[ignore = "long; run by .ci/full engines"]
async fn the_demo_counts_each_flight_once_on_flink() -> anyhow::Result<()> {
    check_demo("flink", Engine::Flink).await
}

#[tokio::test]
async fn a_missing_engine_is_reported_before_the_demo_starts() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    for (name, variable) in [("spark", "SPARK_HOME"), ("flink", "FLINK_HOME")] {
        let mut command = Command::new(harness::executable());
        let output = command.args(["demo", "--engine", name]).env(variable, dir.path()).output().await?;
        assert!(!output.status.success() && output.stdout.is_empty(), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(variable), "{output:?}");
    }
    Ok(())
}
