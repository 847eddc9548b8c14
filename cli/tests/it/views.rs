//! Tests of the commands that read views, against masters of other releases and against malformed responses.

use axum::Router;
use axum::routing::{get, post};
use serde_json::{Value, json};
use tepui_proto::{MediaType, wire};
use tepui_sdk::tepui::operator::Response;
use tepui_sdk::v1::master;
use tepui_testkit::CommandOutput;
use tokio::net::TcpListener;

use crate::tepui;

/// Runs a command against a master that sends `view` as each of its views. Its one stream has corrupt registers.
async fn run(view: &Value, line: &str) -> CommandOutput {
    let state = master::Response {
        r#type: Some(master::response::Type::GetAgents as i32),
        get_agents: Some(Default::default()),
        get_frameworks: Some(Default::default()),
        get_tasks: Some(Default::default()),
        ..Default::default()
    };
    let command = json!({"environment": {"variables": [{"name": "TEPUI_JOB", "value": ""}]}});
    let driver = json!({
        "spec": {"name": "etl", "command": command}, "state": "DRIVER_RUNNING", "agent_id": {"value": "S1"},
    });
    let drivers =
        json!({"type": "GET_DRIVERS", "get_drivers": {"drivers": [driver]}, "state_get": {"value": "Pz8/"}});
    let drivers: Response = serde_json::from_value(drivers).expect("a response");

    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address").to_string();

    let headers = [("content-type", MediaType::Protobuf.as_str())];
    let router = Router::new()
        .route("/redirect", get(axum::response::Redirect::temporary(&format!("//{address}"))))
        .route("/api/v1", post((headers, wire::encode(MediaType::Protobuf, &state))))
        .route("/tepui/v1/operator", post((headers, wire::encode(MediaType::Protobuf, &drivers))))
        .route("/tepui/v1/view/{name}", get(view.to_string()))
        .route("/tepui/v1/auth/whoami", get("{}"))
        .route("/roles", get(view.to_string()));

    let arguments: Vec<_> = line.split(' ').collect();
    tokio::select! {
        output = tepui(&address, &arguments) => output,
        result = axum::serve(listener, router) => panic!("the master has stopped: {result:?}"),
    }
}

#[tokio::test]
async fn an_unreadable_view_is_not_an_empty_list() {
    for command in ["agents", "queue", "usage", "top", "events", "roles", "dismiss --all", "volume list"] {
        let CommandOutput { status, stdout, stderr, .. } = run(&json!({}), command).await;
        assert!(!status.success() && stdout.is_empty(), "{command}: {stdout}");
        assert!(stderr.contains("decode the master's response"), "{command}: {stderr}");
    }
}

#[tokio::test]
async fn an_unreadable_view_is_not_a_healthy_cluster() {
    for (command, expected) in [
        ("status", "Problems are unknown"),
        ("drivers etl", "Problems are unknown"),
        ("stream status", "its status is incomplete"),
        ("job status", "UNKNOWN"),
    ] {
        let CommandOutput { stdout, stderr, .. } = run(&json!({}), command).await;
        assert!(stdout.contains(expected), "{command}: {stdout}{stderr}");
    }
}

#[tokio::test]
async fn status_reads_older_and_newer_masters_and_prints_all_their_keys() {
    // These have only the keys of the first release with views, and keys and values that no release has.
    let master = json!({"node_id": 1, "api": "m1:5050", "voter": true, "state": "witness", "zone": "b"});
    let problem = json!({
        "kind": "new", "severity": "notice", "object": {"kind": "rack", "id": "r", "name": "r"}, "related": [],
        "what": "Rack r is hot", "why": "", "remedy": "", "command": "", "anchor": "racks", "degrees": 90,
    });
    let amounts = json!({"cpus": 0.0, "mem": 0.0, "disk": 0.0, "gpus": 0.0});
    let view = json!({
        "cluster_id": "c", "version": "9", "epoch": 1, "masters": [master], "problems": [problem],
        "problems_omitted": 0, "actions": [], "agents": 0, "active_agents": 0, "frameworks": 0, "drivers": 1,
        "tasks": 0, "running_tasks": 0, "total": amounts, "allocated": amounts, "history": [],
    });

    let text = run(&view, "status").await.stdout;
    assert!(text.contains("Rack r is hot") && text.contains("1 witness"), "{text}");

    let printed: Value = serde_json::from_str(&run(&view, "status --output json").await.stdout).unwrap();
    assert_eq!([&printed["masters"], &printed["problems"]], [&view["masters"], &view["problems"]]);
}

#[tokio::test]
async fn the_host_of_an_unreachable_agent_keeps_its_name() {
    let agent = json!({
        "agent_id": "S1", "hostname": "node-3", "state": "unreachable", "tasks": 1, "total": {}, "allocated": {},
    });
    for (view, host) in [(json!({"items": [agent], "total": 1}), "node-3"), (json!({}), "S1")] {
        let text = run(&view, "drivers").await.stdout;
        assert!(text.contains(host), "{text}");
    }
}
