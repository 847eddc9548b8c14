//! Access to a secure master: dashboard sessions, plain clients, the sandbox relay, revocation and the audit log.

use anyhow::{Context, Result};
use reqwest::{Method, RequestBuilder, Response};
use serde_json::{Value, json};
use tepui::cluster::Options;
use tepui_tests::harness::{self, TestCluster};

use crate::harness::{TEPUI, User, https, task_user};

const SESSION: &str = "/tepui/v1/auth/session";
const EVENTS: &str = "/tepui/v1/events";

fn request(test: &TestCluster, method: Method, path: &str) -> Result<RequestBuilder> {
    Ok(https()?.request(method, format!("https://{}{path}", test.cluster.masters()[0])))
}

fn with_json(request: RequestBuilder, body: &Value) -> RequestBuilder {
    request.header("content-type", "application/json").body(body.to_string())
}

async fn expect(status: u16, request: RequestBuilder) -> Result<Response> {
    let response = request.send().await?;
    if response.status() != status {
        anyhow::bail!(
            "{} got {}, not {status}: {}",
            response.url().clone(),
            response.status(),
            response.text().await?
        );
    }
    Ok(response)
}

async fn read_json(request: RequestBuilder) -> Result<Value> {
    Ok(serde_json::from_slice(&expect(200, request).await?.bytes().await?)?)
}

async fn start(agents: usize) -> Result<(TestCluster, User)> {
    let mut options = Options { secure: true, ..harness::stable_options(TEPUI, 1, agents) };
    options.master_args.push("--plain-clients-from=127.0.0.1/32".to_owned());
    let test = harness::start(options).await?;
    let ana = User::create(&test, "ana", &["--preset", "submitter", "--role", "a", "--run-as", &task_user()])
        .await?;
    Ok((test, ana))
}

/// Logs in, checks how far the cookie reaches, and returns it.
async fn log_in(test: &TestCluster, user: &User) -> Result<String> {
    let login = |token: &str| anyhow::Ok(request(test, Method::POST, SESSION)?.bearer_auth(token));
    assert_eq!(read_json(request(test, Method::GET, SESSION)?).await?["login_required"], true);
    expect(401, login("wrong")?).await?;
    expect(403, login(&user.token)?.header("sec-fetch-site", "cross-site")).await?;
    let response = expect(200, login(&user.token)?).await?;
    let (cookie, attributes) =
        response.headers()["set-cookie"].to_str()?.split_once(';').context("attributes")?;
    assert!(attributes.ends_with("Secure; HttpOnly; SameSite=Strict") && !cookie.contains(&user.token));
    assert_eq!(
        read_json(request(test, Method::GET, SESSION)?.header("cookie", cookie)).await?["principal"],
        "ana"
    );
    for path in ["/state", "/teardown", "/api/v1", "/tepui/v1/auth/ticket", SESSION] {
        expect(401, request(test, Method::POST, path)?.header("cookie", cookie)).await?;
    }
    expect(401, login(cookie.split_once('=').context("a value")?.1)?).await?;
    Ok(cookie.to_owned())
}

/// Subscribes a framework without TLS, which only the scheduler API allows, and only from the listed network.
async fn subscribe_plain(test: &TestCluster, user: &User) -> Result<Response> {
    let info = json!({"user": task_user(), "name": "plain", "role": "a"});
    let call = json!({"type": "SUBSCRIBE", "subscribe": {"framework_info": info}});
    let post = |host: u8, path: &str, password: &str| {
        let client = reqwest::Client::builder().no_proxy().timeout(harness::WAIT_TIMEOUT);
        let client = client.local_address(std::net::IpAddr::from([127, 0, 0, host])).build()?;
        let request = client.post(format!("http://{}{path}", test.cluster.masters()[0]));
        anyhow::Ok(with_json(request, &call).basic_auth("ana", Some(password)))
    };
    expect(403, post(2, "/api/v1/scheduler", &user.token)?).await?;
    expect(403, post(1, "/api/v1", &user.token)?).await?;
    expect(401, post(1, "/api/v1/scheduler", "wrong")?).await?;
    let mut stream = expect(200, post(1, "/api/v1/scheduler", &user.token)?).await?;
    assert!(str::from_utf8(&stream.chunk().await?.context("an event")?)?.contains("SUBSCRIBED"));
    Ok(stream)
}

#[tokio::test(flavor = "multi_thread")]
async fn revoking_a_token_ends_its_sessions_and_streams_and_is_audited() -> Result<()> {
    let (test, ana) = start(0).await?;
    let (admin, cookie) = (User::admin(&test)?, log_in(&test, &ana).await?);
    let subscribe = with_json(request(&test, Method::POST, "/api/v1")?, &json!({"type": "SUBSCRIBE"}));
    let streams = [
        expect(200, request(&test, Method::GET, EVENTS)?.header("cookie", &cookie)).await?,
        expect(200, subscribe.bearer_auth(&ana.token)).await?,
        subscribe_plain(&test, &ana).await?,
    ];
    for (user, status) in [(&ana, 403), (&admin, 200)] {
        let weights =
            with_json(request(&test, Method::PUT, "/weights")?, &json!([{"role": "a", "weight": 2}]));
        expect(status, weights.bearer_auth(&user.token)).await?;
    }
    let token = tepui_tls::JoinToken::parse(&ana.token)?;
    admin.run(&["token", "revoke", &token.id]).await?;
    for stream in streams {
        stream.bytes().await?;
    }
    expect(401, request(&test, Method::GET, EVENTS)?.header("cookie", &cookie)).await?;

    let log = harness::wait_for_text(&test.cluster.dir().join("master-1/audit.log"), "revoked token").await?;
    assert!(!log.contains(&token.secret));
    let lines: Vec<Value> = log.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
    let decisions = lines.iter().filter(|line| line["action"].is_string());
    let decisions: Value =
        decisions.map(|line| json!([line["principal"], line["action"], line["outcome"]])).collect();
    let expected = [
        ["ana", "register_frameworks", "allowed"],
        ["ana", "update_weights", "denied"],
        ["admin", "update_weights", "allowed"],
    ];
    assert_eq!(decisions, json!(expected), "{log}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn sandboxes_tickets_and_driver_tokens_stay_within_their_scope() -> Result<()> {
    let (test, ana) = start(1).await?;
    let bob = User::create(&test, "bob", &["--preset", "submitter", "--role", "b", "--run-as", &task_user()])
        .await?;
    ana.run(&[
        "submit",
        "--name",
        "job",
        "--",
        "echo $TEPUI_DRIVER_TOKEN; echo http://me:sesame@host >url; sleep 600",
    ])
    .await?;
    let agents = read_json(request(&test, Method::GET, "/slaves")?.bearer_auth(&ana.token)).await?;
    let agent = agents["slaves"][0]["id"].as_str().context("an agent")?;
    let read =
        |query: &str| request(&test, Method::GET, &format!("/tepui/v1/sandbox?agent_id={agent}&{query}"));
    let own = "framework_id=tepui-drivers&task_id=job.g1";
    let token = harness::eventually("the driver's output", || async {
        let output = expect(200, read(own).ok()?.bearer_auth(&ana.token)).await.ok()?.text().await.ok()?;
        Some(output.strip_suffix('\n')?.to_owned())
    })
    .await?;
    for query in [own, "framework_id=tepui-drivers&task_id=forgotten&executor_id=job.g1"] {
        expect(403, read(query)?.bearer_auth(&bob.token)).await?;
        expect(403, read(query)?.header("tepui-driver-token", &token)).await?;
    }
    // The agent admits a driver's read in its own framework, and finds no such task.
    expect(404, read("framework_id=tepui-driver-job&task_id=t")?.header("tepui-driver-token", &token))
        .await?;

    let issue =
        with_json(request(&test, Method::POST, "/tepui/v1/auth/ticket")?, &json!({"agent_id": agent}));
    let ticket = read_json(issue.bearer_auth(&ana.token)).await?;
    let ticket = ticket["ticket"].as_str().context("a ticket")?;
    expect(200, https()?.get(format!("https://{}/state", test.cluster.agents()[0])).bearer_auth(ticket))
        .await?;
    expect(401, request(&test, Method::GET, "/state")?.bearer_auth(ticket)).await?;

    resize_driver(&test, &token).await?;
    let url = harness::eventually("the next generation", || async {
        let file = read("framework_id=tepui-drivers&task_id=job.g2&path=url").ok()?.bearer_auth(&ana.token);
        expect(200, file).await.ok()?.text().await.ok().filter(|text| !text.is_empty())
    });
    assert_eq!(url.await?, "http://me:sesame@host\n");
    Ok(())
}

/// Reads the driver's redacted spec with its own token, and writes it back with another amount of memory.
async fn resize_driver(test: &TestCluster, token: &str) -> Result<()> {
    let post = |call| {
        let request = request(test, Method::POST, "/tepui/v1/operator")?.header("tepui-driver-token", token);
        anyhow::Ok(with_json(request, &call))
    };
    let mut found = read_json(post(json!({"type": "GET_DRIVERS", "get_drivers": {"name": "job"}}))?).await?;
    let mut spec = found["get_drivers"]["drivers"][0]["spec"].take();
    assert!(spec.to_string().contains("me:[redacted]@host"), "{spec}");
    let mut resources = spec["resources"].as_array_mut().into_iter().flatten();
    resources.find(|resource| resource["name"] == "mem").context("memory")?["scalar"]["value"] = json!(99);
    expect(200, post(json!({"type": "UPDATE_DRIVER", "update_driver": {"spec": spec, "grace_ms": 100}}))?)
        .await?;
    Ok(())
}
