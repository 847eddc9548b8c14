//! Receivers on real agents: a receiver's host, the driver and the leading master are killed, and every acknowledged
//! record appears in the output exactly once.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tepui::demo::{self, live_view};
use tepui::live::LiveView;
use tepui_streaming::Job;
use tepui_tests::harness::{self, TestCluster, WAIT_TIMEOUT, receiver_addresses};
use tokio::task::JoinSet;

use crate::TEPUI;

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
         [sink]\nkind = 'files'\npath = '{root}/out'\n[checkpoint]\npath = '{root}/state'\n\
         [batch]\ninterval_ms = 200\n[executors]\ncount = 3\ncpus = 0.1\n"
    );
    Ok(Job::from_toml_str(&text)?)
}

/// Sends requests sequentially, retrying each until a receiver acknowledges it. Continues until the kills are `done`,
/// because there are no batches without input. Returns the number of records sent.
async fn send(job: Job, sender: u64, done: Arc<AtomicBool>) -> anyhow::Result<u64> {
    let http = reqwest::Client::builder().no_proxy().timeout(Duration::from_secs(3)).build()?;
    let mut number = 0_u64;
    while number < MIN_REQUESTS || !done.load(Ordering::Relaxed) {
        number += 1;
        let first = (number - 1) * RECORDS_PER_REQUEST;
        let lines =
            (first..first + RECORDS_PER_REQUEST).map(|n| format!("{{\"sender\":{sender},\"n\":{n}}}\n"));
        let body: String = lines.collect();
        let deadline = Instant::now() + WAIT_TIMEOUT;
        for attempt in sender.. {
            anyhow::ensure!(Instant::now() < deadline, "request {number} of sender {sender} timed out");
            let receivers = receiver_addresses(&job);
            if let Some((_, address)) = receivers.get(usize::try_from(attempt)? % receivers.len().max(1)) {
                let request = http
                    .post(format!("http://{address}/records"))
                    .header("tepui-job", &job.name)
                    .body(body.clone());
                let request =
                    request.header("tepui-sender", sender.to_string()).header("tepui-number", number);
                if request.send().await.is_ok_and(|response| response.status().is_success()) {
                    break;
                }
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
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
    let deadline = Instant::now() + WAIT_TIMEOUT;
    let target = live_view::stream(live, JOB).batch + batches;
    while live_view::stream(live, JOB).batch < target {
        let driver = live_view::driver(live, JOB);
        anyhow::ensure!(Instant::now() < deadline, "no {what}: {driver:?}\n{}", test.cluster.log_tails());
        live.changed(Duration::from_millis(100)).await;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_records_count_once_despite_host_driver_and_leader_crashes() -> anyhow::Result<()> {
    let mut test = harness::start(harness::options(TEPUI, 3, 3)).await?;
    let dir = tempfile::tempdir()?;
    let job = job(dir.path())?;
    tepui::commands::submit::submit_job(&test.cluster.masters(), &job).await?;
    let mut live = LiveView::follow(test.cluster.masters());
    let (mut senders, done) = (JoinSet::new(), Arc::new(AtomicBool::new(false)));
    for sender in 0..SENDERS {
        senders.spawn(send(job.clone(), sender, Arc::clone(&done)));
    }
    wait_for_batches(&test, &mut live, "first batches", 3).await?;

    // Kill a receiver's host, with everything that runs on it.
    let (listening, _) =
        receiver_addresses(&job).pop().ok_or_else(|| anyhow::anyhow!("no receiver is listening"))?;
    let address = live_view::agent_address(&live, &listening);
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
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while counts.len() as u64 != total {
        anyhow::ensure!(
            Instant::now() < deadline,
            "{} of {total}\n{}",
            counts.len(),
            test.cluster.log_tails()
        );
        tokio::time::sleep(Duration::from_millis(200)).await;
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
