//! Benchmark suite behind `docs/benchmarks.md`. Each figure has an ID, a target and a measurement. Results are
//! reported, never asserted.

#![cfg(feature = "benchmarks")]

mod bad_year;
mod cluster;
mod cpu_time;
mod etcd;
mod flink;
mod masters;
mod memory;
mod meter;
mod plot;
mod scheduling;
mod streaming;

pub use tepui_tests::figure::Figure;

#[derive(Clone, Debug)]
pub struct Settings {
    /// Selects a smoke run with few repetitions.
    pub short: bool,
    /// Duration of the load in `many-streams`.
    pub minutes: f64,
    /// The `--raft-profile` for benchmarks that run masters. `None` uses the masters' default.
    pub profile: Option<String>,
    /// The `tepui` executable that is measured.
    pub executable: std::path::PathBuf,
    /// Rounds of `stream-peers`, `stream-state`, `checkpoints`, `power-cuts`, `short-tasks`, `framework-recovery` and
    /// `flink`, three by default; and of `workloads`, `latency`, `light-streams` and `many-streams`, one by default.
    pub rounds: Option<std::num::NonZeroUsize>,
    /// Engines of `stream-peers`: tepui, tepui-defaults, flink, spark3, spark4, duckdb; by default all installed ones.
    pub engines: Vec<String>,
    /// Cases of `stream-peers`, `workloads`, `latency`, `light-streams`, `quiet-streams`, `broken-hosts`,
    /// `short-tasks` or `framework-recovery`; by default all.
    pub only: Vec<String>,
    /// Rows of `workloads`, 4 million by default, and of `flink`.
    pub rows: Option<std::num::NonZeroU64>,
    /// Run `workloads` without DuckDB, and again with ten times the rows.
    pub growth: bool,
    /// Where streams keep their checkpoints. By default, in a directory for `workloads`, and in the cluster for
    /// `latency` and `many-streams`.
    pub checkpoint: Option<CheckpointLocation>,
    /// Number of faults in `bad-year`; 100 by default.
    pub faults: Option<std::num::NonZeroUsize>,
    /// Seed of those faults.
    pub seed: u64,
    /// SVG file to which `soak` writes its plots.
    pub plot: Option<std::path::PathBuf>,
}

/// Where a stream keeps its checkpoint.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum CheckpointLocation {
    /// On the masters, which is the default of a stream.
    Cluster,
    /// In a local directory.
    Directory,
}

/// The name and the ID of every benchmark. Figures carry the ID, and the command line accepts both.
pub const BENCHMARKS: [(&str, &str); 34] = [
    ("allocation", "P1"),
    ("quota", "P2"),
    ("reoffer", "P3"),
    ("failover", "P4"),
    ("reregistration", "P5"),
    ("transfer", "P6"),
    ("framework-recovery", "framework-recovery"),
    ("launches", "P7"),
    ("million-tasks", "P8"),
    ("overload", "overload"),
    ("commands", "P10"),
    ("state", "P11"),
    ("memory", "P12"),
    ("raft", "P13"),
    ("stream-recovery", "P15"),
    ("stream-peers", "P14"),
    ("workloads", "workloads"),
    ("stream-state", "stream-state"),
    ("checkpoints", "checkpoints"),
    ("power-cuts", "power-cuts"),
    ("broken-hosts", "broken-hosts"),
    ("bad-year", "bad-year"),
    ("latency", "latency"),
    ("many-streams", "many-streams"),
    ("light-streams", "light-streams"),
    ("quiet-streams", "quiet-streams"),
    ("jobs", "jobs"),
    ("short-tasks", "short-tasks"),
    ("kafka", "kafka"),
    ("receivers", "receivers"),
    ("registry", "registry"),
    ("snapshots", "snapshots"),
    ("flink", "flink"),
    ("soak", "soak"),
];

/// Returns the ID of the benchmark with this name or ID. P9 is a reserved ID without a benchmark.
pub fn resolve(name_or_id: &str) -> Option<&'static str> {
    let mut all = BENCHMARKS.into_iter().chain([("P9", "P9")]);
    all.find(|(name, id)| [*name, *id].contains(&name_or_id)).map(|(_, id)| id)
}

/// Runs the benchmark with this ID. Returns `None` if it is not implemented.
///
/// # Errors
/// When the measurement cannot be carried out.
pub async fn measure(id: &str, settings: &Settings) -> anyhow::Result<Option<Vec<Figure>>> {
    Ok(Some(match id {
        "P1" => run_blocking(settings, scheduling::allocator::full_cycles).await?,
        "P2" => run_blocking(settings, scheduling::allocator::quotas).await?,
        "P3" => run_blocking(settings, scheduling::allocator::reoffer_latency).await?,
        "P4" => masters::failover::kill(settings).await?,
        "P5" => masters::storm::storm(settings).await?,
        "P6" => masters::failover::leadership_transfer(settings).await?,
        "framework-recovery" => Box::pin(masters::framework_recovery::measure(settings)).await?,
        "P7" => scheduling::launches::rate(settings).await?,
        "P8" => Box::pin(scheduling::fleet_launches::million(settings)).await?,
        "overload" => Box::pin(scheduling::fleet_launches::overload(settings)).await?,
        "P10" => scheduling::commands::commands(settings).await?,
        "P11" => masters::reads::state(settings).await?,
        "P12" => memory::idle(settings).await?,
        "P13" => masters::raft::throughput(settings).await?,
        "P15" => streaming::recovery::pauses(settings).await?,
        "P14" => Box::pin(streaming::stream_scale::compare(settings)).await?,
        "workloads" => Box::pin(streaming::stream_scale::compare_workloads(settings)).await?,
        "stream-state" => Box::pin(streaming::stream_scale::state(settings)).await?,
        "checkpoints" => Box::pin(streaming::stream_scale::checkpoints(settings)).await?,
        "power-cuts" => streaming::hosts::run(settings, streaming::hosts::power_cuts).await?,
        "broken-hosts" => streaming::hosts::run(settings, streaming::hosts::broken_hosts).await?,
        "bad-year" => run_blocking(settings, bad_year::measure).await??,
        "latency" => Box::pin(streaming::latency::measure_latency(settings)).await?,
        "many-streams" => Box::pin(streaming::latency::measure_many_streams(settings)).await?,
        "light-streams" => Box::pin(streaming::latency::measure_light_streams(settings)).await?,
        "quiet-streams" => Box::pin(streaming::latency::measure_quiet_streams(settings)).await?,
        "short-tasks" => Box::pin(scheduling::short_tasks::compare(settings)).await?,
        "jobs" => Box::pin(scheduling::jobs::compare(settings)).await?,
        "kafka" => streaming::inputs::kafka(settings).await?,
        "receivers" => streaming::inputs::receivers(settings).await?,
        "registry" => run_blocking(settings, masters::registry::measure_memory).await??,
        "snapshots" => masters::snapshots::pauses(settings).await?,
        "flink" => Box::pin(flink::compare(settings)).await?,
        "soak" => scheduling::commands::soak(settings).await?,
        _later => return Ok(None),
    }))
}

impl Settings {
    fn count_rounds(&self) -> usize {
        self.rounds.map_or(if self.short { 1 } else { 3 }, usize::from)
    }

    /// Like [`Self::count_rounds`], for a benchmark whose round takes a minute.
    fn count_rounds_or_one(&self) -> usize {
        self.rounds.map_or(1, usize::from)
    }

    /// Returns the cases that `--only` names, or else all of them.
    fn select<'a, T>(&self, cases: &'a [T], name: fn(&T) -> &'static str) -> anyhow::Result<Vec<&'a T>> {
        let names: Vec<&str> = cases.iter().map(name).collect();
        if let Some(unknown) = self.only.iter().find(|wanted| !names.contains(&wanted.as_str())) {
            anyhow::bail!("unknown case {unknown}; available: {}", names.join(","));
        }

        let is_selected =
            |case: &T| self.only.is_empty() || self.only.iter().any(|wanted| wanted == name(case));
        Ok(cases.iter().filter(|&case| is_selected(case)).collect())
    }

    fn phase_duration(&self) -> std::time::Duration {
        std::time::Duration::from_secs_f64(self.minutes * 60.0)
    }

    fn master_args(&self) -> Vec<String> {
        self.profile.iter().flat_map(|name| ["--raft-profile".to_owned(), name.clone()]).collect()
    }

    fn profile_name(&self) -> &str {
        self.profile.as_deref().unwrap_or("default")
    }
}

async fn run_blocking<T: Send + 'static>(
    settings: &Settings,
    measure: fn(&Settings) -> T,
) -> anyhow::Result<T> {
    let settings = settings.clone();
    Ok(tokio::task::spawn_blocking(move || measure(&settings)).await?)
}

pub use bad_year::run_scheduler;
pub use masters::raft::node as raft_node;
pub use scheduling::allocator::peak as allocator_peak;
pub use tepui_fleet::simulated_agents;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_benchmark_is_selected_by_its_name_or_its_id() {
        assert_eq!((resolve("failover"), resolve("P4"), resolve("P16")), (Some("P4"), Some("P4"), None));
        assert!((1..=15).all(|number| resolve(&format!("P{number}")).is_some()));
    }
}
