//! Ordinary HTTP clients and web pages on a secure cluster: every master serves them, without a redirect.

mod tunnel;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context, Result, ensure};
use reqwest::{Method, RequestBuilder, Response};
use serde_json::{Value, json};
use tepui::cluster::Options;
use tepui_tests::harness::{self, TestCluster, WAIT_TIMEOUT};

use crate::harness::{TEPUI, User};

const OPERATOR: &str = "/tepui/v1/operator";
const PAGE: &str = "https://tools.example";
/// Differs from the masters' address.
const CLIENT_IP: [u8; 4] = [127, 0, 0, 2];

/// A client that has a name, as curl and Python's libraries do, and follows no redirect.
struct Client {
    http: reqwest::Client,
    masters: Vec<String>,
    token: String,
}

impl Client {
    fn new(test: &TestCluster) -> Result<Self> {
        tepui_sdk::transport::install_crypto();
        let builder = reqwest::Client::builder().tls_danger_accept_invalid_certs(true).no_proxy();
        let builder = builder.user_agent("curl/8").local_address(std::net::IpAddr::from(CLIENT_IP));
        let http = builder.redirect(reqwest::redirect::Policy::none()).timeout(WAIT_TIMEOUT).build()?;
        Ok(Self { http, masters: test.cluster.masters(), token: User::admin(test)?.token })
    }

    fn anonymous(&self, master: usize, method: Method, path: &str) -> RequestBuilder {
        self.http.request(method, format!("https://{}{path}", self.masters[master]))
    }

    fn request(&self, master: usize, method: Method, path: &str) -> RequestBuilder {
        self.anonymous(master, method, path).bearer_auth(&self.token)
    }

    async fn post(&self, master: usize, path: &str, body: Value) -> Result<Value> {
        Ok(expect(200, self.request(master, Method::POST, path).json(&body)).await?.json().await?)
    }

    async fn wait_until_ready(&self, master: usize) -> Result<()> {
        let probe = || expect(200, self.anonymous(master, Method::GET, "/tepui/v1/health/ready"));
        harness::eventually("a ready master", || async { probe().await.ok().map(drop) }).await
    }
}

async fn expect(status: u16, request: RequestBuilder) -> Result<Response> {
    let response = request.send().await?;
    let actual = response.status();
    ensure!(actual == status, "{} got {actual}: {}", response.url().clone(), response.text().await?);
    Ok(response)
}

#[tokio::test(flavor = "multi_thread")]
async fn every_master_serves_a_client_with_a_valid_token() -> Result<()> {
    let mut options = Options { secure: true, ..harness::stable_options(TEPUI, 3, 0) };
    options.master_args.push(format!("--allow-origin={PAGE}"));
    let mut test = harness::start(options).await?;
    let client = Client::new(&test)?;
    let leader = test.cluster.wait_for_leader(WAIT_TIMEOUT).await?;
    let standby = (leader + 1) % 3;

    for master in 0..3 {
        client.wait_until_ready(master).await?;
        let status = if master == leader { 200 } else { 503 };
        expect(status, client.anonymous(master, Method::GET, "/tepui/v1/health/leader")).await?;

        let cpus = json!({"name": "cpus", "type": "SCALAR", "scalar": {"value": 0.1}});
        let spec = json!({"name": "clock", "command": {"value": "sleep 60"}, "resources": [cpus]});
        let call = json!({"type": "SUBMIT_DRIVER", "submit_driver": {"spec": spec}});
        assert_eq!(client.post(master, OPERATOR, call).await?["submit_driver"]["created"], master == 0);
    }
    expect(307, client.request(standby, Method::GET, "/state")).await?;

    check_audit(&test, &client, leader, standby).await?;
    check_refusals(&client, standby).await?;
    check_origins(&client, standby).await?;
    tunnel::check_guards(&client, leader, standby).await?;
    check_artifacts(&mut test, &client, leader, standby).await
}

/// The leader records the client of a forwarded call, and believes no address that a client claims.
async fn check_audit(test: &TestCluster, client: &Client, leader: usize, standby: usize) -> Result<()> {
    for (master, user) in [(standby, "forwarded-user"), (leader, "direct-user")] {
        let request = client.request(master, Method::POST, "/tepui/v1/security/tokens");
        let request = request.header("tepui-forwarded-for", "192.0.2.1 99999999999999 00");
        expect(200, request.json(&json!({"kind": "user", "user": user, "preset": "reader"}))).await?;

        let log = harness::wait_for_text(&test.cluster.master_dir(leader).join("audit.log"), user).await?;
        let line: Value =
            serde_json::from_str(log.lines().find(|line| line.contains(user)).context("a line")?)?;
        assert_eq!([&line["principal"], &line["client"]], ["admin", "127.0.0.2"], "{line}");
    }
    Ok(())
}

async fn check_refusals(client: &Client, standby: usize) -> Result<()> {
    let renew = json!({"type": "RENEW_LEASE", "renew_lease": {"name": "clock", "generation": 1}});
    let request = client.anonymous(standby, Method::POST, OPERATOR).header("tepui-driver-token", "replaced");
    assert_eq!(expect(401, request.json(&renew)).await?.headers()["tepui-error-class"], "FENCED");

    // Far above the window of an HTTP/2 stream, so it can be sent to its end only if the master reads it.
    const CHUNKS: usize = 64;
    const CHUNK_BYTES: usize = 64 << 10;
    let sent = Arc::new(AtomicUsize::new(0));
    let counter = sent.clone();
    let chunks = (0..CHUNKS).map(move |_| {
        counter.fetch_add(1, Ordering::Relaxed);
        std::io::Result::Ok(vec![b' '; CHUNK_BYTES])
    });
    let request =
        client.anonymous(standby, Method::POST, OPERATOR).header("content-length", CHUNKS * CHUNK_BYTES);
    let response =
        expect(401, request.body(reqwest::Body::wrap_stream(futures::stream::iter(chunks)))).await?;
    assert_eq!((response.version(), sent.load(Ordering::Relaxed)), (reqwest::Version::HTTP_2, CHUNKS));
    Ok(())
}

async fn check_origins(client: &Client, standby: usize) -> Result<()> {
    let preflight = client.anonymous(standby, Method::OPTIONS, "/tepui/v1/jobs/a").header("origin", PAGE);
    let preflight = preflight.header("access-control-request-method", "DELETE");
    let permitted = expect(204, preflight.header("access-control-request-headers", "authorization")).await?;
    assert_eq!(permitted.headers()["access-control-allow-methods"], "DELETE");
    assert_eq!(permitted.headers()["access-control-allow-headers"], "authorization");

    let kill = json!({"type": "KILL_DRIVER", "kill_driver": {"name": "clock"}});
    let call_from =
        |origin| client.request(standby, Method::POST, OPERATOR).header("origin", origin).json(&kill);
    for origin in ["https://tools.example.net", "http://tools.example", "https://tools.example:8443", "null"]
    {
        assert!(!expect(403, call_from(origin)).await?.headers().contains_key("access-control-allow-origin"));
    }

    let response = expect(200, call_from(PAGE)).await?;
    assert_eq!(response.headers()["access-control-allow-origin"], PAGE);
    assert_eq!(response.headers()["access-control-allow-credentials"], "true");
    assert!(response.headers()["access-control-expose-headers"].to_str()?.contains("tepui-leader"));

    let refused =
        expect(401, client.anonymous(standby, Method::GET, "/tepui/v1/jobs").header("origin", PAGE)).await?;
    assert_eq!(refused.headers()["access-control-allow-origin"], PAGE);
    Ok(())
}

/// A master that has missed an upload serves it all the same.
async fn check_artifacts(
    test: &mut TestCluster,
    client: &Client,
    leader: usize,
    standby: usize,
) -> Result<()> {
    let to_path = |content: &[u8]| {
        let hash: String = tepui_tls::digest(content).map(|byte| format!("{byte:02x}")).concat();
        format!("/tepui/v1/artifacts/{hash}")
    };
    let content = vec![7; 1 << 20];
    let path = to_path(&content);

    test.cluster.kill_master(standby);
    expect(200, client.request(leader, Method::PUT, &path).body(content.clone())).await?;
    test.cluster.start_master(standby)?;
    client.wait_until_ready(standby).await?;

    expect(410, client.request(standby, Method::GET, &path).header("tepui-standby", "redirect")).await?;
    assert!(expect(200, client.request(standby, Method::GET, &path)).await?.bytes().await? == content);
    expect(200, client.request(standby, Method::POST, &path)).await?;
    for method in [Method::GET, Method::POST] {
        expect(410, client.request(standby, method, &to_path(b"absent"))).await?;
    }
    Ok(())
}
