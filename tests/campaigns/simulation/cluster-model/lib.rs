//! Deterministic simulation of a whole cluster in one thread. The same seed always gives the same run.
//!
//! It runs the real master and agent cores against models of the replicated log, processes, frameworks and drivers. The
//! network delays, breaks and partitions, and a fault scheduler injects faults.
//!
//! ```text
//!   faults ──▶ ┌────────────┐   calls   ┌─────────────────────┐  envelopes  ┌─────┐
//!              │ agents     │ ────────▶ │ masters (real core) │ ──────────▶ │ log │
//!   events ──▶ │ frameworks │ ◀──────── │ + registry replica  │ ◀────────── │     │
//!              │ drivers    │  events   └─────────────────────┘   applied   └─────┘
//!              └────────────┘
//! ```
//!
//! This crate contains the models and the invariant checks. A run uses no real time, threads, files or sockets.

/// Returns whether a known bug is enabled. Without the `mutants` feature it is a constant `false`.
#[cfg(feature = "mutants")]
macro_rules! mutant {
    ($name:literal) => {
        ::tepui_mutants::active($name)
    };
}
#[cfg(not(feature = "mutants"))]
macro_rules! mutant {
    ($name:literal) => {
        false
    };
}

mod campaign;
mod checks;
mod cluster;
mod event;
mod event_queue;
mod faults;
mod liveness;
#[cfg(feature = "mutants")]
pub mod mutants;
pub mod raft;
mod scenes;
mod trace;
mod workloads;
mod world;

use std::collections::BTreeMap;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

pub use campaign::{CampaignOutcome, Plan, campaign, run};
pub use checks::invariants::Violation;
pub use liveness::LIVENESS_SCENARIOS;
pub use scenes::{Scene, run_scene};

const SLOW_RETRY_DELAY_MS: u64 = 3_600_000;

#[derive(Clone, Debug)]
pub struct Settings {
    pub masters: usize,
    pub agents: usize,
    pub frameworks: usize,
    /// Number of stateful frameworks, which use reservations and persistent volumes.
    pub stateful_frameworks: usize,
    pub tasks_per_framework: usize,
    /// The supervised driver runs the job framework's core.
    pub jobs: bool,
    /// Tenants compete for a full cluster.
    pub sharing: bool,
    /// The seed selects faults that stay in place, and the number of agents.
    pub liveness: bool,
    /// Every retry and fallback timer takes an hour, and only the detection of silence keeps its time. The frameworks
    /// acknowledge every update, and reconcile only when they subscribe.
    pub slow_retries: bool,
    /// Simulated duration of the fault phase, in milliseconds.
    pub fault_ms: u64,
    /// Simulated time within which the cluster must settle after the fault phase, in milliseconds.
    pub settle_ms: u64,
    /// Mean time between faults, in milliseconds.
    pub fault_interval_ms: u64,
}

impl Settings {
    /// Returns the settings for the test suite: one minute of faults.
    pub fn short() -> Self {
        Settings {
            masters: 3,
            agents: 4,
            frameworks: 2,
            stateful_frameworks: 1,
            tasks_per_framework: 25,
            jobs: false,
            sharing: false,
            liveness: false,
            slow_retries: false,
            fault_ms: 60_000,
            settle_ms: 1_800_000,
            fault_interval_ms: 2_500,
        }
    }

    /// Adds the job framework. It replaces the stateful frameworks, which would destroy its volumes.
    pub fn with_jobs(self) -> Self {
        Settings { jobs: true, frameworks: 1, stateful_frameworks: 0, ..self }
    }

    /// Replaces the frameworks with the tenants of the sharing workload. Faults are rarer, so that claims mature.
    pub fn with_sharing(self) -> Self {
        Settings {
            sharing: true,
            agents: 5,
            frameworks: 0,
            stateful_frameworks: 0,
            fault_interval_ms: 6_000,
            ..self
        }
    }

    /// Replaces the random faults with the scenarios of the liveness mode. A light workload leaves room for moves.
    pub fn with_liveness(self) -> Self {
        Settings { liveness: true, frameworks: 1, stateful_frameworks: 0, tasks_per_framework: 2, ..self }
    }

    /// Takes the retry timers away. The run must settle long before the first of them fires.
    pub fn with_slow_retries(self) -> Self {
        Settings { slow_retries: true, settle_ms: SLOW_RETRY_DELAY_MS / 4, ..self }
    }

    /// Returns the delay of a retry or fallback timer.
    pub(crate) fn retry_delay_ms(&self, usual_ms: u64) -> u64 {
        if self.slow_retries { SLOW_RETRY_DELAY_MS } else { usual_ms }
    }

    /// Returns the settings for this many simulated minutes of faults.
    pub fn minutes(minutes: u64) -> Self {
        Settings {
            fault_ms: minutes * 60_000,
            tasks_per_framework: 25 * usize::try_from(minutes.max(1)).unwrap_or(1),
            ..Settings::short()
        }
    }
}

#[derive(Clone, Debug, Default)]
pub struct Report {
    pub seed: u64,
    /// Simulated time, in milliseconds.
    pub simulated_ms: u64,
    pub inputs: u64,
    pub entries: u64,
    pub leaderships: u64,
    pub faults: u64,
    pub task_starts: u64,
    pub register_writes: u64,
    pub fenced: u64,
    pub generations: u64,
    /// Number of applied reservation and volume operations.
    pub conversions: u64,
    pub operator_responses: u64,
    pub executors: u64,
    pub groups: u64,
    pub drains: u64,
    pub gone_agents: u64,
    pub downtimes: u64,
    pub inverse_offers: u64,
    /// Number of faults and notable events, by name.
    pub counts: BTreeMap<&'static str, u64>,
    /// Hash of all events, in order.
    pub trace: u64,
}

impl Report {
    pub(crate) fn count(&mut self, name: &'static str) {
        *self.counts.entry(name).or_default() += 1;
    }
}

pub fn counts(reports: &[Report]) -> BTreeMap<&'static str, u64> {
    let mut sums = BTreeMap::new();
    for (name, count) in reports.iter().flat_map(|report| &report.counts) {
        *sums.entry(*name).or_default() += count;
    }
    sums
}

pub fn repro_command(seed: u64, settings: &Settings) -> String {
    format!(
        "cargo run --release -p tepui-simulate -- --seed {seed} --minutes {} --milliseconds {} --agents {} --frameworks {}{}{}{}{}",
        // `--minutes` also determines the number of tasks.
        settings.tasks_per_framework / Settings::short().tasks_per_framework,
        settings.fault_ms,
        settings.agents,
        settings.frameworks,
        if settings.jobs { " --jobs" } else { "" },
        if settings.sharing { " --sharing" } else { "" },
        if settings.liveness { " --liveness" } else { "" },
        if settings.slow_retries { " --slow-retries" } else { "" }
    )
}

/// The run's only source of randomness.
#[derive(Clone, Debug)]
pub(crate) struct SimRng(SmallRng);

impl SimRng {
    pub(crate) fn new(seed: u64) -> Self {
        SimRng(SmallRng::seed_from_u64(seed))
    }

    /// Returns a number in `low..=high`.
    pub(crate) fn between(&mut self, low: u64, high: u64) -> u64 {
        self.0.random_range(low..=high.max(low))
    }

    pub(crate) fn index(&mut self, length: usize) -> usize {
        self.0.random_range(0..length.max(1))
    }

    pub(crate) fn percent(&mut self, percent: u64) -> bool {
        self.between(1, 100) <= percent
    }

    pub(crate) fn seed(&mut self) -> [u8; 32] {
        self.0.random()
    }

    pub(crate) fn uuid(&mut self) -> String {
        uuid::Builder::from_random_bytes(self.0.random()).into_uuid().to_string()
    }
}
