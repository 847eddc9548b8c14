//! Framework rate limits over real sockets: a framework over its limit gets 429 and stays subscribed, and other
//! frameworks are unaffected.

use anyhow::Context;
use reqwest::header::CONTENT_TYPE;
use serde_json::{Value, json};
use tepui_tests::harness;

use crate::TEPUI;

const LIMITS: &str = r#"{"limits":[{"principal":"greedy","qps":0.2,"capacity":3},{"principal":"free"}]}"#;

/// A subscription over plain HTTP, because the SDK would wait and retry on 429.
struct RawSubscription {
    client: reqwest::Client,
    url: String,
    stream: reqwest::Response,
    stream_id: String,
    framework: Value,
}

impl RawSubscription {
    async fn subscribe(master: &str, principal: &str) -> anyhow::Result<RawSubscription> {
        let client = reqwest::Client::builder().no_proxy().build()?;
        let url = format!("http://{master}/api/v1/scheduler");
        let info =
            json!({"user": "nobody", "name": principal, "principal": principal, "failover_timeout": 60.0});
        let call = json!({"type": "SUBSCRIBE", "subscribe": {"framework_info": info}});
        let mut stream = post(&client, &url, None, &call).await?;
        anyhow::ensure!(stream.status() == 200, "{}", stream.status());
        let stream_id = stream.headers()["mesos-stream-id"].to_str()?.to_owned();
        let chunk = stream.chunk().await?.context("no first event")?;
        let text = std::str::from_utf8(&chunk)?;
        let event: Value = serde_json::from_str(text.split_once('\n').context("no length")?.1)?;
        let framework = event["subscribed"]["framework_id"].clone();
        Ok(RawSubscription { client, url, stream, stream_id, framework })
    }

    async fn revive(&self) -> anyhow::Result<reqwest::Response> {
        let call = json!({"type": "REVIVE", "framework_id": self.framework});
        post(&self.client, &self.url, Some(&self.stream_id), &call).await
    }
}

async fn post(
    client: &reqwest::Client,
    url: &str,
    stream_id: Option<&str>,
    call: &Value,
) -> anyhow::Result<reqwest::Response> {
    let request = client.post(url).header(CONTENT_TYPE, "application/json").body(call.to_string());
    let request = match stream_id {
        Some(id) => request.header("mesos-stream-id", id),
        None => request,
    };
    Ok(request.send().await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_framework_over_its_rate_limit_gets_retry_after() -> anyhow::Result<()> {
    let mut options = harness::options(TEPUI, 1, 1);
    options.master_args.extend(["--rate-limits", LIMITS, "--heartbeat-interval", "100ms"].map(str::to_owned));
    let test = harness::start(options).await?;
    let master = test.cluster.masters()[0].clone();
    let (mut greedy, free) = (
        RawSubscription::subscribe(&master, "greedy").await?,
        RawSubscription::subscribe(&master, "free").await?,
    );
    for _ in 0..3 {
        assert_eq!(greedy.revive().await?.status(), 202);
    }
    let rejected = greedy.revive().await?;
    assert_eq!(rejected.status(), 429);
    let wait: u64 = rejected.headers()["retry-after"].to_str()?.parse()?;
    assert!((1..=5).contains(&wait), "{wait}");
    assert_eq!(rejected.headers()["content-type"], "text/plain");
    let reason = rejected.text().await?;
    assert!(reason.contains("'greedy'") && reason.contains("qps 0.2, capacity 3"), "{reason}");
    for _ in 0..50 {
        assert_eq!(free.revive().await?.status(), 202);
    }
    // The stream continues without an ERROR.
    let mut heartbeats = 0;
    while heartbeats < 3 {
        let chunk = greedy.stream.chunk().await?.context("the stream ended")?;
        let text = String::from_utf8_lossy(&chunk).into_owned();
        assert!(!text.contains("\"ERROR\""), "{text}");
        heartbeats += usize::from(text.contains("\"HEARTBEAT\""));
    }
    harness::eventually("the rate limit to admit a call", || async {
        greedy.revive().await.ok().filter(|response| response.status() == 202)
    })
    .await?;
    let metrics: Value = serde_json::from_str(
        &greedy.client.get(format!("http://{master}/metrics/snapshot")).send().await?.text().await?,
    )?;
    assert_eq!(metrics["frameworks/greedy/messages_processed"], 4.0);
    assert!(metrics["frameworks/greedy/messages_received"].as_f64() >= Some(5.0), "{metrics}");
    assert_eq!(metrics["frameworks/free/messages_processed"], 50.0);
    Ok(())
}

#[test]
fn an_invalid_flag_fails_startup_and_names_the_field() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let limits = r#"{"limits":[{"principal":"a","qps":1},{"principal":"b","qps":-1}]}"#;
    let output = std::process::Command::new(TEPUI)
        .args([
            "master",
            "--node-id",
            "1",
            "--port",
            "0",
            "--peer-port",
            "0",
            "--rate_limits",
            limits,
            "--work-dir",
        ])
        .arg(dir.path())
        .output()?;
    assert!(!output.status.success());
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(text.contains("limits[1].qps must be a number above 0"), "{text}");
    Ok(())
}
