//! Storage compatibility of secure clusters: the CA, tokens, an agent's identity, secrets and a driver's submitter of
//! earlier builds work in this build. The keys in the fixtures were generated for them and protect nothing.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use anyhow::Context;
use tepui_sdk::tepui::operator::{Driver, DriverState};
use tepui_tests::harness::{self, TestCluster, WAIT_TIMEOUT};

use super::archive::{pack, unpack};
use super::{fixtures, previous_build};
use crate::TEPUI;

const FIXTURE: &str = "secure-cluster.gz";

fn options(executable: &str) -> tepui::cluster::Options {
    let mut options = harness::options(executable, 1, 1);
    options.master_args.extend(["--raft-snapshot-entries".to_owned(), "20".to_owned()]);
    tepui::cluster::Options { secure: true, ..options }
}

async fn run(test: &TestCluster, arguments: &[&str]) -> anyhow::Result<String> {
    let output =
        tokio::time::timeout(WAIT_TIMEOUT, test.cluster.command().args(arguments).output()).await??;
    anyhow::ensure!(output.status.success(), "{arguments:?}: {output:?}\n{}", test.cluster.log_tails());
    Ok(String::from_utf8(output.stdout)?)
}

async fn wait_for_driver(test: &TestCluster, name: &str, generation: u64) -> anyhow::Result<Driver> {
    let operator = test.operator()?;
    harness::eventually("the driver", || async {
        let driver = operator.get_drivers(Some(name)).await.ok()?.pop()?;
        (driver.generation() >= generation && driver.state() == DriverState::DriverRunning).then_some(driver)
    })
    .await
}

/// Adds a user, a secret and a driver of this name.
async fn populate(test: &TestCluster, name: &str) -> anyhow::Result<()> {
    let value = test.cluster.dir().join("value");
    fs::write(&value, format!("{name} value"))?;
    test.cluster.create_token(&["--user", name, "--preset", "submitter"]).await?;
    run(test, &["secret", "set", name, "--from-file", &value.display().to_string()]).await?;
    run(test, &["submit", "--name", name, "--secret", name, "--", "exec sleep 1000"]).await?;
    wait_for_driver(test, name, 1).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "writes a fixture into the source tree"]
async fn record() -> anyhow::Result<()> {
    let mut test = harness::start(options(&previous_build())).await?;
    populate(&test, "early").await?;
    let snapshots = test.cluster.master_dir(0).join("raft").join("snapshots");
    harness::eventually("a snapshot", || async {
        test.cluster.create_token(&["--agent"]).await.ok()?;
        fs::read_dir(&snapshots).ok()?.next().map(drop)
    })
    .await?;
    populate(&test, "late").await?;
    test.cluster.stop_master(0, WAIT_TIMEOUT).await?;
    test.cluster.kill_agent_host(0);
    let parts =
        ["master-1/raft", "master-1/security", "master-1/admin.toml", "agent-1/meta", "agent-1/security"];
    Ok(fs::write(super::recording_dir()?.join(FIXTURE), pack(test.cluster.dir(), &parts)?)?)
}

#[tokio::test(flavor = "multi_thread")]
async fn secure_work_directories_of_every_earlier_build_open() -> anyhow::Result<()> {
    for archive in fixtures(FIXTURE)? {
        let mut test = harness::prepare(options(TEPUI))?;
        unpack(&archive, test.cluster.dir())?;
        fs::set_permissions(test.cluster.client_file(), fs::Permissions::from_mode(0o600))?;
        // The agent has no join token, so it needs its stored key.
        test.cluster.start_master(0)?;
        test.cluster.start_agent(0)?;
        test.wait_for_agents(1).await.with_context(|| archive.display().to_string())?;
        let output =
            run(&test, &["run", "--secret", "early", "--secret", "late", "echo $EARLY, $LATE"]).await?;
        assert_eq!(output, "early value, late value\n");
        let tokens = run(&test, &["token", "list"]).await?;
        for name in ["early", "late"] {
            assert!(tokens.contains(name), "{tokens}");
            assert_eq!(wait_for_driver(&test, name, 2).await?.spec.unwrap_or_default().principal(), "admin");
            run(&test, &["kill-driver", name]).await?;
        }
    }
    Ok(())
}
