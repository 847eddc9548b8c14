//! A service under steady requests, behind Traefik or, without it, a client that follows the endpoints.

use std::cell::RefCell;
use std::fs;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::Value;
use tepui::cluster::LocalCluster;
use tepui_sdk::v1::AgentId;
use tepui_sdk::v1::master::call::DrainAgent;
use tepui_testkit::{
    Prerequisite, child_process, find_program, require, require_found, reserve_port, run_command,
};
use tepui_tests::harness::{self, WAIT_TIMEOUT, eventually};
use tokio::process::{Child, Command};

const REQUEST_INTERVAL: Duration = Duration::from_millis(10);

async fn run(cluster: &LocalCluster, arguments: &[&str]) -> Result<()> {
    run_command(cluster.command().args(arguments)).await?.ensure_success().map(drop)
}

/// Submits a service whose instances respond with the version and their sandbox.
async fn deploy(cluster: &LocalCluster, version: &str, flags: &[&str]) -> Result<()> {
    let job = format!(
        r#"name = "web"
kind = "service"
count = 3
command = "echo {version} $PWD > index.html; exec python3 -m http.server -b 127.0.0.1 $PORT_HTTP"
ports = ["http"]
routes = {{ http = "PathPrefix(`/`)" }}
health = {{ http = "/" }}
spread = ["hostname"]
update = {{ max_parallel = 2 }}
"#
    );
    let path = cluster.dir().join("web.toml").display().to_string();
    fs::write(&path, job)?;
    run(cluster, &[&["job", "run", &path], flags].concat()).await
}

/// Sends requests to the service, without retries.
struct LoadBalancer {
    http: reqwest::Client,
    endpoints_url: String,
    traefik: Option<(Child, u16)>,
}

impl LoadBalancer {
    fn start(master: &str, traefik: Option<&Path>) -> Result<Self> {
        let (endpoints_url, port) = (format!("http://{master}/tepui/v1/endpoints"), reserve_port());
        let child = traefik.map(|program| {
            Command::from(child_process::command(program))
                .args(["--global.checkNewVersion=false", "--global.sendAnonymousUsage=false"])
                .args(["--providers.http.pollInterval=500ms", "--providers.providersThrottleDuration=100ms"])
                .arg(format!("--providers.http.endpoint={endpoints_url}/traefik"))
                .arg(format!("--entryPoints.web.address=127.0.0.1:{port}"))
                .stdout(Stdio::null())
                .kill_on_drop(true)
                .spawn()
        });
        let http = reqwest::Client::builder().no_proxy().timeout(WAIT_TIMEOUT).build()?;
        Ok(Self { http, endpoints_url, traefik: child.transpose()?.map(|child| (child, port)) })
    }

    async fn get(&self, url: &str) -> Result<String> {
        Ok(self.http.get(url).send().await?.error_for_status()?.text().await?)
    }

    async fn request(&self, number: usize) -> Result<String> {
        let port = match &self.traefik {
            Some((_, port)) => port.to_string(),
            None => {
                let endpoints: Vec<Value> = serde_json::from_str(&self.get(&self.endpoints_url).await?)?;
                endpoints[number.checked_rem(endpoints.len()).context("no endpoint")?]["port"].to_string()
            }
        };
        self.get(&format!("http://127.0.0.1:{port}/")).await
    }
}

#[tokio::test]
async fn no_request_fails_during_an_update_a_drain_and_a_leader_kill() -> Result<()> {
    if !require(Prerequisite::Python) {
        return Ok(());
    }
    let mut options = harness::options(env!("CARGO_BIN_EXE_tepui-under-test"), 3, 3);
    for _ in 0..3 {
        let ports = [(); 6].map(|()| reserve_port()).map(|port| format!("{port}-{port}")).join(",");
        options.agent_variants.push((format!("cpus:4;mem:2048;disk:1024;ports:[{ports}]"), Vec::new()));
    }
    let mut test = harness::start(options).await?;
    let cluster = &mut test.cluster;
    deploy(cluster, "v1", &["--wait"]).await?;
    let leader = cluster.wait_for_leader(WAIT_TIMEOUT).await?;
    let traefik = require_found("Traefik (.ci/peers traefik)", find_program("traefik"));
    let balancer = LoadBalancer::start(&cluster.masters()[(leader + 1) % 3], traefik.as_deref())?;
    eventually("a first response", || async { balancer.request(0).await.ok() }).await?;

    let responses = RefCell::new(Vec::new());
    let load = async {
        let mut ticks = tokio::time::interval(REQUEST_INTERVAL);
        for number in 0.. {
            ticks.tick().await;
            let response = balancer.request(number).await.with_context(|| format!("request {number}"))?;
            responses.borrow_mut().push(response);
        }
        anyhow::Ok(())
    };
    let disrupt = async {
        deploy(cluster, "v2", &[]).await?;
        let find_new = || async { responses.borrow().iter().find(|text| text.starts_with("v2")).cloned() };
        let first = eventually("the new version", find_new).await?;
        let agent = first.split('/').skip_while(|part| *part != "slaves").nth(1).context("an agent ID")?;
        // `tepui agents drain` would return only after the move, and the election must interrupt it.
        let agent_id = Some(AgentId { value: Some(agent.to_owned()) });
        cluster.operator()?.drain_agent(DrainAgent { agent_id, ..DrainAgent::default() }).await?;
        cluster.kill_master(leader);
        let cluster = &*cluster;
        eventually("three new instances on the other agents, and no other", || async {
            let mut recent: Vec<_> = responses.borrow().iter().rev().take(30).cloned().collect();
            recent.sort();
            recent.dedup();
            let is_new = |text: &String| text.starts_with("v2") && !text.contains(agent);
            (recent.len() == 3 && recent.iter().all(is_new)).then_some(())?;
            let url = format!("http://{}/tasks", cluster.masters()[cluster.leader().await?]);
            let tasks: Value = serde_json::from_str(&balancer.get(&url).await.ok()?).ok()?;
            let is_instance = |task: &&Value| task["discovery"].is_object() && task["state"] != "TASK_KILLED";
            (tasks["tasks"].as_array()?.iter().filter(is_instance).count() == 3).then_some(())
        })
        .await?;
        let count = responses.borrow().len();
        eventually("further responses", || async { (responses.borrow().len() > count + 30).then_some(()) })
            .await
    };
    tokio::select! {
        failed = load => failed?,
        done = Box::pin(disrupt) => done?,
    }
    eprintln!("{} requests; through Traefik: {}", responses.borrow().len(), balancer.traefik.is_some());
    Ok(())
}
