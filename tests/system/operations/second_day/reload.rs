//! SIGHUP and JSON logs.

use std::fs;

use anyhow::Result;
use serde_json::{Value, json};
use tepui_testkit::{BackgroundProcess, reserve_port};
use tepui_tests::harness::{WAIT_TIMEOUT, eventually, wait_for_text};

use super::{AGENT, Site, hang_up};

/// Rotates a log as logrotate does, and returns the new file after the reload.
async fn rotate(site: &Site, server: &BackgroundProcess, log: &str) -> Result<String> {
    fs::rename(site.path(log), site.path("rotated"))?;
    hang_up(server)?;
    wait_for_text(&site.path(log), "reloaded on SIGHUP").await
}

#[tokio::test]
async fn sighup_reopens_logs_and_reloads_only_valid_files() -> Result<()> {
    let port = reserve_port();
    let site = Site::new(format!("127.0.0.1:{port}"))?;
    for (name, text) in [("users", "ana a"), ("acls", "{}"), ("limits", "{}")] {
        site.write(name, text)?;
    }
    let flags = "--node-id 1 --bootstrap --peer-port 0 --log-file log --log-format json --audit-log audit \
                 --credentials users --acls acls --rate-limits limits --authenticate-http-readwrite \
                 --authenticate-http-readonly --authenticate-http-frameworks";
    let master = site.start_master(1, &format!("--port {port} {flags}"))?;
    let agent =
        site.start(&format!("{AGENT} --work-dir a --log-file agent.log --masters {}", site.masters))?;
    tepui_sdk::transport::install_crypto();
    let client = reqwest::Client::builder().no_proxy().timeout(WAIT_TIMEOUT).build()?;
    let post = async |user: &str, path: &str, call: Value| {
        let request =
            client.post(format!("http://{}/api/v1{path}", site.masters)).basic_auth(user, Some(&user[..1]));
        request.header("content-type", "application/json").body(call.to_string()).send().await
    };
    let status = async |user, kind: &str| {
        post(user, "", json!({ "type": kind })).await.ok().map(|r| r.status().as_u16())
    };
    eventually("a leader", || async { (status("ana", "GET_FLAGS").await? == 200).then_some(()) }).await?;
    let stream = post("ana", "", json!({ "type": "SUBSCRIBE" })).await?.error_for_status()?;

    site.write("users", "\u{feff}bob b \r\n")?;
    site.write(
        "acls",
        r#"{"view_flags": [{"principals": {"type": "ANY"}, "flags": {"type": "NONE"}}],
        "run_tasks": [{"principals": {"type": "ANY"}, "users": {"type": "NONE"}}]}"#,
    )?;
    fs::remove_file(site.path("audit"))?;
    let log = rotate(&site, &master, "log").await?;
    let lines: Vec<Value> = log.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
    let line = lines.iter().find(|line| line["message"] == "reloaded on SIGHUP").expect("the message");
    assert_eq!((&line["level"], &line["fields"]), (&json!("INFO"), &json!({ "failures": 0 })), "{log}");
    stream.bytes().await.expect("the stream of a removed principal ends");
    site.assert_fails("env TEPUI_PRINCIPAL=bob TEPUI_SECRET=b tepui run -- true", "rule 1 of run_tasks")
        .await;
    wait_for_text(&site.path("audit"), "run_tasks").await?;

    // Each file is reloaded on its own.
    site.write("acls", "{")?;
    site.write("limits", r#"{"limits": [{"principal": "bob", "qps": 0.001, "capacity": 1}]}"#)?;
    for users in ["", "eve top secret"] {
        site.write("users", users)?;
        let log = rotate(&site, &master, "log").await?;
        assert!(
            log.contains("reload --credentials; keeping") && log.contains("reload --acls; keeping"),
            "{log}"
        );
        assert!(!log.contains("top secret"), "{log}");
        assert_eq!(
            [status("ana", "GET_FLAGS").await, status("bob", "GET_FLAGS").await],
            [Some(401), Some(403)]
        );
    }
    let revive = || post("bob", "/scheduler", json!({ "type": "REVIVE", "framework_id": { "value": "f" } }));
    assert_ne!(revive().await?.status(), 429);
    assert_eq!(revive().await?.status(), 429);

    assert!(rotate(&site, &agent, "agent.log").await?.contains("failures=0"));
    fs::rename(site.path("agent.log"), site.path("kept"))?;
    fs::create_dir(site.path("agent.log"))?;
    hang_up(&agent)?;
    wait_for_text(&site.path("kept"), "reload --log-file; keeping").await.map(drop)
}
