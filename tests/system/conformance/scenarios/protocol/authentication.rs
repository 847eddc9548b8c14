//! Scenario 16: HTTP authentication in each of the master's three realms.
//!
//! The scenario starts its own master, because the shared clusters do not require authentication.

use anyhow::Context as _;
use bytes::Bytes;
use tepui::cluster::{LocalCluster, Options};
use tepui_proto::basic::authorization;
use tepui_proto::v1::FrameworkInfo;
use tepui_proto::v1::master;
use tepui_proto::v1::scheduler::{Call, Event, call, event};
use tepui_proto::wire;

use crate::conformance::context::single_master_timers;
use crate::conformance::wire::messages::{OptionalId, bare_call, durable, framework_id, subscribe};
use crate::conformance::wire::{EventStream, SCHEDULER_PATH, next_with_timeout};
use crate::conformance::{Context, WAIT_TIMEOUT};

/// Method, path and realm suffix of the protected endpoints.
const PROTECTED: [(&str, &str, &str); 11] = [
    ("POST", SCHEDULER_PATH, "scheduler"),
    ("POST", "/master/api/v1/scheduler", "scheduler"),
    ("POST", "/api/v1", "readwrite"),
    ("POST", "/teardown", "readwrite"),
    ("GET", "/state", "readonly"),
    ("GET", "/master/state-summary", "readonly"),
    ("GET", "/slaves", "readonly"),
    ("GET", "/frameworks", "readonly"),
    ("GET", "/tasks.json", "readonly"),
    ("GET", "/metrics/snapshot", "readonly"),
    ("GET", "/files/debug", "readonly"),
];

/// Starts a master with credentials for alice and bob.
async fn start_authenticating_master(cx: &Context) -> anyhow::Result<(LocalCluster, String)> {
    let credentials = cx.scratch("credentials");
    let json = serde_json::json!({ "credentials": [
        { "principal": "alice", "secret": "open:sesame" },
        { "principal": "bob", "secret": "other" },
    ] });
    std::fs::write(&credentials, json.to_string())?;
    let mut options = Options::new(cx.cluster.executable(), cx.scratch("guarded"));
    (options.masters, options.agents) = (1, 0);
    options.master_args = single_master_timers();
    options.master_args.extend(
        [
            "--authenticate_http_readonly",
            "--authenticate-http-readwrite",
            "--authenticate-http-frameworks=true",
            "--heartbeat-interval=1secs",
            "--credentials",
            &credentials.display().to_string(),
        ]
        .map(str::to_owned),
    );
    let cluster = LocalCluster::start(options)?;
    cluster.wait_for_leader(WAIT_TIMEOUT).await?;
    let master = cluster.masters().into_iter().next().context("no master")?;
    let auth = authorization("alice", "open:sesame");
    cx.eventually("a serving master", async || {
        let headers = [("authorization", auth.as_str())];
        let response = cx.http.send("GET", &master, "/state", &headers, Bytes::new()).await.ok()?;
        (response.status == 200).then_some(())
    })
    .await?;
    Ok((cluster, master))
}

pub(crate) async fn realms(cx: &mut Context) -> anyhow::Result<()> {
    let (cluster, master) = start_authenticating_master(cx).await?;
    check_credentials(cx, &master).await?;
    check_principals(cx, &master).await?;
    drop(cluster);
    Ok(())
}

/// Checks that protected endpoints require valid credentials and that open endpoints require none.
async fn check_credentials(cx: &Context, master: &str) -> anyhow::Result<()> {
    let alice = authorization("alice", "open:sesame");
    let wrong = [
        authorization("alice", "open"),
        authorization("alice", ""),
        authorization("carol", "open:sesame"),
        "Basic !".to_owned(),
        "Bearer open:sesame".to_owned(),
        alice.replace("Basic ", ""),
    ];
    for (method, path, realm) in PROTECTED {
        let challenge = format!("Basic realm=\"mesos-master-{realm}\"");
        let mut headers: Vec<Vec<(&str, &str)>> = vec![Vec::new()];
        headers.extend(wrong.iter().map(|value| vec![("authorization", value.as_str())]));
        for headers in headers {
            let response =
                cx.http.send(method, master, path, &headers, Bytes::new()).await?.expect_error(401)?;
            anyhow::ensure!(
                response.header("www-authenticate") == Some(&challenge),
                "{path}: {:?}",
                response.header("www-authenticate")
            );
        }
        let response = cx.http.send(method, master, path, &[("authorization", &alice)], Bytes::new()).await?;
        // A POST with an empty body is invalid, but 400 shows that it passed authentication.
        anyhow::ensure!(response.status == if method == "GET" { 200 } else { 400 }, "{path}: {response:?}");
    }
    for (path, status) in [("/health", 200), ("/version", 200), ("/redirect", 307), ("/nothing", 404)] {
        cx.http.get(master, path).await?.expect(status)?;
    }
    Ok(())
}

async fn subscribe_as(
    cx: &Context,
    master: &str,
    auth: &str,
    call: &Call,
) -> anyhow::Result<(EventStream, String)> {
    let mut stream = cx.http.open(master, SCHEDULER_PATH, &[("authorization", auth)], call).await?;
    let first: Event = next_with_timeout(&mut stream).await?.context("an empty stream")?;
    anyhow::ensure!(first.r#type() == event::Type::Subscribed, "{first:?} instead of SUBSCRIBED");
    Ok((stream, first.subscribed.unwrap_or_default().framework_id.as_str().to_owned()))
}

/// Checks that a framework is bound to the principal that subscribed it.
async fn check_principals(cx: &Context, master: &str) -> anyhow::Result<()> {
    let alice = authorization("alice", "open:sesame");
    let bob = authorization("bob", "other");
    let named = FrameworkInfo { principal: Some("bob".to_owned()), ..durable("named") };
    // SUBSCRIBE is rejected without credentials, and if it names a principal other than the authenticated one.
    let call = subscribe(named.clone());
    cx.http.post(master, SCHEDULER_PATH, &[], &call).await?.expect_error(401)?;
    cx.http
        .post(master, SCHEDULER_PATH, &[("authorization", &alice)], &call)
        .await?
        .expect_error(400)?
        .containing("bob")?;
    let (_named, _) = subscribe_as(cx, master, &bob, &call).await?;

    let (stream, id) = subscribe_as(cx, master, &alice, &subscribe(durable("unnamed"))).await?;
    let state = cx.http.send("GET", master, "/state", &[("authorization", &alice)], Bytes::new()).await?;
    let state = state.expect(200)?.json()?;
    let frameworks = state["frameworks"].as_array().cloned().unwrap_or_default();
    let principal = frameworks
        .iter()
        .find(|framework| framework["id"] == id.as_str())
        .map(|framework| framework["principal"].clone());
    anyhow::ensure!(principal == Some("alice".into()), "the principal is not filled in: {principal:?}");

    let stream_id = stream.header("mesos-stream-id").context("no stream id")?;
    let revive = Call { framework_id: Some(framework_id(&id)), ..bare_call(call::Type::Revive) };
    for (auth, status) in [(&alice, 202), (&bob, 400)] {
        let headers = [("authorization", auth.as_str()), ("mesos-stream-id", stream_id.as_str())];
        cx.http.post(master, SCHEDULER_PATH, &headers, &revive).await?.expect(status)?;
    }
    let headers = [("mesos-stream-id", stream_id.as_str())];
    cx.http.post(master, SCHEDULER_PATH, &headers, &revive).await?.expect_error(401)?;

    // Teardown requires credentials, both in the operator API and at the form endpoint.
    let teardown = master::Call {
        r#type: Some(master::call::Type::Teardown as i32),
        teardown: Some(master::call::Teardown { framework_id: Some(framework_id(&id)) }),
        ..Default::default()
    };
    let form = format!("frameworkId={id}");
    cx.http.post(master, "/api/v1", &[], &teardown).await?.expect_error(401)?;
    cx.http.send("POST", master, "/teardown", &[], form.clone()).await?.expect_error(401)?;
    let headers = [("authorization", alice.as_str())];
    cx.http.send("POST", master, "/teardown", &headers, form).await?.expect(200)?.expect_empty()?;
    let body = wire::encode(cx.media, &teardown);
    let headers = [headers[0], ("content-type", cx.media.as_str())];
    cx.http.send("POST", master, "/api/v1", &headers, body).await?.expect_error(400)?;
    Ok(())
}
