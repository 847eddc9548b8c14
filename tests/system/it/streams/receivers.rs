//! Receivers and their agents: the WAL directory that an agent provides, drains, and an unusable `source.wal`.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use axum::Router;
use axum::http::{HeaderMap, StatusCode};
use axum::routing::post;
use tepui_streaming::Job;
use tepui_tests::harness::{self, eventually, receiver_addresses};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::TEPUI;
use crate::streams::fixture::{SubmittedJob, run_tepui};

const SOURCE: &str =
    "[source]\nkind = 'http'\nlisten = '127.0.0.1:0'\ncolumns = [{ name = 'n', type = 'int' }]";

#[tokio::test(flavor = "multi_thread")]
async fn retiring_every_receivers_agent_while_the_sink_is_down_loses_nothing() -> anyhow::Result<()> {
    let rows = Arc::new(Mutex::new(Vec::new()));
    let is_up = Arc::new(AtomicBool::new(false));
    let received = Arc::clone(&rows);
    let accepts = Arc::clone(&is_up);
    let accept = move |body: String| {
        if !accepts.load(Ordering::Relaxed) {
            return std::future::ready(StatusCode::SERVICE_UNAVAILABLE);
        }
        received.lock().unwrap().extend(body.lines().map(str::to_owned));
        std::future::ready(StatusCode::OK)
    };
    let router: Router = Router::new().route("/", post(accept));

    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    let mut server = JoinSet::new();
    server.spawn(async move { axum::serve(listener, router).await });

    let dir = tempfile::tempdir()?;
    let job = Job::from_toml_str(&format!(
        "name = 'events'\ncheckpoint.path = '{}/state'\n\
         sink = {{ kind = 'webhook', url = 'http://{address}/' }}\n{SOURCE}",
        dir.path().display()
    ))?;
    let test = harness::start(harness::stable_options(TEPUI, 1, 4)).await?;
    let stream = SubmittedJob::new(&test, job, &[]).await?;

    let sent = Vec::from_iter((1..10).map(|number| format!("{{\"n\":{number}}}")));
    for (number, record) in (1..).zip(&sent) {
        stream.send(Some(number), record).await?;
        // The first batch blocks at the sink, so the other records stay in the WALs.
        stream.wait_until("a commit", |register| register.totals.records > 0).await?;
    }

    let provided = (0..4).flat_map(|agent| fs::read_dir(test.cluster.agent_dir(agent).join("wal")));
    let modes = provided.flatten().map(|user| user.unwrap().metadata().unwrap().permissions().mode() & 0o777);
    assert_eq!(Vec::from_iter(modes), [0o700, 0o700]);

    for (agent, _) in receiver_addresses(&stream.job) {
        run_tepui(&test.cluster.masters(), &["agents", "drain", &agent, "--mark-gone", "--wait"]).await?;
        assert!(receiver_addresses(&stream.job).iter().all(|(listed, _)| *listed != agent));
    }

    is_up.store(true, Ordering::Relaxed);
    eventually("all rows", || async { (rows.lock().unwrap().len() >= sent.len()).then_some(()) }).await?;
    rows.lock().unwrap().sort();
    assert_eq!(*rows.lock().unwrap(), sent);

    let status = stream.status(&[]).await?;
    assert!(!status.contains("gone"), "{status}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn single_records_arrive_once_and_in_order_across_a_restart_of_the_driver() -> anyhow::Result<()> {
    let parts = Arc::new(Mutex::new(Vec::new()));
    let received = Arc::clone(&parts);
    let accept = move |headers: HeaderMap, body: String| {
        let part = (headers["idempotency-key"].clone(), body);
        let mut parts = received.lock().unwrap();
        if !parts.contains(&part) {
            parts.push(part);
        }
        std::future::ready(StatusCode::OK)
    };
    let router: Router = Router::new().route("/", post(accept));

    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    let mut server = JoinSet::new();
    server.spawn(async move { axum::serve(listener, router).await });

    // With default settings, the driver takes such records from the receivers' signals and runs their slots.
    let job = Job::from_toml_str(&format!(
        "name = 'events'\nsink = {{ kind = 'webhook', url = 'http://{address}/' }}\n{SOURCE}"
    ))?;
    let test = harness::start(harness::stable_options(TEPUI, 1, 2)).await?;
    let stream = SubmittedJob::new(&test, job, &[]).await?;

    let url = eventually("a receiver", || {
        Box::pin(async {
            let status: serde_json::Value = stream.status(&["--output", "json"]).await.ok()?.parse().ok()?;
            status[0]["receivers"][0]["url"].as_str().map(str::to_owned)
        })
    })
    .await?;
    let http = reqwest::Client::builder().no_proxy().timeout(harness::WAIT_TIMEOUT).build()?;

    let read_output = || String::from_iter(parts.lock().unwrap().iter().map(|(_, body)| body.clone()));
    let mut sent = String::new();
    for number in 1..=10_u64 {
        let record = format!("{{\"n\":{number}}}\n");
        for _attempt in 0..2 {
            eventually("an acknowledgement", || async {
                let request = http.post(&url).header("tepui-sender", "test").header("tepui-number", number);
                request.body(record.clone()).send().await.ok()?.error_for_status().ok()
            })
            .await?;
        }
        sent += &record;

        if number == 5 {
            run_tepui(&test.cluster.masters(), &["restart-driver", "events"]).await?;
            stream.wait_until("a new driver", |register| register.generation > 1).await?;
        }
        eventually("the row", || async { (read_output().len() >= sent.len()).then_some(()) }).await?;
        assert_eq!(read_output(), sent);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unusable_wal_directory_is_a_stall_that_names_it() -> anyhow::Result<()> {
    let file = tempfile::NamedTempFile::new()?;
    let path = file.path().display();
    let job = Job::from_toml_str(&format!(
        "name = 'events'\nsink.kind = 'stdout'\nexecutors.count = 1\n{SOURCE}\ncopies = 1\nwal = '{path}'"
    ))?;

    let test = harness::start(harness::stable_options(TEPUI, 1, 1)).await?;
    let stream = SubmittedJob::new(&test, job, &[]).await?;
    stream.wait_for_stall(Some(&format!("cannot use its WAL directory in {path}"))).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sender_that_restarts_its_counter_is_a_problem_until_that_is_dismissed() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let job = Job::from_toml_str(&format!(
        "name = 'events'\ncheckpoint.path = '{}/state'\nsink.kind = 'stdout'\n{SOURCE}",
        dir.path().display()
    ))?;
    let test = harness::start(harness::stable_options(TEPUI, 1, 2)).await?;
    let masters = test.cluster.masters();
    let stream = SubmittedJob::new(&test, job, &[]).await?;

    stream.send(Some(1), r#"{"n":1}"#).await?;
    stream.send(Some(1), r#"{"n":2}"#).await?;
    eventually("the problem", || async {
        let status = run_tepui(&masters, &["status", "--output", "json"]).await.ok()?;
        status.contains("`tepui stream dismiss events reused_numbers`").then_some(())
    })
    .await?;

    stream.stop().await?;
    assert!(stream.status(&[]).await?.contains("events reports reused_numbers: sender test"));

    run_tepui(&masters, &["stream", "dismiss", "events", "reused_numbers"]).await?;
    assert!(!stream.status(&[]).await?.contains("reused_numbers"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_deletes_a_wal_directory_only_after_the_removal_of_its_stream() -> anyhow::Result<()> {
    let job = Job::from_toml_str(&format!(
        "name = 'events'\nsink.kind = 'stdout'\nexecutors.count = 1\n{SOURCE}\ncopies = 1"
    ))?;
    let mut options = harness::stable_options(TEPUI, 1, 1);
    options.agent_args.push("--gc-delay=1secs".to_owned());
    let test = harness::start(options).await?;
    let stream = SubmittedJob::new(&test, job, &[]).await?;

    let client = test.operator()?;
    let dir = eventually("a disk in the roster", || async {
        let roster = client.state_get("events", "receivers").await.ok()?;
        let roster: serde_json::Value = serde_json::from_slice(roster.value()).ok()?;
        roster["disks"][0]["dir"].as_str().map(PathBuf::from)
    })
    .await?;
    stream.stop().await?;

    // Its removal shows that the agent has looked at both.
    let namesake = dir.with_extension("0123abcd");
    fs::create_dir(&namesake)?;
    fs::write(namesake.join("lock"), "")?;
    eventually("the removal of a namesake's directory", || async { (!namesake.exists()).then_some(()) })
        .await?;
    assert!(dir.exists());

    run_tepui(&test.cluster.masters(), &["kill-driver", "events", "--remove"]).await?;
    eventually("the removal of the directory", || async { (!dir.exists()).then_some(()) }).await
}
