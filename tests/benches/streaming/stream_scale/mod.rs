//! Stream benchmarks of one windowed aggregation: beside other engines (P14), with large state, and by checkpoint.
//!
//! Every run has a new cluster or JVM, and its output is verified row by row. The watermark stays a day behind, because
//! Flink reads files in no particular order, so all groups are open until the input ends.

mod everyday;
mod peers;
mod usage;
mod workload;

use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::Context;
use serde_json::Value;
use tepui::cluster::LocalCluster;
use tepui_proto::resources::Resources;
use tepui_sdk::tepui::operator::DriverSpec;
use tepui_streaming::Job;
use tepui_streaming::register::REGISTER_KEY;
use tepui_tests::harness::{MachineLock, Watchdog};

use super::streams;
use crate::{Figure, Settings};
pub(crate) use everyday::compare_workloads;
use usage::Usage;
use workload::Workload;

const TUNED: &str = "tepui";
const DEFAULTS: &str = "tepui-defaults";
/// The default job with a driver that is large enough from the start.
const LARGE_DRIVER: &str = "tepui-large-driver";
/// The default job with its checkpoint in the cluster. The others have theirs in a directory.
const CLUSTER_CHECKPOINT: &str = "tepui-cluster-checkpoint";
const ENGINES: [&str; 6] = [TUNED, DEFAULTS, "flink", "spark3", "spark4", "duckdb"];
const JOB_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(25);

const JOB: &str = "name = 'job'
    source.kind = 'files'
    source.finite = true
    source.columns = [{ name = 'key' }, { name = 'amount', type = 'int' }, { name = 'time', type = 'int' }]
    source.event_time = { column = 'time', format = 'unix_ms', watermark_delay = '1d' }
    window.size = '1h'
    aggregate.keys = ['key']
    aggregate.values = [{ function = 'count', as = 'n' }, { function = 'sum', column = 'amount', as = 'total' }]
    sink = { kind = 'files', path = 'out' }";
const TUNING: &str = "slots = 2
    batch = { interval_ms = 10, max_records = 1000000, max_bytes = '64MiB' }
    backpressure.enabled = false
    executors = { count = 2, cpus = 1, mem = 1024 }";

/// Runs `stream-peers`. Engines take turns, in reverse order in every other round.
pub(crate) async fn compare(settings: &Settings) -> anyhow::Result<Vec<Figure>> {
    let (engines, _lock) = (select_engines(&settings.engines)?, MachineLock::exclusive()?);
    let (rows, mut figures) = (if settings.short { 100_000 } else { 10_000_000 }, Vec::new());
    let cases: [(&'static str, u64, &'static str); 2] =
        [("few-keys", 1_000, ">= 6"), ("many-keys", rows / 10, ">= 3")];
    let baseline = if engines.contains(&TUNED) { TUNED } else { DEFAULTS };

    for &(_, keys, lead) in settings.select(&cases, |case| case.0)? {
        let dir = tempfile::Builder::new().prefix("tepui-bench-").tempdir()?;
        let workload = Workload::write(dir.path().join("in"), 10, rows, keys)?;
        let mut runs = vec![Vec::new(); engines.len()];
        for round in 0..settings.count_rounds() {
            for turn in 0..engines.len() {
                let index = if round % 2 == 0 { turn } else { engines.len() - 1 - turn };
                runs[index].push(run(settings, engines[index], &workload).await?);
            }
        }
        let tepui = engines.iter().position(|engine| *engine == baseline).map(|index| &runs[index]);
        for (&engine, runs) in engines.iter().zip(&runs) {
            let values =
                |run: &Usage| [run.job_seconds, run.wall_seconds, run.cpu_seconds, run.peak_bytes / 1e6];
            let names = [("job", "s"), ("with startup", "s"), ("CPU", "s"), ("peak memory", "MB")];
            for (index, (name, unit)) in names.into_iter().enumerate() {
                let (what, value) = (format!("{keys} keys, {name}: {engine}"), |run| values(run)[index]);
                figures.push(Figure::of("P14", &what, unit, "", runs.iter().map(value).collect()));
                let Some(tepui) = tepui.filter(|_| engine != baseline) else { continue };
                let target = match (index, engine) {
                    (1.., _) | (_, "duckdb") => "",
                    (_, DEFAULTS) => "<= 1.5",
                    _ => lead,
                };
                let ratios = runs.iter().zip(tepui).map(|(run, tepui)| value(run) / value(tepui)).collect();
                figures.push(Figure::of("P14", &format!("{what} / {baseline}"), "x", target, ratios));
            }
        }
    }
    Ok(figures)
}

/// Runs `stream-state`. The baseline of the driver's memory is a job with as many rows and few groups.
pub(crate) async fn state(settings: &Settings) -> anyhow::Result<Vec<Figure>> {
    let (_lock, mut figures) = (MachineLock::exclusive()?, Vec::new());
    for groups in if settings.short { [50_000, 500_000] } else { [1_000_000, 10_000_000] } {
        let dir = tempfile::Builder::new().prefix("tepui-bench-").tempdir()?;
        let few = Workload::write(dir.path().join("few"), 10, groups, 1_000)?;
        let baseline_bytes = run(settings, LARGE_DRIVER, &few).await?.driver_peak_bytes;
        let many = Workload::write(dir.path().join("many"), 10, groups, groups)?;
        let runs = repeat(settings, LARGE_DRIVER, &many).await?;
        let mut add = |what: &str, unit, target, value: &dyn Fn(&Usage) -> f64| {
            let what = format!("{groups} groups: {what}");
            figures.push(Figure::of("stream-state", &what, unit, target, runs.iter().map(value).collect()));
        };
        let per_group = |run: &Usage| (run.driver_peak_bytes - baseline_bytes) / groups as f64;
        add("the driver's peak above its baseline, per group", "B", "<= 120", &per_group);
        add("the driver's peak", "MB", "", &|run| run.driver_peak_bytes / 1e6);
        add("peak of the whole cluster", "MB", "", &|run| run.peak_bytes / 1e6);
        add("job", "s", "", &|run| run.job_seconds);
    }
    Ok(figures)
}

/// Runs `checkpoints`. The two kinds take turns, in reverse order in every other round.
pub(crate) async fn checkpoints(settings: &Settings) -> anyhow::Result<Vec<Figure>> {
    let _lock = MachineLock::exclusive()?;
    let rows = if settings.short { 100_000 } else { 10_000_000 };
    let mut figures = Vec::new();
    for (keys, target) in [(1_000, "<= 1.3"), (rows / 10, "<= 2")] {
        let dir = tempfile::Builder::new().prefix("tepui-bench-").tempdir()?;
        let workload = Workload::write(dir.path().join("in"), 10, rows, keys)?;

        let mut directory = Vec::new();
        let mut cluster = Vec::new();
        let mut turns = [(DEFAULTS, &mut directory), (CLUSTER_CHECKPOINT, &mut cluster)];
        for _ in 0..settings.count_rounds() {
            for (engine, seconds) in &mut turns {
                seconds.push(run(settings, engine, &workload).await?.job_seconds);
            }
            turns.reverse();
        }

        let ratios = cluster.iter().zip(&directory).map(|(cluster, directory)| cluster / directory).collect();
        figures.extend([
            Figure::of("checkpoints", &format!("{keys} keys, local directory"), "s", "", directory),
            Figure::of("checkpoints", &format!("{keys} keys, cluster"), "s", "", cluster),
            Figure::of("checkpoints", &format!("{keys} keys, cluster / directory"), "x", target, ratios),
        ]);
    }
    Ok(figures)
}

/// Returns the requested engines, or all that are installed.
fn select_engines(requested: &[String]) -> anyhow::Result<Vec<&'static str>> {
    if let Some(name) = requested.iter().find(|name| !ENGINES.contains(&name.as_str())) {
        anyhow::bail!("unknown engine {name}; available: {}", ENGINES.join(","));
    }
    let mut engines = Vec::new();
    for name in ENGINES.into_iter().filter(|name| requested.is_empty() || requested.iter().any(|r| r == name))
    {
        match (!name.starts_with(TUNED)).then(|| peers::locate(name)) {
            Some(Err(error)) if requested.is_empty() => eprintln!("skipped {name}: {error:#}"),
            Some(Err(error)) => return Err(error),
            _ => engines.push(name),
        }
    }
    Ok(engines)
}

async fn repeat(settings: &Settings, engine: &str, workload: &Workload) -> anyhow::Result<Vec<Usage>> {
    let mut runs = Vec::new();
    for _ in 0..settings.count_rounds() {
        runs.push(run(settings, engine, workload).await?);
    }
    Ok(runs)
}

async fn run(settings: &Settings, engine: &str, workload: &Workload) -> anyhow::Result<Usage> {
    let temporary = tempfile::Builder::new().prefix("tepui-bench-").tempdir()?;
    let dir = &temporary.path().canonicalize()?;
    let _watchdog = Watchdog::start(dir)?;
    let usage = if engine.starts_with(TUNED) {
        // The cluster stops after the measurement.
        let mut cluster = None;
        let job = async {
            let cluster = cluster.insert(streams::start_cluster(settings, dir).await?);
            tokio::time::timeout(JOB_TIMEOUT, run_job(cluster, engine, &workload.dir, dir)).await?
        };
        usage::measure(dir, Box::pin(job)).await
    } else {
        usage::measure(dir, peers::run(peers::prepare(engine, &workload.dir, dir).await?)).await
    };
    let usage = usage.with_context(|| format!("run {engine}"))?;
    workload.verify(&dir.join("out")).with_context(|| format!("verify the output of {engine}"))?;
    eprintln!("{engine}: {usage:.2?}");
    Ok(usage)
}

/// Returns the seconds from the start of the first batch, which waits for the executors, until all output is published.
async fn run_job(cluster: &LocalCluster, engine: &str, input: &Path, dir: &Path) -> anyhow::Result<f64> {
    let checkpoint = if engine == CLUSTER_CHECKPOINT { "" } else { "checkpoint.path = 'state'" };
    let text = format!(
        "{JOB}\n{checkpoint}\nsource.path = '{}'\n{}",
        input.display(),
        if engine == TUNED { TUNING } else { "" }
    );
    let mut spec = tepui_streaming::submit::driver_spec(&Job::from_toml_str(&text)?.with_base(dir)?)?;
    if [TUNED, LARGE_DRIVER].contains(&engine) {
        spec.resources = Resources::parse("cpus:1;mem:4096")?.to_proto();
    }
    submit_and_wait(cluster, spec, dir).await
}

/// Runs the driver of a job named `job` that writes to `dir/out`. Returns the seconds that [`run_job`] describes.
async fn submit_and_wait(cluster: &LocalCluster, spec: DriverSpec, dir: &Path) -> anyhow::Result<f64> {
    let client = tepui_sdk::operator::Client::new(cluster.masters())?;
    client.submit_driver(spec).await?;
    let mut started_ms = None;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some(bytes) = client.state_get("job", REGISTER_KEY).await.ok().and_then(|entry| entry.value)
        else {
            continue;
        };
        let register: Value = serde_json::from_slice(&bytes).unwrap_or_default();
        let error = &register["trouble"]; // released
        anyhow::ensure!(error.is_null(), "the job failed: {error}");
        anyhow::ensure!(register["generation"].as_u64() <= Some(1), "the driver was relaunched");
        let first = |key: &str| register["stats"][0][key].as_f64();
        started_ms = started_ms.or_else(|| Some(first("at")? - first("ms")? - first("commit_ms")?));
        let mut outputs = register["committed"]["outputs"].as_array().into_iter().flatten();
        let is_published =
            |file: &Value| file["published"].as_str().is_some_and(|to| dir.join("out").join(to).exists());
        if register["finished"] == true && outputs.all(is_published) {
            return Ok(UNIX_EPOCH.elapsed()?.as_secs_f64() - started_ms.context("no batch")? / 1000.0);
        }
    }
}
