//! State read benchmark (P11): time to read the full state of a large cluster, and the impact of readers on other
//! clients.
//!
//! One real master is bootstrapped with that cluster's state. The readers and the probing clients run in this process,
//! on the same cores.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context;
use tepui::cluster::LocalCluster;
use tepui_proto::v1::TaskState;
use tepui_scheduler_core::Registry;
use tepui_scheduler_core::registry::TaskRow;
use tepui_tests::harness::MachineLock;
use tokio::task::JoinSet;

use super::synthetic_registry::{ClusterSize, SyntheticCluster, bootstrap_master};
use crate::{Figure, Settings};

const POLLERS: usize = 20;

/// A read request to measure. With a `call` it is a POST with that body.
struct Read {
    what: &'static str,
    path: &'static str,
    call: Option<&'static str>,
    accept: &'static str,
    gzip: bool,
    target: &'static str,
}

const READS: [Read; 4] = [
    Read { what: "/state, JSON", path: "/state", call: None, accept: "*/*", gzip: false, target: "<= 700" },
    Read { what: "/state, JSON, gzip", path: "/state", call: None, accept: "*/*", gzip: true, target: "" },
    Read {
        what: "GET_STATE, JSON",
        path: "/api/v1",
        call: Some(r#"{"type":"GET_STATE"}"#),
        accept: "application/json",
        gzip: false,
        target: "<= 700",
    },
    Read {
        what: "GET_STATE, protobuf",
        path: "/api/v1",
        call: Some(r#"{"type":"GET_STATE"}"#),
        accept: "application/x-protobuf",
        gzip: false,
        target: "",
    },
];

/// Time to the first and to the last byte of one read, in milliseconds, and its size in bytes.
struct ReadTiming {
    first: f64,
    total: f64,
    bytes: usize,
}

struct Bench {
    cluster: LocalCluster,
    http: reqwest::Client,
    size: ClusterSize,
    _dir: tempfile::TempDir,
}

impl Bench {
    async fn start(settings: &Settings) -> anyhow::Result<Bench> {
        let (agents, frameworks) = if settings.short { (200, 10) } else { (20_000, 250) };
        let size = ClusterSize { agents, tasks_per_agent: 10, frameworks };
        let registry = tokio::task::spawn_blocking(move || with_history(size)).await?;
        let dir = tempfile::Builder::new().prefix("tepui-bench-").tempdir()?;
        let cluster = bootstrap_master(settings, dir.path(), registry).await?;
        let http = reqwest::Client::builder().no_proxy().build()?;
        Ok(Bench { cluster, http, size, _dir: dir })
    }

    fn url(&self, path: &str) -> anyhow::Result<String> {
        let master = self.cluster.masters().first().cloned().context("the cluster has no master")?;
        Ok(format!("http://{master}{path}"))
    }

    async fn read(&self, read: &Read) -> anyhow::Result<ReadTiming> {
        let url = self.url(read.path)?;
        let mut request = match read.call {
            Some(call) => self.http.post(url).header("content-type", "application/json").body(call),
            None => self.http.get(url),
        };
        request = request.header("accept", read.accept);
        if read.gzip {
            request = request.header("accept-encoding", "gzip");
        }
        let start = Instant::now();
        let mut response = request.send().await?;
        anyhow::ensure!(response.status() == 200, "{} returned {}", read.what, response.status());
        let mut timing = ReadTiming { first: 0.0, total: 0.0, bytes: 0 };
        while let Some(chunk) = response.chunk().await? {
            if timing.bytes == 0 {
                timing.first = start.elapsed().as_secs_f64() * 1e3;
            }
            timing.bytes += chunk.len();
        }
        timing.total = start.elapsed().as_secs_f64() * 1e3;
        Ok(timing)
    }

    /// Measures the latency of two cheap requests, in milliseconds: `/health`, and a weight update that passes through
    /// the event loop and the Raft log.
    async fn probe(&self, samples: usize) -> anyhow::Result<(Vec<f64>, Vec<f64>)> {
        let (health, weights) = (self.url("/health")?, self.url("/weights")?);
        let (mut health_ms, mut write_ms) = (Vec::new(), Vec::new());
        for sample in 0..samples {
            let start = Instant::now();
            self.http.get(&health).send().await?.error_for_status()?;
            health_ms.push(start.elapsed().as_secs_f64() * 1e3);
            let body = format!(r#"[{{"role":"role-1","weight":{}}}]"#, 1 + sample % 5);
            let start = Instant::now();
            self.http.put(&weights).body(body).send().await?.error_for_status()?;
            write_ms.push(start.elapsed().as_secs_f64() * 1e3);
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        Ok((health_ms, write_ms))
    }
}

/// Builds a registry with as many completed tasks as running ones.
fn with_history(size: ClusterSize) -> Registry {
    let mut cluster = SyntheticCluster::new(size);
    cluster.build();
    let mut registry = cluster.into_registry();
    let tasks: Vec<Arc<TaskRow>> = registry.tasks.values().cloned().collect();
    for record in tasks {
        let framework = record.key().framework;
        let mut completed = record.decode();
        if let Some(task) = &mut completed.task {
            task.state = Some(TaskState::TaskFinished as i32);
            task.task_id = task.task_id.as_ref().map(|id| tepui_proto::v1::TaskId {
                value: id.value.as_ref().map(|id| format!("{id}.ended")),
            });
        }
        let mut history = registry.history.get(&framework).cloned().unwrap_or_default();
        history.push_back(Arc::new(completed.into()));
        registry.history.insert(framework, history);
    }
    registry
}

pub(crate) async fn state(settings: &Settings) -> anyhow::Result<Vec<Figure>> {
    let _lock = MachineLock::exclusive()?;
    let bench = Arc::new(Bench::start(settings).await?);
    let tasks = bench.size.agents * bench.size.tasks_per_agent;
    let name = format!("{} agents, {tasks} running and {tasks} ended tasks", bench.size.agents);
    let mut figures = Vec::new();
    for read in &READS {
        let (mut first, mut whole, mut bytes) = (Vec::new(), Vec::new(), 0);
        for _ in 0..if settings.short { 2 } else { 10 } {
            let timing = bench.read(read).await?;
            first.push(timing.first);
            whole.push(timing.total);
            bytes = timing.bytes;
        }
        let what = format!("{}, {name}: all of {} MB", read.what, bytes / 1_000_000);
        figures.push(Figure::of("P11", &what, "ms", read.target, whole));
        figures.push(Figure::of("P11", &format!("{}: first byte", read.what), "ms", "<= 20", first));
    }
    let samples = if settings.short { 20 } else { 1000 };
    let (health_ms, write_ms) = bench.probe(samples).await?;
    figures.push(Figure::of("P11", "/health, no other clients (compare p99)", "ms", "", health_ms));
    figures.push(Figure::of("P11", "a weight is changed, no other clients", "ms", "", write_ms));

    let (stop, whole) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
    let mut pollers = JoinSet::new();
    for _ in 0..POLLERS {
        let (bench, stop, whole) = (Arc::clone(&bench), Arc::clone(&stop), Arc::clone(&whole));
        pollers.spawn(async move {
            while !stop.load(Ordering::Relaxed) {
                bench.read(&READS[1]).await?;
                whole.fetch_add(1, Ordering::Relaxed);
            }
            anyhow::Ok(())
        });
    }
    let start = Instant::now();
    let (health_ms, write_ms) = bench.probe(samples).await?;
    let seconds = start.elapsed().as_secs_f64();
    stop.store(true, Ordering::Relaxed);
    let read = whole.load(Ordering::Relaxed) as f64 / seconds;
    while let Some(poller) = pollers.join_next().await {
        poller??;
    }
    let beside = format!("beside {POLLERS} readers of the whole state ({read:.1} states/s)");
    figures.push(Figure::of("P11", &format!("/health {beside} (compare p99)"), "ms", "p99 <= 5", health_ms));
    figures.push(Figure::of("P11", &format!("a weight is changed {beside}"), "ms", "", write_ms));
    Ok(figures)
}
