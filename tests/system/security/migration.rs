//! Streams stay exact while their cluster is secured, its CA is rotated and its processes are killed.

use std::fs;

use anyhow::Context;
use serde_json::Value;
use tepui_testkit::{EACH_ONCE, Prerequisite, recount, require};
use tepui_tests::harness::{self, TestCluster, eventually};
use tokio::process::Command;

use crate::harness::{TEPUI, User, https, run};

const JOB: &str = "numbers";

async fn tepui(test: &TestCluster, arguments: &[&str]) -> anyhow::Result<String> {
    run(test.cluster.command(), arguments).await.with_context(|| test.cluster.log_tails())
}

/// Returns the generation of the last write to the job's register, and the number of committed records.
async fn progress(test: &TestCluster) -> Option<(u64, u64)> {
    let stored = test.operator().ok()?.state_get(JOB, tepui_streaming::register::REGISTER_KEY).await.ok()?;
    let register: Value = serde_json::from_slice(stored.value()).ok()?;
    register["generation"].as_u64().zip(register["totals"]["records"].as_u64())
}

/// Waits until this generation of the driver has committed more records.
async fn wait_for_commit(test: &TestCluster, generation: u64) -> anyhow::Result<()> {
    let records = async || progress(test).await.filter(|now| now.0 == generation).map(|now| now.1);
    let before = eventually("the driver's generation", || Box::pin(records())).await?;
    let more = eventually("a commit", || async { Box::pin(records()).await.filter(|now| *now > before) });
    more.await.map(drop).with_context(|| test.cluster.log_tails())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_stays_exact_from_off_to_strict_and_through_a_ca_rotation() -> anyhow::Result<()> {
    if !require(Prerequisite::Python) {
        return Ok(());
    }

    let mut test = harness::start(harness::stable_options(TEPUI, 3, 2)).await?;
    let root = test.cluster.dir().display().to_string();
    let (job, key) = (format!("{root}/job.toml"), format!("{root}/sealing.key"));
    let text = format!(
        "name = '{JOB}'
        source = {{ kind = 'generator', records_per_second = 200 }}
        sink = {{ kind = 'files', path = '{root}/out' }}
        checkpoint.path = '{root}/state'
        batch.interval_ms = 200"
    );
    fs::write(&job, text)?;
    tepui(&test, &["submit", &job]).await?;
    wait_for_commit(&test, 1).await?;

    tepui(&test, &["security", "create-key", &key]).await?;
    for master in 0..3 {
        tepui_tls::write_private(
            &test.cluster.master_dir(master).join("security/sealing.key"),
            &fs::read(&key)?,
        )?;
    }
    let admin = test.cluster.client_file().display().to_string();
    tepui(
        &test,
        &["security", "enable", "--key-file", &key, "--write-client-file", &admin, "--timeout", "100s"],
    )
    .await?;
    wait_for_commit(&test, 1).await?;
    let agents_have_joined = async || {
        let status = tepui(&test, &["security", "status", "--output", "json"]).await.ok()?;
        let blockers = serde_json::from_str::<Value>(&status).ok()?["blockers"].to_string();
        (blockers.contains(JOB) && !blockers.contains("\"agent ")).then_some(())
    };
    eventually("the driver, but no agent, to block `strict`", || Box::pin(agents_have_joined())).await?;
    tepui(&test, &["restart-driver", JOB]).await?;
    wait_for_commit(&test, 2).await?;
    let alice = User::create(&test, "alice", &["--preset", "submitter"]).await?;
    let command = ["submit", "--name", "rooted", "--user", "root", "--", "sleep", "1000"];
    alice.run(&command).await?;
    assert!(
        tepui(&test, &["security", "status"]).await?.contains("driver rooted could not be launched again")
    );
    tepui(&test, &["kill-driver", "rooted"]).await?;
    tepui(&test, &["security", "strict", "--quiet-period", "2s", "--timeout", "100s"]).await?;
    wait_for_commit(&test, 2).await?;
    let http = https()?;
    for server in [test.cluster.masters(), test.cluster.agents()].concat() {
        let status = async || Some(http.get(format!("https://{server}/flags")).send().await.ok()?.status());
        eventually("a 401", || async { status().await.filter(|status| *status == 401) }).await?;
    }

    let old_ca = tepui(&test, &["ca", "show"]).await?;
    tepui(&test, &["ca", "rotate"]).await?;
    assert!(!tepui(&test, &["ca", "show"]).await?.contains(old_ca.trim()));
    // The driver knows only the old CA, and now has to make new connections.
    let leader = test.cluster.wait_for_leader(harness::WAIT_TIMEOUT).await?;
    test.cluster.kill_master(leader);
    wait_for_commit(&test, 2).await?;
    test.wait_for_agents(2).await?;

    tepui(&test, &["stream", "stop", JOB]).await?;
    let (_, records) = progress(&test).await.context("the register")?;
    let verdict = recount("records", &test.cluster.dir().join("out"), 1, records);
    assert_eq!(verdict, EACH_ONCE);
    Ok(())
}

#[tokio::test]
#[ignore = "uses production election timers; part of `.ci/full security`"]
async fn the_demo_passes_on_a_secure_cluster() -> anyhow::Result<()> {
    let _lock = harness::MachineLock::exclusive()?;
    let output = run(Command::new(TEPUI), &["demo", "--secure"]).await?;
    assert!(output.contains("dashboard: https://"), "{output}");
    assert!(output.ends_with("27004 records in, 27004 counted, 0 lost, 0 duplicated\n"), "{output}");
    Ok(())
}
