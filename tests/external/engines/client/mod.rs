//! The Java client against a real cluster that requires authentication, without an engine. `Probe.java` has the checks
//! of the client; this side injects the faults and checks the commands.

mod plugin;

use std::path::Path;

use anyhow::Context;
use serde_json::Value;
use tepui::cluster::LocalCluster;
use tepui_testkit::{Prerequisite, require, run_command};
use tepui_tests::harness::{WAIT_TIMEOUT, eventually, prepare, stable_options, wait_for_followers};
use tokio::process::Command;

use crate::harness::{executable, source};

const JVM_OPTIONS: &str = "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC -Xmx128m";
const WEB_UI: &str = "http://probe.invalid:4040";

/// Returns a command's standard output, or its standard error as an error.
async fn output(command: &mut Command) -> anyhow::Result<String> {
    let output = run_command(command).await?;
    anyhow::ensure!(output.status.success(), output.stderr);
    Ok(output.stdout)
}

async fn tepui(cluster: &LocalCluster, args: &[&str]) -> anyhow::Result<String> {
    let mut command = Command::new(executable());
    command.env("TEPUI_MASTERS", cluster.masters().join(","));
    command.envs([("TEPUI_PRINCIPAL", "alice"), ("TEPUI_SECRET", "secret")]);
    output(command.args([args[0], "--timeout=2mins"]).args(&args[1..])).await
}

/// Waits for a condition on the JSON output of `tepui drivers`. Fails as soon as a check of the probe has failed.
async fn wait_for(cluster: &LocalCluster, what: &str, holds: impl Fn(&Value) -> bool) -> anyhow::Result<()> {
    let held = eventually(what, || async {
        let text = tepui(cluster, &["drivers", "probe", "-o", "json"]).await.ok()?;
        let has_failed = text.contains("exited with status 1") || text.contains("DRIVER_FAILED");
        (has_failed || holds(&serde_json::from_str(&text).ok()?)).then_some(!has_failed)
    });
    if !held.await.unwrap_or(false) {
        for generation in ["--generation=1", "--generation=2"] {
            let log = tepui(cluster, &["logs", "probe", "--stderr", generation]).await;
            eprintln!("{}", log.unwrap_or_else(|error| error.to_string()));
        }
        anyhow::bail!("failed while waiting for {what}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Spark and Flink; see .ci/full smoke"]
async fn a_driver_survives_a_killed_leader_a_paused_leader_and_its_own_restart() -> anyhow::Result<()> {
    if !require(Prerequisite::Engines) {
        return Ok(());
    }
    let scratch = tempfile::tempdir()?;
    let dir = scratch.path().to_str().context("the temporary directory is not UTF-8")?;
    std::fs::write(format!("{dir}/credentials"), "alice secret\n")?;
    let mut options = stable_options(&executable(), 3, 1);
    options.resources =
        "cpus:8;cpus(etl):0.2;mem:4096;ports:[24000-24100];ports(etl):[24200-24200]".to_owned();
    options.master_args.extend([
        format!("--credentials={dir}/credentials"),
        "--authenticate-http-readwrite".to_owned(),
        "--authenticate-http-frameworks".to_owned(),
    ]);
    let mut prepared = prepare(options)?;
    let cluster = &mut prepared.cluster;
    (0..3).try_for_each(|index| cluster.start_master(index))?;
    cluster.agent_environment(0).push(("JAVA_TOOL_OPTIONS".to_owned(), JVM_OPTIONS.to_owned()));
    cluster.start_agent(0)?;

    let mut javac = Command::new("javac");
    javac.current_dir(source("framework-sdk/jvm/client")).env("JAVA_TOOL_OPTIONS", JVM_OPTIONS);
    javac.args(["--release", "11", "-sourcepath", "src:test", "-d", dir]);
    output(javac.arg(source("tests/external/engines/client/Probe.java"))).await?;
    wait_for_followers(cluster).await?;
    // Drivers get a register token once the leader has raised the feature level.
    wait_for_feature_level(cluster).await?;
    let flags = ["submit", "--name=probe", "--lease=2mins", "--max-restarts=1", "--resources=cpus:1;mem:512"];
    tepui(cluster, &[&flags[..], &["--", "java", "-cp", dir, "tepui.client.Probe", dir]].concat()).await?;

    check_commands(cluster).await?;
    inject_faults(cluster, scratch.path()).await
}

async fn wait_for_feature_level(cluster: &LocalCluster) -> anyhow::Result<()> {
    let http = reqwest::Client::builder().no_proxy().timeout(WAIT_TIMEOUT).build()?;
    eventually("the cluster's feature level", || async {
        let request = http.post(format!("http://{}/tepui/v1/operator", cluster.masters()[0]));
        let request =
            request.basic_auth("alice", Some("secret")).json(&serde_json::json!({"type": "GET_RAFT"}));
        let response: Value = request.send().await.ok()?.json().await.ok()?;
        (response["get_raft"]["cluster_feature_level"] == response["get_raft"]["feature_level"]).then_some(())
    })
    .await
}

async fn check_commands(cluster: &LocalCluster) -> anyhow::Result<()> {
    wait_for(cluster, "the link", |json| json["web_ui_urls"]["tepui-driver-probe"] == WEB_UI).await?;
    for args in [&["drivers"][..], &["explain", "probe"]] {
        let text = tepui(cluster, args).await?;
        assert!(text.contains(&format!("web UI: {WEB_UI}")), "{text}");
    }
    tepui(cluster, &["submit", "--name=big", "--resources=cpus:64", "--", "true"]).await?;
    let error =
        tepui(cluster, &["explain", "big"]).await.err().context("a queued driver has no framework")?;
    assert!(error.to_string().contains("waiting for an agent with cpus:64"), "{error}");
    tepui(cluster, &["kill-driver", "big"]).await.map(drop)
}

async fn inject_faults(cluster: &mut LocalCluster, requests: &Path) -> anyhow::Result<()> {
    let (kill, pause) = (requests.join("kill"), requests.join("pause"));
    wait_for(cluster, "the first tasks", |_| kill.exists()).await?;
    let first = cluster.wait_for_leader(WAIT_TIMEOUT).await?;
    cluster.kill_master(first);
    std::fs::remove_file(kill)?;

    wait_for(cluster, "the recovery from a killed leader", |_| pause.exists()).await?;
    cluster.start_master(first)?;
    wait_for_followers(cluster).await?;
    cluster.pause_master(cluster.wait_for_leader(WAIT_TIMEOUT).await?);
    std::fs::remove_file(pause)?;

    wait_for(cluster, "generation 2 to finish", |json| json["drivers"][0]["state"] == "DRIVER_FINISHED").await
}
