//! The benchmark `quiet-streams`: how many quiet streams a small cluster holds, and the memory that each one adds.

use std::time::Duration;

use futures::future::try_join_all;
use tepui_tests::harness::MachineLock;

use super::many_streams::{AGENT_RESOURCES, raise_file_limit};
use super::outputs::{FileOutput, Webhook};
use super::senders::{Input, Sender, create_http_client};
use super::{MEMORY_PERIOD, pass_one_record, submit};
use crate::cluster::BenchCluster;
use crate::meter::{Memory, Meter};
use crate::{Figure, Settings};

const ID: &str = "quiet-streams";

/// What an agent offers on a host with 4 CPUs and 8 GiB.
const SMALL_AGENT_RESOURCES: &str = "cpus:4;mem:7168";
const MAX_HTTP_STREAMS: u64 = 60;
/// The streams that start at the same time. The drivers of a large group would take the room of its last executors.
const START_GROUP: u64 = 2;
/// The cluster is full if a group passes no record within this time.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const COUNT_BY_KEY: &str = "aggregate = { keys = ['n'], values = [{ function = 'count', as = 'records' }] }";

/// These bear the costs that all streams share, such as the pages of the executable.
const FIRST_FILE_STREAMS: u64 = 5;
const FURTHER_FILE_STREAMS: u64 = 20;

enum QuietCase {
    Capacity,
    Memory,
}

const CASES: [(&str, QuietCase); 2] = [("capacity", QuietCase::Capacity), ("memory", QuietCase::Memory)];

pub(crate) async fn measure_quiet_streams(settings: &Settings) -> anyhow::Result<Vec<Figure>> {
    let cases = settings.select(&CASES, |case| case.0)?;
    let _lock = MachineLock::exclusive()?;
    raise_file_limit()?;

    let mut figures = Vec::new();
    for (_, case) in cases {
        match case {
            QuietCase::Capacity => figures.push(Box::pin(measure_capacity(settings)).await?),
            QuietCase::Memory => figures.extend(Box::pin(measure_memory(settings)).await?),
        }
    }
    Ok(figures)
}

async fn measure_capacity(settings: &Settings) -> anyhow::Result<Figure> {
    let cluster = BenchCluster::start(settings, 3, SMALL_AGENT_RESOURCES).await?;
    let client = create_http_client()?;

    let max_streams = if settings.short { 4 } else { MAX_HTTP_STREAMS };
    let mut running = 0;
    let mut groups = Vec::new();
    while running < max_streams {
        // With a shared webhook, a late record of the last group would count as a repeated one of another.
        let mut webhook = Webhook::start().await?;
        let mut senders = Vec::new();
        for index in running..running + START_GROUP {
            let sender = Sender::new(index, Input::http(&cluster, &client));
            submit(settings, &cluster, &sender, &webhook, COUNT_BY_KEY).await?;
            senders.push(sender);
        }

        match tokio::time::timeout(START_TIMEOUT, pass_one_record(&mut senders, &mut webhook)).await {
            Ok(passed) => passed?,
            Err(_elapsed) => break,
        }
        running += START_GROUP;
        groups.push((senders, webhook));
    }

    // No stream may have made room for a later one.
    try_join_all(groups.iter_mut().map(|(senders, webhook)| pass_one_record(senders, webhook))).await?;

    let what = format!("HTTP streams that run on three agents with 4 CPUs and 7 GiB, of {max_streams}");
    Ok(Figure::single(ID, &what, "", ">= 50", running as f64))
}

async fn measure_memory(settings: &Settings) -> anyhow::Result<Vec<Figure>> {
    // Declared first, so that the cluster stops before the streams' directories are deleted.
    let mut streams = Vec::new();
    let cluster = BenchCluster::start(settings, 2, AGENT_RESOURCES).await?;

    let further = if settings.short { 2 } else { FURTHER_FILE_STREAMS };
    let before_mb = Box::pin(add_file_streams(settings, &cluster, &mut streams, FIRST_FILE_STREAMS)).await?;
    let after_mb = Box::pin(add_file_streams(settings, &cluster, &mut streams, further)).await?;
    let executors = cluster.count_executors().await?;

    // A stream that has stalled would be cheap too.
    try_join_all(streams.iter_mut().map(|(senders, output)| pass_one_record(senders, output))).await?;

    let added_mb = (after_mb - before_mb) / further as f64;
    let what = format!("{} quiet file streams", streams.len());
    Ok(vec![
        Figure::single(ID, "memory of a further quiet file stream (PSS)", "MB", "<= 5", added_mb),
        Figure::single(ID, &format!("{what}: memory of the cluster (PSS)"), "MB", "", after_mb),
        Figure::single(ID, &format!("{what}: executors"), "", "", executors as f64),
    ])
}

/// Starts streams from files to files. Returns the cluster's PSS in MB once each has passed a record and is quiet.
async fn add_file_streams(
    settings: &Settings,
    cluster: &BenchCluster,
    streams: &mut Vec<([Sender; 1], FileOutput)>,
    count: u64,
) -> anyhow::Result<f64> {
    let first_new = streams.len();
    for _ in 0..count {
        let sender = Sender::new(streams.len() as u64, Input::files()?);
        let output = FileOutput::create()?;
        submit(settings, cluster, &sender, &output, "").await?;
        streams.push(([sender], output));
    }

    let added = streams.iter_mut().skip(first_new);
    try_join_all(added.map(|(senders, output)| pass_one_record(senders, output))).await?;
    cluster.wait_for_scale_down(settings).await?;

    Ok(Meter::start(cluster.servers.dir(), Memory::Proportional, MEMORY_PERIOD).stop().peak_mb)
}
