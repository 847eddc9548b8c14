//! The benchmark `light-streams`: what a record of a lightly loaded stream costs, beside etcd and NATS JetStream.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tepui_testkit::find_program;
use tepui_tests::harness::{MachineLock, eventually};

use super::many_streams::{AGENT_RESOURCES, raise_file_limit, start_streams};
use super::nats::NatsCluster;
use super::outputs::Webhook;
use super::senders::draw_times;
use super::{MEMORY_PERIOD, SETTLING_TIME, pass_one_record, pass_records};
use crate::cluster::{BenchCluster, create_dir};
use crate::etcd::{EtcdCluster, EtcdTimers};
use crate::meter::{Memory, Meter, sum_written_bytes};
use crate::{Figure, Settings};

const ID: &str = "light-streams";

struct LoadCase {
    name: &'static str,
    streams: u64,
    /// For each stream.
    records_per_second: usize,
    /// For the ratios of bytes written and CPU time.
    etcd_targets: [&'static str; 2],
    /// For the ratios of memory, CPU time and median latency.
    nats_targets: [&'static str; 3],
}

const CASES: [LoadCase; 3] = [
    LoadCase {
        name: "1x50",
        streams: 1,
        records_per_second: 50,
        etcd_targets: ["<= 2", "<= 1.5"],
        nats_targets: ["", "", ""],
    },
    LoadCase {
        name: "20x3",
        streams: 20,
        records_per_second: 3,
        etcd_targets: ["<= 2.5", "<= 2.3"],
        nats_targets: ["", "", ""],
    },
    LoadCase {
        name: "100x1",
        streams: 100,
        records_per_second: 1,
        etcd_targets: ["", ""],
        nats_targets: ["<= 6", "<= 1", "<= 1.7"],
    },
];

pub(crate) async fn measure_light_streams(settings: &Settings) -> anyhow::Result<Vec<Figure>> {
    let cases = settings.select(&CASES, |case| case.name)?;
    let _lock = MachineLock::exclusive()?;
    raise_file_limit()?;

    let mut rounds = Vec::new();
    for _ in 0..settings.count_rounds_or_one() {
        let mut figures = Vec::new();
        for case in &cases {
            figures.extend(Box::pin(case.compare(settings)).await?);
        }
        rounds.push(figures);
    }
    Ok(Figure::combine_rounds(rounds))
}

impl LoadCase {
    async fn compare(&self, settings: &Settings) -> anyhow::Result<Vec<Figure>> {
        let name = self.name;
        let seconds = if settings.short { 1 } else { 20 };
        let tepui = Box::pin(self.run_tepui(settings, seconds)).await?;
        let mut figures = tepui.describe(&format!("{name}, Tepui"));

        if let Some(program) = find_program("etcd") {
            let etcd = Box::pin(self.run_etcd(program, seconds)).await?;
            let [bytes_target, cpu_target] = self.etcd_targets;
            figures.extend(etcd.describe(&format!("{name}, etcd")));
            figures.extend([
                self.describe_ratio("etcd: bytes written", bytes_target, tepui.written_kb / etcd.written_kb),
                self.describe_ratio("etcd: CPU time", cpu_target, tepui.cpu_ms / etcd.cpu_ms),
            ]);
        } else {
            eprintln!("{ID}: skipped etcd; install it with `.ci/peers etcd`");
        }

        if let Some(program) = find_program("nats-server") {
            let nats = Box::pin(self.run_nats(&program, seconds)).await?;
            let [memory_target, cpu_target, latency_target] = self.nats_targets;
            let latency_ratio = tepui.find_median_ms() / nats.find_median_ms();
            figures.extend(nats.describe(&format!("{name}, NATS")));
            figures.extend([
                self.describe_ratio("NATS: memory", memory_target, tepui.peak_mb / nats.peak_mb),
                self.describe_ratio("NATS: CPU time", cpu_target, tepui.cpu_ms / nats.cpu_ms),
                self.describe_ratio("NATS: median latency", latency_target, latency_ratio),
            ]);
        } else {
            eprintln!("{ID}: skipped NATS; install it with `.ci/peers nats`");
        }
        Ok(figures)
    }

    fn describe_ratio(&self, what: &str, target: &'static str, ratio: f64) -> Figure {
        Figure::single(ID, &format!("{}, Tepui / {what}", self.name), "x", target, ratio)
    }

    async fn run_tepui(&self, settings: &Settings, seconds: u64) -> anyhow::Result<RecordCost> {
        let mut webhook = Webhook::start().await?;
        let cluster = BenchCluster::start(settings, 2, AGENT_RESOURCES).await?;
        let mut senders = Box::pin(start_streams(settings, &cluster, &mut webhook, self.streams)).await?;

        let load = pass_records(&mut senders, &mut webhook, self.records_per_second, seconds);
        let cost = RecordCost::measure(cluster.servers.dir(), load).await?;
        pass_one_record(&mut senders, &mut webhook).await?;
        Ok(cost)
    }

    async fn run_etcd(&self, program: PathBuf, seconds: u64) -> anyhow::Result<RecordCost> {
        let dir = create_dir()?;
        let etcd = EtcdCluster::start(program, dir.path(), EtcdTimers::Default)?;
        eventually("etcd's first put", || async { etcd.put("first").await.ok() }).await?;

        let count = self.records_per_second * usize::try_from(self.streams * seconds)?;
        let load = async {
            let mut latencies_ms = Vec::new();
            for (record, due_at) in draw_times(count, Duration::from_secs(seconds)).into_iter().enumerate() {
                tokio::time::sleep_until(due_at.into()).await;
                etcd.put(&record.to_string()).await?;
                latencies_ms.push(due_at.elapsed().as_secs_f64() * 1000.0);
            }
            anyhow::Ok(latencies_ms)
        };
        RecordCost::measure(dir.path(), load).await
    }

    async fn run_nats(&self, program: &Path, seconds: u64) -> anyhow::Result<RecordCost> {
        let dir = create_dir()?;
        let nats = NatsCluster::start(program, dir.path())?;
        let mut streams = Box::pin(nats.create_streams(self.streams)).await?;
        Box::pin(streams.pass(1, Duration::ZERO)).await?;

        let count = self.records_per_second * usize::try_from(seconds)?;
        let load = Box::pin(streams.pass(count, Duration::from_secs(seconds)));
        let cost = RecordCost::measure(dir.path(), load).await?;

        // A repeated delivery would arrive before this record.
        Box::pin(streams.pass(1, Duration::ZERO)).await?;
        Ok(cost)
    }
}

struct RecordCost {
    cpu_ms: f64,
    written_kb: f64,
    peak_mb: f64,
    latencies_ms: Vec<f64>,
}

impl RecordCost {
    /// `load` returns the latency of each record.
    async fn measure(
        marker: &Path,
        load: impl Future<Output = anyhow::Result<Vec<f64>>>,
    ) -> anyhow::Result<Self> {
        tokio::time::sleep(SETTLING_TIME).await;

        let bytes_before = sum_written_bytes(marker);
        let meter = Meter::start(marker, Memory::Proportional, MEMORY_PERIOD);
        let latencies_ms = load.await?;
        let cost = meter.stop();

        let records = latencies_ms.len() as f64;
        Ok(Self {
            cpu_ms: cost.cpu_seconds * 1000.0 / records,
            written_kb: (sum_written_bytes(marker) - bytes_before) / 1000.0 / records,
            peak_mb: cost.peak_mb,
            latencies_ms,
        })
    }

    fn find_median_ms(&self) -> f64 {
        Figure::of(ID, "latency", "ms", "", self.latencies_ms.clone()).p50
    }

    fn describe(&self, what: &str) -> Vec<Figure> {
        vec![
            Figure::single(ID, &format!("{what}: bytes written for a record"), "KB", "", self.written_kb),
            Figure::single(ID, &format!("{what}: CPU time for a record"), "ms", "", self.cpu_ms),
            Figure::single(ID, &format!("{what}: peak memory"), "MB", "", self.peak_mb),
            Figure::of(ID, &format!("{what}: latency"), "ms", "", self.latencies_ms.clone()),
        ]
    }
}
