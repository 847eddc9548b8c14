//! Stream throughput benchmark (P14): records per second and commit latency, compared with a single-threaded baseline
//! that computes the same result without the framework.

use std::collections::HashMap;
use std::fmt::Write as _;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context;
use tepui::cluster::{LocalCluster, Options};
use tepui_streaming::Job;
use tepui_streaming::register::{REGISTER_KEY, Register};
use tepui_testkit::Wait;
use tepui_tests::harness::{MachineLock, WAIT_TIMEOUT};

use crate::{Figure, Settings};

const KEYS: u64 = 1_000;
const FILES: u64 = 8;

/// Writes numbered records of about 40 bytes into files of equal size.
fn write_input(dir: &Path, records: u64) -> anyhow::Result<()> {
    std::fs::create_dir_all(dir)?;
    for file in 0..FILES {
        let mut text = "seq,key,amount,time\n".to_owned();
        for seq in (file * records / FILES)..((file + 1) * records / FILES) {
            writeln!(text, "{seq},key-{},{},{}", seq * 7_919 % KEYS, seq % 1_000, 1_700_000_000_000 + seq)?;
        }
        std::fs::write(dir.join(format!("{file}.csv")), text)?;
    }
    Ok(())
}

fn job(name: &str, root: &Path, rest: &str) -> anyhow::Result<Job> {
    let root = root.display();
    let text = format!(
        "name = '{name}'\nslots = 4\n{rest}\n[source]\nkind = 'files'\npath = '{root}/in'\nfinite = true\n\
         columns = [{{ name = 'seq', type = 'int' }}, {{ name = 'key' }}, {{ name = 'amount', type = 'int' }}, \
         {{ name = 'time', type = 'int' }}]\nevent_time = {{ column = 'time', format = 'unix_ms', watermark_delay = '0s' }}\n\
         [sink]\nkind = 'files'\npath = '{root}/{name}'\n[checkpoint]\npath = '{root}/state-{name}'\n\
         [batch]\ninterval_ms = 10\nmax_records = 200000\n[backpressure]\nenabled = false\n[executors]\ncount = 2\ncpus = 1\n"
    );
    Ok(Job::from_toml_str(&text)?)
}

/// Starts three masters and two agents under `dir`. A job spreads its two executors over the two agents.
pub(crate) async fn start_cluster(settings: &Settings, dir: &Path) -> anyhow::Result<LocalCluster> {
    let mut options = Options::new(&settings.executable, dir.join("cluster"));
    options.agents = 2;
    // Enough for the driver and both executors, plus those of the previous job, which may still be exiting.
    options.resources = "cpus:8;mem:8192;disk:4096;ports:[31000-32000]".to_owned();
    options.log = "warn".to_owned();
    options.master_args = settings.master_args();
    let cluster = LocalCluster::start(options)?;
    cluster.wait_for_leader(WAIT_TIMEOUT).await?;
    Ok(cluster)
}

/// Runs a job to completion. Returns its records per second and the latency of each commit in milliseconds.
pub(crate) async fn run(cluster: &LocalCluster, job: &Job) -> anyhow::Result<(f64, Vec<f64>)> {
    tepui::commands::work::submit::submit_job(&cluster.masters(), job).await?;
    let client = tepui_sdk::operator::Client::new(cluster.masters())?;
    let wait = Wait::up_to(WAIT_TIMEOUT * 5).every(Duration::from_millis(100));
    let register: Register = loop {
        wait.retry(|| format!("job {} did not finish\n{}", job.name, cluster.log_tails())).await?;
        let Ok(entry) = client.state_get(&job.name, REGISTER_KEY).await else { continue };
        let register = serde_json::from_slice::<Register>(&entry.value.unwrap_or_default());
        if let Ok(register) = register
            && register.finished
        {
            break register;
        }
    };
    let batches: Vec<_> = register.stats.iter().filter(|batch| batch.records > 0).collect();
    let (first, last) = (batches.first().context("no batch")?, batches.last().context("no batch")?);
    let start = first.at - i64::try_from(first.ms + first.commit_ms)?;
    let records: u64 = batches.iter().map(|batch| batch.records).sum();
    let rate = records as f64 * 1000.0 / (last.at - start).max(1) as f64;
    Ok((rate, batches.iter().map(|batch| batch.commit_ms as f64).collect()))
}

/// Single-threaded baseline of the filter job.
fn filter_baseline(dir: &Path) -> anyhow::Result<f64> {
    let start = Instant::now();
    let mut writer = csv::Writer::from_path(dir.join("passed-alone.csv"))?;
    let records = read_input(dir, |record| {
        if number(record, 2)? >= 500 {
            writer.write_byte_record(record)?;
        }
        Ok(())
    })?;
    writer.flush()?;
    Ok(records as f64 / start.elapsed().as_secs_f64())
}

/// Calls `take` with each input record and returns the number of records.
fn read_input(
    dir: &Path,
    mut take: impl FnMut(&csv::ByteRecord) -> anyhow::Result<()>,
) -> anyhow::Result<u64> {
    let (mut record, mut records) = (csv::ByteRecord::new(), 0);
    for file in 0..FILES {
        let mut reader = csv::Reader::from_path(dir.join(format!("in/{file}.csv")))?;
        while reader.read_byte_record(&mut record)? {
            take(&record)?;
            records += 1;
        }
    }
    Ok(records)
}

fn number(record: &csv::ByteRecord, index: usize) -> anyhow::Result<i64> {
    Ok(std::str::from_utf8(&record[index])?.parse()?)
}

/// Single-threaded baseline of the windowed aggregation.
fn window_baseline(dir: &Path) -> anyhow::Result<f64> {
    let start = Instant::now();
    let mut counts: HashMap<(i64, Vec<u8>), (u64, u64)> = HashMap::new();
    let records = read_input(dir, |record| {
        let count = counts.entry((number(record, 3)? / 10_000, record[1].to_vec())).or_default();
        *count = (count.0 + 1, count.1 + u64::try_from(number(record, 2)?)?);
        Ok(())
    })?;
    let mut text = String::new();
    for ((window, key), (count, sum)) in counts {
        writeln!(text, "{window},{},{count},{sum}", String::from_utf8_lossy(&key))?;
    }
    std::fs::write(dir.join("alone.csv"), text)?;
    Ok(records as f64 / start.elapsed().as_secs_f64())
}

pub(crate) async fn throughput(settings: &Settings) -> anyhow::Result<Vec<Figure>> {
    let _lock = MachineLock::exclusive()?;
    let dir = tempfile::Builder::new().prefix("tepui-bench-").tempdir()?;
    let records = if settings.short { 100_000 } else { 4_000_000 };
    write_input(&dir.path().join("in"), records)?;
    let cluster = start_cluster(settings, dir.path()).await?;
    let (mut passed, mut counted, mut commits, mut baseline) =
        (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    let mut filter_rates = Vec::new();
    let filter = "operators = [{ filter = 'amount >= 500' }]";
    let count = "window = { size = '10s' }\naggregate = { keys = ['key'], values = [{ function = 'count', as = 'n' }, \
                 { function = 'sum', column = 'amount', as = 'sum' }] }";
    for run_number in 0..if settings.short { 1 } else { 3 } {
        let (rate, ms) = run(&cluster, &job(&format!("pass-{run_number}"), dir.path(), filter)?).await?;
        passed.push(rate);
        commits.extend(ms);
        let (rate, ms) = run(&cluster, &job(&format!("count-{run_number}"), dir.path(), count)?).await?;
        counted.push(rate);
        commits.extend(ms);
        let root = dir.path().to_owned();
        baseline.push(tokio::task::spawn_blocking(move || window_baseline(&root)).await??);
        let root = dir.path().to_owned();
        filter_rates.push(tokio::task::spawn_blocking(move || filter_baseline(&root)).await??);
    }
    Ok(vec![
        Figure::of("P14", "CSV files, filter, CSV files", "/s", ">= 500000", passed),
        Figure::of("P14", "the same filter by the single-threaded baseline", "/s", "", filter_rates),
        Figure::of("P14", "CSV files, count and sum by key in windows of 10 s", "/s", ">= 200000", counted),
        Figure::of("P14", "the same windows by the single-threaded baseline", "/s", "", baseline),
        Figure::of("P14", "commit of a batch, three masters", "ms", "<= 20", commits),
    ])
}
