//! The benchmark `many-streams`: what a hundred busy streams from HTTP to a webhook cost the masters and an operator.

use std::time::{Duration, Instant};

use anyhow::Context;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tepui_tests::harness::{MachineLock, WAIT_TIMEOUT};
use tepui_tests::hosts::Baseline;

use super::outputs::Webhook;
use super::senders::{Input, Sender, create_http_client};
use super::{MEMORY_PERIOD, pass_one_record, pass_records, submit};
use crate::cluster::BenchCluster;
use crate::meter::{Memory, Meter, read_counter};
use crate::{Figure, Settings};

const ID: &str = "many-streams";
const STREAMS: u64 = 100;
/// For each stream.
const RECORDS_PER_SECOND: usize = 3;
/// Each agent can hold an executor and the driver of every stream. They use a small part of what they reserve.
pub(super) const AGENT_RESOURCES: &str = "cpus:128;mem:32768";
/// The streams that start at the same time.
const START_GROUP: usize = 10;
const WRITE_INTERVAL: Duration = Duration::from_millis(20);

pub(crate) async fn measure_many_streams(settings: &Settings) -> anyhow::Result<Vec<Figure>> {
    let _lock = MachineLock::exclusive()?;
    raise_file_limit()?;

    let mut rounds = Vec::new();
    for _ in 0..settings.count_rounds_or_one() {
        rounds.push(Box::pin(run_round(settings)).await?);
    }
    Ok(Figure::combine_rounds(rounds))
}

/// The servers inherit the limit, and every driver and executor connects to some of them.
pub(super) fn raise_file_limit() -> anyhow::Result<()> {
    let (_, max_files) = getrlimit(Resource::RLIMIT_NOFILE)?;
    Ok(setrlimit(Resource::RLIMIT_NOFILE, max_files, max_files)?)
}

async fn run_round(settings: &Settings) -> anyhow::Result<Vec<Figure>> {
    let mut webhook = Webhook::start().await?;
    let cluster = BenchCluster::start(settings, 2, AGENT_RESOURCES).await?;
    let writes_ms = Box::pin(time_writes(&cluster, if settings.short { 1 } else { 5 })).await?;
    let mut figures =
        Vec::from(Figure::percentiles(ID, "an operator's write without streams", ["", ""], writes_ms));

    let streams = if settings.short { 5 } else { STREAMS };
    let mut senders = Box::pin(start_streams(settings, &cluster, &mut webhook, streams)).await?;

    figures.extend(Box::pin(measure_busy_phase(settings, &cluster, &mut senders, &mut webhook)).await?);
    pass_one_record(&mut senders, &mut webhook).await?;
    Ok(figures)
}

/// Starts streams from HTTP to `webhook`, and returns their senders once each has passed a record.
pub(super) async fn start_streams(
    settings: &Settings,
    cluster: &BenchCluster,
    webhook: &mut Webhook,
    streams: u64,
) -> anyhow::Result<Vec<Sender>> {
    let client = create_http_client()?;
    let mut senders: Vec<Sender> =
        (0..streams).map(|index| Sender::new(index, Input::http(cluster, &client))).collect();
    for group in senders.chunks_mut(START_GROUP) {
        for sender in group.iter() {
            submit(settings, cluster, sender, &*webhook, "").await?;
        }
        pass_one_record(group, webhook).await.context("start the streams")?;
    }
    Ok(senders)
}

async fn measure_busy_phase(
    settings: &Settings,
    cluster: &BenchCluster,
    senders: &mut [Sender],
    webhook: &mut Webhook,
) -> anyhow::Result<Vec<Figure>> {
    let leader = cluster.servers.wait_for_leader(WAIT_TIMEOUT).await?;
    let follower = cluster.servers.master_pid(usize::from(leader == 0)).context("find a follower")?;
    let read_written_bytes =
        || read_counter(follower, "io", "write_bytes:").context("read a follower's I/O counters");

    let raft_before = cluster.read_raft().await?;
    let baseline = Box::pin(Baseline::read(&cluster.operator, raft_before.term())).await?;
    let bytes_before = read_written_bytes()?;
    // Reading the PSS of so many processes would disturb them.
    let meter = Meter::start(cluster.servers.dir(), Memory::Anonymous, MEMORY_PERIOD);

    let seconds = settings.phase_duration().as_secs().max(1);
    let (latencies_ms, writes_ms) = tokio::try_join!(
        pass_records(senders, webhook, RECORDS_PER_SECOND, seconds),
        Box::pin(time_writes(cluster, seconds)),
    )?;

    let cost = meter.stop();
    let written_mb = (read_written_bytes()? - bytes_before) / 1e6;
    let raft = cluster.read_raft().await?;
    let entries =
        (raft.last_log_index() - raft_before.last_log_index()).saturating_sub(writes_ms.len() as u64);
    let after = Box::pin(Baseline::read(&cluster.operator, raft.term())).await?;

    let load = format!("{} streams of {RECORDS_PER_SECOND} records/s", senders.len());
    let single = |what: &str, unit, value| Figure::single(ID, &format!("{load}: {what}"), unit, "", value);
    let mut figures = vec![
        single("records, each delivered once", "", latencies_ms.len() as f64),
        single("Raft entries, without the operator's", "/s", entries as f64 / cost.wall_seconds),
        single("a follower's writes to disk", "MB/s", written_mb / cost.wall_seconds),
    ];
    figures.extend(Figure::percentiles(
        ID,
        &format!("{load}: an operator's write"),
        ["", "< 100"],
        writes_ms,
    ));
    figures.extend(Figure::percentiles(ID, &format!("{load}: record to webhook"), ["", ""], latencies_ms));
    figures.extend(baseline.compare(&after, ID, &format!("beside {load}")));
    figures.extend(cost.describe_load(ID, &load));

    // The peak counts the pages that the shims share with their zygote once for each task.
    let shared = Meter::start(cluster.servers.dir(), Memory::Proportional, MEMORY_PERIOD).stop();
    figures.push(single("memory at the end (PSS)", "MB", shared.peak_mb));
    Ok(figures)
}

/// Deactivates and reactivates an agent, over and over. Each call is an entry in the Raft log, and leaves running tasks
/// alone. Returns the milliseconds that each took.
async fn time_writes(cluster: &BenchCluster, seconds: u64) -> anyhow::Result<Vec<f64>> {
    let agents = cluster.operator.get_agents().await?.agents;
    let agent_id = agents.into_iter().find_map(|agent| agent.agent_info?.id).context("find an agent")?;

    let deadline = Instant::now() + Duration::from_secs(seconds);
    let mut latencies_ms = Vec::new();
    while Instant::now() < deadline {
        for is_active in [false, true] {
            let sent_at = Instant::now();
            if is_active {
                cluster.operator.reactivate_agent(agent_id.clone()).await?;
            } else {
                cluster.operator.deactivate_agent(agent_id.clone()).await?;
            }
            latencies_ms.push(sent_at.elapsed().as_secs_f64() * 1000.0);
            tokio::time::sleep(WRITE_INTERVAL).await;
        }
    }
    Ok(latencies_ms)
}
