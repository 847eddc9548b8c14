//! Services: endpoints, scaling, rollouts, rollbacks and persistent volumes.

use std::fs::File;

use anyhow::{Context, Result};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use tepui_testkit::{Prerequisite, require};
use tepui_tests::harness::{self, eventually, wait_for_text};

use crate::job_cluster::{JobCluster, TEPUI, expect_exit};

const WEB: &str = include_str!("../../../examples/jobs/web.toml");
const NO_DELAYS: &str =
    "shutdown_delay = '0s'\nrestart.delay = '10ms'\nupdate = { min_healthy_time = '0s', max_parallel = 2 }\n";

/// Requests `/` from every endpoint of `web`.
async fn fetch_pages(cluster: &JobCluster) -> Result<Vec<String>> {
    tepui_sdk::transport::install_crypto();
    let (client, mut pages) = (reqwest::Client::builder().no_proxy().build()?, Vec::new());
    for endpoint in cluster.json("endpoints web").await?.as_array().context("a list")? {
        assert_eq!(endpoint["host"], "127.0.0.1");
        let response = client.get(format!("http://127.0.0.1:{}/", endpoint["port"])).send().await?;
        pages.push(response.error_for_status()?.text().await?);
    }
    Ok(pages)
}

fn write_web(cluster: &JobCluster, prelude: &str) -> Result<()> {
    let text = WEB
        .replace("python3", &format!("{prelude}; exec python3"))
        .replace("$PORT_HTTP", "-b 127.0.0.1 $PORT_HTTP");
    cluster.write("web.toml", &(text.replace("{ http", "{ interval = '100ms', http") + NO_DELAYS))
}

fn summarize_plan(plan: &Value) -> Value {
    json!([plan["start"], plan["replace"], plan["stop"]])
}

#[tokio::test]
async fn a_service_is_updated_across_a_driver_kill_rolled_back_scaled_and_stopped() -> Result<()> {
    if !require(Prerequisite::Python) {
        return Ok(());
    }

    let cluster = JobCluster::start().await?;
    assert_eq!(cluster.json("status").await?, json!([]));
    write_web(&cluster, "printf one > index.html")?;
    assert_eq!(summarize_plan(&cluster.json("plan web.toml").await?), json!([3, 0, 0]));
    cluster.expect_failure("endpoints web", "job 'web' does not exist").await?;
    assert_eq!(cluster.run("run web.toml --wait").await?, "job web: version 1, 3/3 healthy\n");
    assert_eq!(fetch_pages(&cluster).await?, ["one"; 3]);
    assert_eq!(cluster.json("run web.toml").await?["changed"], false);
    let logs = cluster.spawn("logs web -f", File::create(cluster.path("log"))?.into())?;
    wait_for_text(&cluster.path("log"), "GET / HTTP").await?;

    write_web(&cluster, "echo second; until [ -e $DIR/go ]; do sleep 0.05; done; printf two > index.html")?;
    let plan = cluster.json("plan web.toml").await?;
    assert_eq!((&plan["changes"], summarize_plan(&plan)), (&json!(["command"]), json!([0, 3, 0])));
    let update = cluster.spawn("run web.toml --wait", std::process::Stdio::piped())?;
    wait_for_text(&cluster.path("log"), "| second").await?;
    cluster.kill_driver().await?;
    assert_eq!(fetch_pages(&cluster).await?, ["one"; 3]);
    cluster.write("go", "")?;
    expect_exit(update, 0).await?;
    assert_eq!(fetch_pages(&cluster).await?, ["two"; 3]);

    cluster.run("rollback web --wait").await?;
    cluster.run("scale web 5 --wait").await?;
    assert_eq!(fetch_pages(&cluster).await?, ["one"; 5]);
    cluster.run("stop web --wait").await?;
    assert_eq!(cluster.json("endpoints web").await?, json!([]));
    expect_exit(logs, 0).await.map(drop)
}

#[tokio::test]
async fn a_bad_version_is_rolled_back_without_touching_healthy_instances() -> Result<()> {
    if !require(Prerequisite::Python) {
        return Ok(());
    }

    let cluster = JobCluster::start().await?;
    write_web(&cluster, "exit 6")?;
    cluster.expect_failure("run web.toml --wait", "status 6").await?;
    write_web(&cluster, "printf good > index.html")?;
    cluster.run("run web.toml --wait").await?;
    let endpoints = cluster.json("endpoints web").await?;
    write_web(&cluster, "echo broken >&2; exit 7")?;
    cluster.expect_failure("run web.toml --wait", "status 7").await?;
    cluster.wait_for_output("status", "RUNNING").await?;
    assert_eq!(cluster.json("status web").await?["failed_version"], 3);
    assert_eq!(cluster.json("endpoints web").await?, endpoints);
    assert_eq!(fetch_pages(&cluster).await?, ["good"; 3]);
    assert!(cluster.run("logs web --all").await?.contains("| broken"));
    Ok(())
}

#[tokio::test]
async fn a_persistent_volume_outlives_a_crash_and_a_stop_but_not_a_purge() -> Result<()> {
    let cluster = JobCluster::start().await?;
    let job = "name = 'db'\nkind = 'service'\nrole = 'storage'\npersistent_volumes = [{ path = 'data', size = 8 }]
        command = 'echo >> data/starts; wc -l < data/starts >> $DIR/seen; mkdir $DIR/crashed || exec sleep 600'\n";
    cluster.write("db.toml", &format!("{job}{NO_DELAYS}"))?;
    for (starts, stop) in
        [(2, "stop db --wait"), (3, "stop db --purge --wait"), (4, "stop db --purge --wait")]
    {
        cluster.run("run db.toml").await?;
        cluster.wait_for_lines("seen", starts).await?;
        cluster.run(stop).await?;
    }
    assert_eq!(std::fs::read_to_string(cluster.path("seen"))?, "1\n2\n3\n1\n");
    cluster.expect_failure("status db", "job 'db' does not exist").await
}

#[tokio::test]
async fn an_instance_keeps_its_ports_and_its_data_through_a_typo_and_a_larger_volume() -> Result<()> {
    let cluster = JobCluster::start().await?;
    let write = |mem: &str, size_mb: u32| {
        let job = format!(
            "name = 'db'\nkind = 'service'\nrole = 'storage'\nresources = {{ cpus = 0.1, mem = '{mem}' }}
            persistent_volumes = [{{ path = 'data', size = {size_mb} }}]\nports = ['peer']\nfixed_ports = {{ sql = 5432 }}
            command = 'echo $PORT_SQL $PORT_PEER >> data/starts; cp data/starts $DIR/seen; exec sleep 600'\n"
        );
        cluster.write("db.toml", &format!("{job}{NO_DELAYS}"))
    };
    write("32MiB", 8)?;
    cluster.run("run db.toml --wait").await?;

    write("32TiB", 8)?;
    cluster.run("run db.toml").await?;
    cluster.wait_for_output("status db", "not enough mem").await?;

    write("48MiB", 16)?;
    cluster.run("run db.toml --wait").await?;
    cluster.wait_for_lines("seen", 2).await?;
    let starts = cluster.read_sorted_lines("seen");
    assert!(starts[0].starts_with("5432 ") && starts == [starts[0].clone(), starts[0].clone()], "{starts:?}");

    write("48MiB", 8)?;
    cluster.expect_failure("run db.toml", "cannot shrink to 8 MiB").await?;
    cluster.run("stop db --purge --wait").await.map(drop)
}

#[tokio::test]
async fn an_interrupted_maintenance_restores_its_window_and_a_canceled_drain_ends_its_wait() -> Result<()> {
    // The instance cannot leave the only agent.
    let cluster = JobCluster(Box::pin(harness::start(harness::stable_options(TEPUI, 1, 1))).await?);
    cluster.write(
        "db.toml",
        &format!("name = 'db'\nkind = 'service'\ncommand = 'exec sleep 600'\n{NO_DELAYS}"),
    )?;
    cluster.run("run db.toml --wait").await?;

    let operator = cluster.0.operator()?;
    let agent = operator.get_agents().await?.agents.remove(0).agent_info.and_then(|info| info.id);
    let agent = agent.context("an agent ID")?;
    let spawn = |line: &str| {
        let mut command = cluster.0.cluster.command();
        anyhow::Ok(command.args(line.split(' ')).stderr(File::create(cluster.path("errors"))?).spawn()?)
    };
    let has_printed = |text: &str| cluster.read_sorted_lines("errors").concat().contains(text);

    expect_exit(spawn("maintenance plan 127.0.0.1 --in 1hrs")?, 0).await?;
    let planned = operator.get_maintenance_schedule().await?;
    let down = spawn("maintenance down 127.0.0.1")?;
    eventually("the wait", || async { has_printed("waiting for the instances").then_some(()) }).await?;
    assert_ne!(operator.get_maintenance_schedule().await?, planned);
    kill(Pid::from_raw(i32::try_from(down.id().context("a PID")?)?), Signal::SIGINT)?;
    expect_exit(down, 1).await?;
    assert_eq!(operator.get_maintenance_schedule().await?, planned);

    let drain = spawn(&format!("agents drain {} --wait", agent.value()))?;
    eventually("the obstacle", || async { has_printed("Job db").then_some(()) }).await?;
    operator.reactivate_agent(agent).await?;
    expect_exit(drain, 1).await?;
    assert!(has_printed("the drain was canceled"));
    Ok(())
}
