//! Typed outcomes and error classes reach the clients that ask for them, and no other client of Mesos' paths.

use anyhow::Context;
use serde_json::{Value, json};
use tepui_proto::outcome::{Cause, TaskOutcome};
use tepui_sdk::v1::TaskState;
use tepui_testkit::eventually;
use tepui_tests::harness::{self, TestFramework, WAIT_TIMEOUT, task};

use crate::TEPUI;

/// Builds a request with exactly the headers that the SDK of 0.1.0 sends.
fn post(address: &str, path: &str, body: &Value) -> anyhow::Result<reqwest::RequestBuilder> {
    let http = reqwest::Client::builder().no_proxy().timeout(WAIT_TIMEOUT).build()?;
    let request = http.post(format!("http://{address}{path}")).body(body.to_string());
    Ok(request.header("content-type", "application/json").header("accept", "application/json"))
}

/// Returns the next event of a type, from a stream with one record in each chunk.
async fn next_event(stream: &mut reqwest::Response, kind: &str) -> anyhow::Result<Value> {
    let mut record = String::new();
    loop {
        record.push_str(str::from_utf8(&stream.chunk().await?.context("the stream has ended")?)?);
        let Some((length, body)) = record.split_once('\n') else { continue };
        if body.len() < length.parse()? {
            continue;
        }

        let event: Value = serde_json::from_str(body)?;
        if event["type"] == kind {
            return Ok(event);
        }
        record.clear();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn outcomes_reach_the_sdk_and_a_drivers_attempts_but_not_the_operator_apis_of_mesos()
-> anyhow::Result<()> {
    let test = harness::start(harness::stable_options(TEPUI, 1, 1)).await?;
    let mut framework = TestFramework::subscribe(test.cluster.masters(), "typed").await?;
    framework.launch(vec![task("shot", "kill -9 $$")]).await?;
    let status = framework.wait_state("shot", TaskState::TaskFailed).await?;
    assert_eq!(
        status.tepui_outcome.as_deref(),
        Some(&TaskOutcome::from_wait_status(Cause::CommandExited, 9))
    );
    framework.handle.teardown().await?;

    // It is restarted, so one of its attempts ends after the new cluster has reached its feature level.
    test.run(&["submit", "--name", "exits", "--supervise", "--", "sh", "-c", "exit 3"]).await?;
    let operator = test.operator()?;
    let outcome = eventually("an attempt has an outcome", || async {
        let driver = operator.get_drivers(Some("exits")).await.ok()?.pop()?;
        driver.attempts.iter().find_map(|attempt| attempt.outcome)
    })
    .await?;
    assert_eq!(outcome.exit_code, Some(3));

    for address in [&test.cluster.masters()[0], &test.cluster.agents()[0]] {
        let tasks = eventually("the driver's exit is listed", || async {
            let response = post(address, "/api/v1", &json!({"type": "GET_TASKS"})).ok()?.send().await.ok()?;
            response.text().await.ok().filter(|text| text.contains("exited with status 3"))
        })
        .await?;
        assert!(!tasks.contains("tepui_outcome"), "{tasks}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn each_kind_of_subscriber_gets_its_wording_and_fields() -> anyhow::Result<()> {
    const PATH: &str = "/api/v1/scheduler";
    let test = harness::start(harness::stable_options(TEPUI, 1, 1)).await?;
    let master = &test.cluster.masters()[0];

    let own = "reconciliation: the task is unknown";
    for (headers, message, outcome) in [
        (vec![], own, Value::Null),
        (vec![("user-agent", "tepui-sdk-jvm")], own, Value::Null),
        (vec![("user-agent", "proxy")], "Reconciliation: Task is unknown", Value::Null),
        (
            vec![("user-agent", "proxy"), ("tepui-stream-options", "typed")],
            own,
            json!({"cause": "NOT_IN_REGISTRY"}),
        ),
    ] {
        let call = json!({"type": "SUBSCRIBE", "subscribe": {"framework_info": {"user": "u", "name": "n"}}});
        let mut request = post(master, PATH, &call)?;
        for (name, value) in &headers {
            request = request.header(*name, *value);
        }
        let mut stream = request.send().await?.error_for_status()?;
        let stream_id = stream.headers()["mesos-stream-id"].clone();
        let id = next_event(&mut stream, "SUBSCRIBED").await?["subscribed"]["framework_id"].take();

        let tasks = json!([{"task_id": {"value": "t"}, "agent_id": {"value": "unknown"}}]);
        let call = json!({"type": "RECONCILE", "framework_id": id, "reconcile": {"tasks": tasks}});
        let stale = post(master, PATH, &call)?.header("mesos-stream-id", "other").send().await?;
        assert_eq!(stale.headers()["tepui-error-class"], "STALE_STREAM");

        post(master, PATH, &call)?.header("mesos-stream-id", stream_id).send().await?.error_for_status()?;
        let status = next_event(&mut stream, "UPDATE").await?["update"]["status"].take();
        assert_eq!(status["message"], message, "{headers:?}");
        assert_eq!(status["tepui_outcome"], outcome, "{headers:?}");
    }
    Ok(())
}
