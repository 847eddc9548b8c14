//! Problems and their ends reach webhooks: a receiver in the test, and the real Alertmanager.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use anyhow::Result;
use axum::extract::State;
use axum::http::{StatusCode, Uri};
use bytes::Bytes;
use serde_json::Value;
use tepui_std_ext::sync::lock;
use tepui_testkit::{BackgroundProcess, child_process, find_program, require_found, reserve_port};
use tepui_tests::harness::{self, eventually};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use super::{MonitoredCluster, get, list};

const FAILING_JOB: &str = "name = 'load'\nkind = 'batch'\ncommand = 'false'\nretries = 0";
const URL_TOKEN: &str = "hush-hush-hush";

#[derive(Default)]
struct Receiver {
    /// The webhook, kind and status of each problem that it has accepted.
    accepted: Mutex<Vec<String>>,
    /// Until then, the webhook `flaky` gets no response.
    is_repaired: AtomicBool,
}

impl Receiver {
    async fn wait_for(&self, line: &str) -> Result<()> {
        eventually(line, || async { self.has(line).then_some(()) }).await
    }

    fn has(&self, start: &str) -> bool {
        lock(&self.accepted).iter().any(|line| line.starts_with(start))
    }
}

async fn receive(State(receiver): State<Arc<Receiver>>, uri: Uri, body: Bytes) -> StatusCode {
    assert!(uri.path().ends_with(URL_TOKEN));
    let body: Value = serde_json::from_slice(&body).expect("JSON");
    if body["webhook"] == "flaky" && !receiver.is_repaired.load(Ordering::Relaxed) {
        return std::future::pending().await;
    }

    for problem in list(&body["problems"]) {
        let parts = [&body["webhook"], &problem["kind"], &problem["status"]];
        lock(&receiver.accepted).push(parts.map(|part| part.as_str().unwrap_or_default()).join(" "));
    }
    StatusCode::OK
}

#[tokio::test]
async fn a_failure_and_its_end_reach_its_role_through_a_failover_and_a_hung_receiver() -> Result<()> {
    let receiver = Arc::new(Receiver::default());
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}/{URL_TOKEN}\r\n", listener.local_addr()?);
    let router = axum::Router::new().fallback(receive).with_state(receiver.clone());
    let mut server = JoinSet::new();
    server.spawn(async move { axum::serve(listener, router).await });

    let site = MonitoredCluster::start().await?;
    site.write("url", &url)?;
    for webhook in ["ops", "etl --role etl", "flaky --role etl", "web --role web"] {
        site.run(&format!("webhook set {webhook} --from-file url")).await?;
    }
    let reader = site.create_user("reader", "--preset reader").await?;
    assert!(get(&reader, "/tepui/v1/webhooks").await.is_err());

    site.write("load.toml", FAILING_JOB)?;
    site.run("job run load.toml --role etl").await?;
    receiver.wait_for("etl job_failed firing").await?;
    receiver.wait_for("ops job_failed firing").await?;

    eventually("another leader", || async { site.run("raft transfer").await.ok() }).await?;
    let problem = site.wait_for_problem("webhook_failed", "Webhook flaky gets no notifications").await?;
    receiver.wait_for("ops webhook_failed firing").await?;
    assert!(!receiver.has("etl job_failed resolved"));

    site.run("raft backup backup").await?;
    let backup = String::from_utf8_lossy(&fs::read(site.test.cluster.dir().join("backup"))?).into_owned();
    for text in [backup, problem.to_string(), site.run("webhook list --output json").await?] {
        assert!(text.contains("flaky") && !text.contains(URL_TOKEN));
    }

    site.write("load.toml", &FAILING_JOB.replace("false", "true"))?;
    site.run("job run load.toml --role etl").await?;
    receiver.is_repaired.store(true, Ordering::Relaxed);
    site.run("webhook test flaky").await?;
    for line in ["etl job_failed resolved", "flaky job_failed resolved", "ops webhook_failed resolved"] {
        receiver.wait_for(line).await?;
    }
    assert!(!receiver.has("web "));
    Ok(())
}

#[tokio::test]
async fn alertmanager_fires_and_resolves_a_problem() -> Result<()> {
    let Some(program) = require_found("Alertmanager (.ci/alertmanager)", find_program("alertmanager")) else {
        return Ok(());
    };
    let options = harness::stable_options(env!("CARGO_BIN_EXE_tepui-under-test"), 1, 1);
    let test = Box::pin(harness::start(options)).await?;
    harness::wait_for_feature_level(&test.cluster).await?;
    let dir = test.cluster.dir();

    let address = format!("127.0.0.1:{}", reserve_port());
    fs::write(dir.join("alertmanager.yml"), "route: {receiver: none}\nreceivers: [{name: none}]")?;
    let mut command = child_process::command(&program);
    command.current_dir(dir).arg(format!("--web.listen-address={address}"));
    command.args(["--config.file=alertmanager.yml", "--storage.path=alerts", "--cluster.listen-address="]);
    let _server = BackgroundProcess::start_server(command, dir.join("alertmanager.out"), || {
        std::net::TcpStream::connect(&address)
    })?;

    tepui_tls::install_crypto();
    let client = reqwest::Client::builder().no_proxy().build()?;
    let url = format!("http://{address}/api/v2/alerts?filter=alertname%3Djob_failed");
    let list_alerts = || async { client.get(&url).send().await.ok()?.json::<Vec<Value>>().await.ok() };

    fs::write(dir.join("url"), format!("http://{address}"))?;
    fs::write(dir.join("load.toml"), FAILING_JOB)?;
    test.run(&["webhook", "set", "ops", "--format", "alertmanager", "--from-file", "url"]).await?;
    test.run(&["webhook", "test", "ops"]).await?;
    test.run(&["job", "run", "load.toml", "--role", "etl"]).await?;

    let alert = eventually("the alert", || async { list_alerts().await?.pop() }).await?;
    assert_eq!(alert["labels"]["role"], "etl");
    assert_eq!(alert["annotations"]["summary"], "Job load has failed");

    test.run(&["dismiss", "load"]).await?;
    eventually("its end", || async { list_alerts().await?.is_empty().then_some(()) }).await
}
