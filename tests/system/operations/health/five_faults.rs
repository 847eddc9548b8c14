//! A dead master, a full disk, a failing health check, a stream whose sink is down and a job over its quota, at once.

use std::fs;
use std::future::IntoFuture;

use anyhow::Result;
use serde_json::json;
use tepui_testkit::reserve_port;
use tepui_tests::harness::{WAIT_TIMEOUT, eventually};

use super::{MonitoredCluster, alerts, get, list, wait_for, wait_for_event};

const STREAM: &str = r#"name = "clicks"
window = { size = "1s" }
aggregate = { keys = ["page"], values = [{ function = "count", as = "clicks" }] }
sink = { kind = "webhook", url = "http://127.0.0.1:PORT/" }
checkpoint = { path = "checkpoint" }
batch = { interval_ms = 200 }
executors = { count = 1, cpus = 0.2 }

[source]
kind = "files"
path = "in"
columns = [{ name = "time", type = "time" }, { name = "page" }]
event_time = { column = "time", watermark_delay = "1s", max_idle = "0s" }
on_bad_record = "skip"
"#;

#[tokio::test]
async fn five_faults_are_explained_until_they_are_fixed() -> Result<()> {
    let mut site = MonitoredCluster::start().await?;
    let (dir, sink_port) = (site.test.cluster.dir().to_owned(), reserve_port());
    site.wait_until_healthy().await?;
    site.test.cluster.kill_agent(1);
    site.test.cluster.agent_arguments(1).push("--min-free-disk=1000TB".to_owned());
    site.test.cluster.start_agent(1)?;
    fs::create_dir(dir.join("in"))?;
    site.write("in/1.csv", "time,page\n2020-01-01T00:00:10Z,a\n2020-01-01T00:00:20Z,b\n")?;
    site.write("clicks.toml", &STREAM.replace("PORT", &sink_port.to_string()))?;
    site.run("submit clicks.toml").await?;
    site.run("quota set team --limit cpus:0.5").await?;
    site.run_service("big", "sleep 600", 0.6, "role = 'team'\ncount = 2").await?;
    let check =
        format!("command = 'test -e {}/healthy', grace_period = '0s', failures = 1000", dir.display());
    site.run_service("web", "sleep 600", 0.1, &format!("health = {{ {check} }}")).await?;
    let dead = (site.test.cluster.wait_for_leader(WAIT_TIMEOUT).await? + 1) % 3;
    site.test.cluster.kill_master(dead);
    let reader = site.create_user("reader", "--preset reader").await?;
    let stranger = site.create_user("stranger", "--preset submitter --role other").await?;

    let master = site.wait_for_problem("master_down", "2 of 3 masters are up; one more failure").await?;
    assert_eq!(master["object"]["id"], (dead + 1).to_string());
    site.wait_for_problem("agent_disk", "has a full disk. The disk is full: ").await?;
    site.wait_for_problem(
        "task_unhealthy",
        "Job web fails its health check. Health check exited with status 1.",
    )
    .await?;
    let figures = "Job big cannot start 2 tasks. The quota of role team is too small: it uses 0.1 of its limit of \
                   0.5 cpus, and 0.6 more would exceed it.";
    let quota = site.wait_for_problem("job_waiting", figures).await?;
    assert_eq!(quota["command"], "tepui quota set team --limit cpus:1.3");
    let stream = site.wait_for_problem("stream_stalled", "Connection refused").await?;
    assert!(stream["why"].to_string().contains("It is waiting for its sink: "), "{stream}");
    site.wait_for_problem("stream_stalled", &format!("127.0.0.1:{sink_port}")).await?;
    wait_for(&reader, "cluster", &|cluster| list(&cluster["problems"]).len() == 5).await?;
    wait_for(&stranger, "cluster", &|cluster| list(&cluster["problems"]).len() == 2).await?;
    for view in ["cluster", "events", "streams", "jobs"] {
        let text = get(&stranger, &format!("/tepui/v1/view/{view}")).await?;
        assert!(
            ["\"clicks\"", "\"big\"", "\"web\"", "\"team\""].iter().all(|name| !text.contains(name)),
            "{text}"
        );
    }
    let metrics = eventually("the leader's metrics", || async {
        let metrics = get(&site.client_of(site.test.cluster.leader().await?).ok()?, "/metrics").await.ok()?;
        metrics.contains("tepui_master_problems{kind=\"job_waiting\"} 1\n").then_some(metrics)
    });
    alerts::assert_metrics_exist(&metrics.await?);

    let (listener, mut sink) =
        (tokio::net::TcpListener::bind(("127.0.0.1", sink_port)).await?, tokio::task::JoinSet::new());
    sink.spawn(axum::serve(listener, axum::Router::new().fallback(|_: String| async {})).into_future());
    site.write("in/2.csv", "time,page\n2020-01-01T00:00:01Z,tardy\nnoon,private\n")?;
    site.write("healthy", "")?;
    site.run("quota set team --limit cpus:1.3").await?;
    site.test.cluster.start_master(dead)?;
    site.test.cluster.kill_agent(1);
    site.test.cluster.agent_arguments(1).pop();
    site.test.cluster.start_agent(1)?;
    site.wait_until_healthy().await?;
    wait_for_event(&site.admin, "kind=stream&id=clicks&q=resolved+stalled").await?;

    let page = wait_for(&site.admin, "stream?id=clicks", &|page| list(&page["samples"]).len() == 2).await?;
    let column =
        |key: &str, field: &str| json!(Vec::from_iter(list(&page[key]).iter().map(|item| &item[field])));
    assert_eq!(column("pipeline", "kind"), json!(["source", "event time", "window", "aggregate", "sink"]));
    assert_eq!(column("samples", "kind"), json!(["late", "bad"]));
    assert_eq!(column("samples", "record"), json!(["2020-01-01T00:00:01Z, tardy", "noon,private"]));
    assert_eq!(
        list(&column("batches", "records")).iter().filter_map(|records| records.as_u64()).sum::<u64>(),
        4
    );
    assert!(!get(&reader, "/tepui/v1/view/stream?id=clicks").await?.contains("private"));
    Ok(())
}
