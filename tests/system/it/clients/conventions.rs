//! What clients rely on beyond the v1 API: `zk://` discovery, the wording of messages, repeated headers, metric names
//! and build information.

use serde_json::{Value, json};
use tepui_tests::harness::{self, WAIT_TIMEOUT};

use super::cluster::{self, gated_command, kill_leader, open_gate, read_marks};
use super::installation::{Library, find_runner};
use super::pymesos::{register, stop};
use crate::TEPUI;

#[tokio::test(flavor = "multi_thread")]
async fn py_6_a_zk_address_keeps_the_tasks_while_the_old_leader_stays_down() -> anyhow::Result<()> {
    let Some(runner) = find_runner(Library::Pymesos) else { return Ok(()) };
    let mut test = harness::prepare(harness::options(TEPUI, 3, 1))?;
    let ports = [(); 3].map(|()| tepui_testkit::reserve_port());
    for (index, port) in ports.iter().enumerate() {
        test.cluster.master_arguments(index).push(format!("--zk-port={port}"));
    }
    Box::pin(test.cluster.start_all(WAIT_TIMEOUT)).await?;
    test.wait_for_agents(1).await?;
    let dir = tempfile::tempdir()?;
    let url = format!("zk://{}/mesos", ports.map(|port| format!("127.0.0.1:{port}")).join(","));
    let (mut client, id) = register(&runner, &json!({ "master": url, "name": "py-6" })).await?;
    client.launch("kept", &gated_command(dir.path(), "kept"))?;
    client.wait_state("kept", "TASK_RUNNING").await?;

    let before = client.position();
    kill_leader(&mut test).await?;
    assert_eq!(client.wait_event_from(before, "reregistered").await?["framework"], id.as_str());
    open_gate(dir.path())?;
    assert_eq!(client.wait_state("kept", "TASK_FINISHED").await?["message"], "Command exited with status 0");
    assert_eq!(read_marks(dir.path()), ["kept"], "it was started once");
    client.launch("next", "kill -9 $$")?;
    let failed = client.wait_state("next", "TASK_FAILED").await?;
    assert_eq!(failed["message"], "Command terminated with signal Killed");
    client.send(&json!({ "do": "reconcile", "tasks": ["other"] }))?;
    assert_eq!(client.wait_state("other", "TASK_LOST").await?["message"], "Reconciliation: Task is unknown");
    stop(&test, &mut client, &id).await
}

#[tokio::test(flavor = "multi_thread")]
async fn masters_and_agents_accept_repeated_headers_and_report_what_exporters_read() -> anyhow::Result<()> {
    let test = cluster::start_stable(1, 1, &[], &[]).await?;
    let http = reqwest::Client::builder().no_proxy().build()?;
    let read = async |request: reqwest::RequestBuilder| -> anyhow::Result<Value> {
        Ok(serde_json::from_slice(&request.send().await?.error_for_status()?.bytes().await?)?)
    };
    for (address, metric, value) in [
        (&test.cluster.masters()[0], "master/slave_shutdowns_completed", 0.0),
        (&test.cluster.agents()[0], "containerizer/fetcher/cache_size_total_bytes", 2_147_483_648.0),
    ] {
        let get = |path: &str| http.get(format!("http://{address}{path}"));
        let mut call = http.post(format!("http://{address}/api/v1")).body(r#"{"type":"GET_VERSION"}"#);
        for media in ["application/x-protobuf", "application/json"] {
            call = call.header("content-type", media).header("accept", media);
        }
        let info = read(call).await?["get_version"]["version_info"].take();
        assert!(info["build_time"].as_f64() > Some(0.0), "{info}");
        assert_eq!(info["build_date"].as_str().map(str::len), Some("2001-01-01 00:00:00".len()));
        for path in ["/version", "/state"] {
            let page = read(get(path)).await?;
            assert_eq!(page["build_time"].as_f64(), info["build_time"].as_f64());
            assert_eq!(
                (&page["build_date"], &page["build_user"]),
                (&info["build_date"], &info["build_user"])
            );
        }
        for name in ["authorization", "origin", "tepui-driver-token"] {
            for (second, status) in [("a", 200), ("b", 400)] {
                let response = get("/version").header(name, "a").header(name, second).send().await?;
                assert_eq!(response.status(), status, "{name}: {second}");
            }
        }
        assert_eq!(read(get("/metrics/snapshot")).await?[metric], value);
    }
    Ok(())
}
