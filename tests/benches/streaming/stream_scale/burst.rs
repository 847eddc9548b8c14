//! The benchmark `burst`: how long a quiet stream takes for a large file, with and without a fixed `executors.count`.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use serde_json::Value;
use tepui_streaming::register::REGISTER_KEY;
use tepui_testkit::Wait;
use tepui_tests::harness::{MachineLock, WAIT_TIMEOUT, eventually};

use super::workload::Workload;
use super::{JOB_TIMEOUT, POLL_INTERVAL};
use crate::cluster::{BenchCluster, create_dir};
use crate::{CheckpointLocation, Figure, Settings};

const ID: &str = "burst";
const ROWS: u64 = 10_000_000;
const KEYS: u64 = 1_000;
const FIXED_COUNTS: [usize; 3] = [1, 2, 4];
const AGENT_RESOURCES: &str = "cpus:10;mem:8192";
/// The default of `batch.interval_ms`.
const BATCH_INTERVAL: Duration = Duration::from_secs(1);

const STREAM: &str = "burst";
const FIRST_FILE: &str = "first.csv";
/// The only file that [`Workload::write`] creates here.
const LARGE_FILE: &str = "000000.csv";
/// The windows never close, so they emit updates.
const STREAM_KEYS: &str = "source.kind = 'files'
    source.path = 'in'
    source.columns = [{ name = 'key' }, { name = 'amount', type = 'int' }, { name = 'time', type = 'int' }]
    source.event_time = { column = 'time', format = 'unix_ms', watermark_delay = '1d' }
    window = { size = '1h', emit = 'updates' }
    aggregate.keys = ['key']
    aggregate.values = [{ function = 'count', as = 'n' }, { function = 'sum', column = 'amount', as = 'total' }]
    sink = { kind = 'files', path = 'out' }";

pub(crate) async fn measure_burst(settings: &Settings) -> anyhow::Result<Vec<Figure>> {
    let _lock = MachineLock::exclusive()?;
    let rows = if settings.short { 100_000 } else { ROWS };
    let dir = create_dir()?;
    let mut workload = Workload::write(dir.path().join("staged"), 1, rows, KEYS)?;
    workload.add_file_with_one_row(FIRST_FILE)?;

    let mut scaled_runs = Vec::new();
    let mut fixed_seconds = FIXED_COUNTS.map(|count| (count, Vec::new()));
    for _ in 0..settings.count_rounds() {
        scaled_runs.push(Box::pin(run(settings, &workload, rows, None)).await?);
        for (count, seconds) in &mut fixed_seconds {
            seconds.push(Box::pin(run(settings, &workload, rows, Some(*count))).await?.seconds);
        }
    }

    let fixed = fixed_seconds.map(|(count, seconds)| {
        Figure::of(ID, &format!("{rows} rows, executors.count = {count}"), "s", "", seconds)
    });
    let best_seconds = fixed.iter().map(|figure| figure.value).fold(f64::INFINITY, f64::min);

    let what = format!("{rows} rows, without a count");
    let scaled = Figure::of(ID, &what, "s", "", scaled_runs.iter().map(|burst| burst.seconds).collect());
    let ratio = scaled.value / best_seconds;
    let executors = scaled_runs.iter().map(|burst| burst.executors_before as f64).collect();

    let mut figures = Vec::from(fixed);
    figures.push(scaled);
    figures.push(Figure::of(ID, &format!("{what}: executors before the burst"), "", "", executors));
    figures.push(Figure::single(ID, &format!("{what} / the best fixed count"), "x", "<= 1.2", ratio));
    Ok(figures)
}

struct BurstRun {
    executors_before: usize,
    /// From the arrival of the file until its last row is committed.
    seconds: f64,
}

async fn run(
    settings: &Settings,
    workload: &Workload,
    rows: u64,
    fixed_count: Option<usize>,
) -> anyhow::Result<BurstRun> {
    let cluster = BenchCluster::start(settings, 2, AGENT_RESOURCES).await?;
    Box::pin(start_quiet_stream(settings, &cluster, workload, fixed_count)).await?;

    // Otherwise the file would arrive at a point of the batch interval that depends on the case.
    tokio::time::sleep(BATCH_INTERVAL.mul_f64(rand::random())).await;
    let executors_before = cluster.count_executors().await?;

    let started_at = Instant::now();
    deliver_file(workload, LARGE_FILE, cluster.dir())?;
    wait_for_records(&cluster, 1 + rows).await?;
    let seconds = started_at.elapsed().as_secs_f64();

    // The output of a batch is published after its commit.
    let wait = Wait::up_to(WAIT_TIMEOUT);
    while let Err(error) = workload.verify_revisions(&cluster.dir().join("out")) {
        wait.retry(|| format!("verify the output: {error:#}")).await?;
    }
    Ok(BurstRun { executors_before, seconds })
}

/// Returns once the stream has committed one row, and has the executors that it keeps while it is quiet.
async fn start_quiet_stream(
    settings: &Settings,
    cluster: &BenchCluster,
    workload: &Workload,
    fixed_count: Option<usize>,
) -> anyhow::Result<()> {
    fs::create_dir(cluster.dir().join("in"))?;
    deliver_file(workload, FIRST_FILE, cluster.dir())?;

    let count_key = fixed_count.map(|count| format!("executors.count = {count}")).unwrap_or_default();
    let checkpoint = settings.checkpoint.unwrap_or(CheckpointLocation::Cluster);
    cluster.submit_stream(STREAM, &format!("{STREAM_KEYS}\n{count_key}"), checkpoint).await?;
    wait_for_records(cluster, 1).await?;

    let Some(count) = fixed_count else { return cluster.wait_for_scale_down(settings).await };
    let has_all = || async { (cluster.count_executors().await.ok()? == count).then_some(()) };
    eventually("all executors", has_all).await
}

/// Renames a link to a file of the workload into the input directory, so that the file is left for the next run.
fn deliver_file(workload: &Workload, name: &str, job_dir: &Path) -> anyhow::Result<()> {
    let link = job_dir.join(name);
    fs::hard_link(workload.dir.join(name), &link).with_context(|| format!("link {name}"))?;
    Ok(fs::rename(link, job_dir.join("in").join(name))?)
}

async fn wait_for_records(cluster: &BenchCluster, expected: u64) -> anyhow::Result<()> {
    let wait = Wait::up_to(JOB_TIMEOUT).every(POLL_INTERVAL);
    loop {
        let stored = Box::pin(cluster.operator.state_get(STREAM, REGISTER_KEY)).await;
        let bytes = stored.ok().and_then(|entry| entry.value).unwrap_or_default();
        let register: Value = serde_json::from_slice(&bytes).unwrap_or_default();

        let error = &register["trouble"]; // released
        ensure!(error.is_null(), "the stream failed: {error}");

        let records = register["totals"]["records"].as_u64().unwrap_or_default();
        ensure!(records <= expected, "the stream committed {records} records instead of {expected}");
        if records == expected {
            return Ok(());
        }
        wait.retry(|| format!("the stream committed {records} of {expected} records")).await?;
    }
}
