//! Receivers on real agents: a receiver's host, the driver and the leading master are killed, and every acknowledged
//! record appears in the output exactly once.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tepui::demo::{self, live_view};
use tepui::live::LiveView;
use tepui_sdk::operator::Client;
use tepui_streaming::Job;
use tepui_streaming::receiver::{RECEIVERS_KEY, ReceiverAddress, list_receivers};
use tepui_streaming::testing::Minio;
use tepui_testkit::Wait;
use tepui_tests::harness::{self, TestCluster, WAIT_TIMEOUT, eventually};
use tokio::task::JoinSet;

use crate::TEPUI;
use crate::stream_fixture::{SubmittedJob, run_tepui};

const JOB: &str = "events";
const SENDERS: u64 = 3;
/// Minimum number of requests per sender.
const MIN_REQUESTS: u64 = 400;
const RECORDS_PER_REQUEST: u64 = 5;

fn job(dir: &std::path::Path) -> anyhow::Result<Job> {
    let root = dir.display();
    let text = format!(
        "name = '{JOB}'\n[source]\nkind = 'http'\nlisten = '127.0.0.1:0'\nwal = '{root}/{{agent}}'\nnumbered = true\n\
         columns = [{{ name = 'sender', type = 'int' }}, {{ name = 'n', type = 'int' }}]\n\
         [sink]\nkind = 'files'\npath = '{root}/out'\n\
         [batch]\ninterval_ms = 200\n[executors]\ncount = 3\ncpus = 0.1\n"
    );
    Ok(Job::from_toml_str(&text)?)
}

async fn find_receivers(operator: &Client) -> anyhow::Result<Vec<ReceiverAddress>> {
    Ok(list_receivers(operator.state_get(JOB, RECEIVERS_KEY).await?.value())?)
}

/// Sends requests sequentially, retrying each until a receiver acknowledges it. Continues until the kills are `done`,
/// because there are no batches without input. Returns the number of records sent.
async fn send(operator: Client, sender: u64, done: Arc<AtomicBool>) -> anyhow::Result<u64> {
    let http = reqwest::Client::builder().no_proxy().timeout(Duration::from_secs(3)).build()?;
    let mut receivers: Vec<ReceiverAddress> = Vec::new();
    let mut number = 0_u64;
    while number < MIN_REQUESTS || !done.load(Ordering::Relaxed) {
        number += 1;
        let first = (number - 1) * RECORDS_PER_REQUEST;
        let lines =
            (first..first + RECORDS_PER_REQUEST).map(|n| format!("{{\"sender\":{sender},\"n\":{n}}}\n"));
        let body: String = lines.collect();
        let wait = Wait::up_to(WAIT_TIMEOUT);
        for attempt in sender.. {
            if let Some(receiver) = receivers.get(usize::try_from(attempt)? % receivers.len().max(1)) {
                let request = http.post(&receiver.url).header("tepui-job", JOB).body(body.clone());
                let request =
                    request.header("tepui-sender", sender.to_string()).header("tepui-number", number);
                if request.send().await.is_ok_and(|response| response.status().is_success()) {
                    break;
                }
            }
            receivers = find_receivers(&operator).await.unwrap_or(receivers);
            wait.retry(|| format!("request {number} of sender {sender}")).await?;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Ok(number * RECORDS_PER_REQUEST)
}

async fn wait_for_batches(
    test: &TestCluster,
    live: &mut LiveView,
    what: &str,
    batches: u64,
) -> anyhow::Result<()> {
    let wait = Wait::up_to(WAIT_TIMEOUT);
    let target = live_view::stream(live, JOB).batch + batches;
    while live_view::stream(live, JOB).batch < target {
        let driver = live_view::driver(live, JOB);
        wait.retry(|| format!("no {what}: {driver:?}\n{}", test.cluster.log_tails())).await?;
        live.changed(Duration::from_millis(100)).await;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_records_count_once_despite_host_driver_and_leader_crashes() -> anyhow::Result<()> {
    let _core = harness::load::reserve_core().await?;
    let mut test = harness::start(harness::options(TEPUI, 3, 3)).await?;
    let dir = tempfile::tempdir()?;
    let job = job(dir.path())?;
    tepui::commands::work::submit::submit_job(&test.cluster.masters(), &job).await?;
    let mut live = LiveView::follow(test.cluster.masters());
    let (mut senders, done) = (JoinSet::new(), Arc::new(AtomicBool::new(false)));
    for sender in 0..SENDERS {
        senders.spawn(send(test.operator()?, sender, Arc::clone(&done)));
    }
    wait_for_batches(&test, &mut live, "first batches", 3).await?;

    // Kill a receiver's host, with everything that runs on it.
    let listening = find_receivers(&test.operator()?)
        .await?
        .pop()
        .ok_or_else(|| anyhow::anyhow!("no receiver is listening"))?;
    let address = live_view::agent_address(&live, &listening.agent);
    let agent = test.cluster.agents().iter().position(|candidate| Some(candidate) == address.as_ref());
    let agent = agent.ok_or_else(|| anyhow::anyhow!("no agent at {address:?}"))?;
    test.cluster.kill_agent_host(agent);
    wait_for_batches(&test, &mut live, "batch after the loss of a host", 3).await?;
    for pid in demo::driver_processes(test.cluster.dir(), 1) {
        kill(Pid::from_raw(pid), Signal::SIGKILL)?;
    }
    wait_for_batches(&test, &mut live, "batch after the driver was killed", 3).await?;
    let leader = test.cluster.wait_for_leader(WAIT_TIMEOUT).await?;
    test.cluster.kill_master(leader);
    wait_for_batches(&test, &mut live, "batch after the leader was killed", 3).await?;
    test.cluster.start_master(leader)?;
    test.cluster.start_agent(agent)?;

    done.store(true, Ordering::Relaxed);
    let mut total = 0_u64;
    while let Some(sent) = senders.join_next().await {
        total += sent??;
    }
    let mut counts = BTreeMap::<String, u32>::new();
    let wait = Wait::up_to(WAIT_TIMEOUT).every(Duration::from_millis(200));
    while counts.len() as u64 != total {
        wait.retry(|| format!("{} of {total}\n{}", counts.len(), test.cluster.log_tails())).await?;
        counts.clear();
        for file in tepui_streaming::local::published_files(&job.sink.path)? {
            let lines = std::fs::read_to_string(file)?;
            lines.lines().skip(1).for_each(|line| *counts.entry(line.to_owned()).or_default() += 1);
        }
    }
    let duplicates: Vec<_> = counts.iter().filter(|(_, count)| **count > 1).collect();
    assert!(duplicates.is_empty(), "{duplicates:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn published_receivers_keep_unread_records_when_the_checkpoint_moves() -> anyhow::Result<()> {
    let test = harness::start(harness::options(TEPUI, 1, 2)).await?;
    let masters = test.cluster.masters();
    let http = reqwest::Client::builder().no_proxy().timeout(WAIT_TIMEOUT).build()?;
    let dir = tempfile::tempdir()?;
    let path = |name: &str| dir.path().join(name).display().to_string();
    let change = |job: &Job, key, value| {
        Job::from_toml_str(&tepui_streaming::job::edit(job.as_toml(), &[(key, value)])?)
    };

    let in_cluster = change(&job(dir.path())?, "executors.count", 2.into())?;
    let in_directory = change(&in_cluster, "checkpoint.path", path("state").into())?;
    let minio = tokio::task::block_in_place(|| Minio::start(false));
    let in_bucket = minio.as_ref().map(|server| server.keep(&in_cluster));

    let send = async |number: u64| {
        let status = run_tepui(&masters, &["stream", "status", JOB, "--output", "json"]).await.ok()?;
        let status: serde_json::Value = status.parse().ok()?;
        let request = http.post(status[0]["receivers"][0]["url"].as_str()?).header("tepui-job", JOB);
        let request = request.header("tepui-sender", "s").header("tepui-number", number);
        request.body(format!("{{\"n\":{number}}}")).send().await.ok()?.error_for_status().ok()
    };
    let stream = SubmittedJob::new(&test, in_directory, &["Published:1:pause"]).await?;
    let is_discovered = async || {
        let response =
            http.get(format!("http://{}/tepui/v1/endpoints?service={JOB}", masters[0])).send().await;
        let endpoints: Vec<serde_json::Value> = response.ok()?.json().await.ok()?;
        (endpoints.len() == 2).then_some(())
    };
    eventually("both receivers in service discovery", || Box::pin(is_discovered())).await?;
    eventually("an acknowledgement", || Box::pin(send(1))).await?;
    stream.wait_for_pause().await?;

    for (next, number) in [in_cluster].iter().chain(&in_bucket).zip(2..) {
        eventually("an acknowledgement", || Box::pin(send(number))).await?;
        let savepoint = path(&format!("savepoint-{number}"));
        run_tepui(&masters, &["stream", "stop", JOB, "--savepoint", &savepoint]).await?;
        assert!(!stream.status(&[]).await?.contains("receives at"));

        std::fs::write(path("job.toml"), next.as_toml())?;
        run_tepui(&masters, &["submit", &path("job.toml"), "--from", &savepoint]).await?;
        // The repeated request must not count.
        eventually("an acknowledgement", || Box::pin(send(1))).await?;
        stream
            .wait_until("the record from before the move", |register| register.totals.records == number)
            .await?;
    }

    // The count can match before the repeated request is read, so a new record follows it.
    let last: u64 = if in_bucket.is_some() { 4 } else { 3 };
    eventually("an acknowledgement", || Box::pin(send(last))).await?;
    stream
        .wait_until("the last record", |register| register.published && register.totals.records >= last)
        .await?;

    let mut numbers = Vec::new();
    for file in tepui_streaming::local::published_files(&dir.path().join("out"))? {
        let text = std::fs::read_to_string(file)?;
        for row in text.lines().skip(1) {
            numbers.push(row.rsplit(',').next().unwrap_or(row).parse::<u64>()?);
        }
    }
    numbers.sort_unstable();
    assert_eq!(numbers, (1..=last).collect::<Vec<u64>>());
    Ok(())
}
