//! Registry benchmark at full scale, single-threaded: the cost of applying operations, cloning, and writing and reading
//! snapshots; memory use; and the length of a new leader's event loop turns.
//!
//! The cluster has 50,000 agents and 500,000 running tasks of 300 frameworks. 10,000 agents re-register at once.

use std::time::Instant;

use tepui_scheduler_core::registry::Registry;

use super::synthetic_registry::{ClusterSize, SyntheticCluster};
use super::takeover::TakeoverBench;
use crate::{Figure, Settings};

const CLONES: usize = 100_000;

/// Runs all measurements in sequence, because each needs the state that the previous one built.
pub(crate) fn registry(settings: &Settings) -> Vec<Figure> {
    let size = if settings.short { ClusterSize::short() } else { ClusterSize::full() };
    let mut figures = Vec::new();
    let before_mb = resident_mb();
    let mut cluster = SyntheticCluster::new(size);
    let mut add = |what: String, unit, target, samples| {
        figures.push(Figure::of("registry", &what, unit, target, samples));
    };
    for (what, samples) in cluster.build() {
        add(format!("apply {what}, {}", size.name()), "µs", "", samples);
    }
    let built_mb = resident_mb();
    add(format!("memory of the Registry, {}", size.name()), "MB", "<= 1024", vec![built_mb - before_mb]);
    for (what, samples) in cluster.churn() {
        add(format!("apply {what} at full size"), "µs", "", samples);
    }
    let registry = cluster.registry().clone();
    add("clone".to_owned(), "ns", "", vec![time_clones(&registry)]);
    add("read one task by its id".to_owned(), "µs", "", time_lookups(&registry));
    add("read all tasks".to_owned(), "ms", "", (0..3).map(|_| time_scan(&registry)).collect());
    for (what, unit, target, samples) in TakeoverBench::new(cluster, size).run() {
        add(what, unit, target, samples);
    }
    // Runs last, because the memory that it frees keeps the allocator busy for a long time.
    for (what, unit, value) in time_snapshots(&registry) {
        add(what.to_owned(), unit, "", vec![value]);
    }
    figures
}

fn time_clones(registry: &Registry) -> f64 {
    let start = Instant::now();
    for _ in 0..CLONES {
        std::hint::black_box(registry.clone());
    }
    start.elapsed().as_secs_f64() * 1e9 / CLONES as f64
}

/// Times lookups of tasks that are far apart, so that none is cached because of a neighbor.
fn time_lookups(registry: &Registry) -> Vec<f64> {
    let keys: Vec<_> = registry.tasks.keys().step_by(499).collect();
    let timed = keys.into_iter().map(|key| {
        let start = Instant::now();
        std::hint::black_box(registry.tasks.get(key).map(|row| row.decode()));
        start.elapsed().as_secs_f64() * 1e6
    });
    timed.collect()
}

fn time_scan(registry: &Registry) -> f64 {
    let start = Instant::now();
    for row in registry.tasks.values() {
        std::hint::black_box(row.decode());
    }
    start.elapsed().as_secs_f64() * 1e3
}

fn time_snapshots(registry: &Registry) -> Vec<(&'static str, &'static str, f64)> {
    let mut bytes = Vec::new();
    let start = Instant::now();
    // Writing into a vector cannot fail.
    let _ = registry.write_snapshot(&mut bytes);
    let write_ms = start.elapsed().as_secs_f64() * 1e3;
    let start = Instant::now();
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    let _ = std::io::Write::write_all(&mut gzip, &bytes);
    let compressed = gzip.finish().map_or(0, |compressed| compressed.len());
    let gzip_ms = start.elapsed().as_secs_f64() * 1e3;
    let start = Instant::now();
    let read = Registry::read_snapshot(&mut bytes.as_slice());
    let read_ms = start.elapsed().as_secs_f64() * 1e3;
    assert!(read.is_ok_and(|read| read == *registry), "the registry must survive a snapshot round trip");
    vec![
        ("snapshot", "MB", bytes.len() as f64 / 1e6),
        ("write a snapshot to memory", "ms", write_ms),
        ("the same with gzip (not done)", "MB", compressed as f64 / 1e6),
        ("gzip of a snapshot (not done)", "ms", gzip_ms),
        ("read a snapshot from memory", "ms", read_ms),
    ]
}

/// Returns the RSS of this process in megabytes.
pub(crate) fn resident_mb() -> f64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap_or_default();
    let kib: f64 = line.trim().trim_end_matches("kB").trim().parse().unwrap_or(f64::NAN);
    kib / 1024.0
}
