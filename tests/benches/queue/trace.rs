//! The `bench trace` command: replays a workload log and reports how long its jobs wait.

use std::num::{NonZeroU32, NonZeroUsize};
use std::path::PathBuf;
use std::time::Instant;

use anyhow::Context;

use super::replay::{Layout, ReplayResult, replay};
use super::swf::{self, LoggedJob, Workload};
use crate::Figure;

const ID: &str = "trace";
const HOUR_MS: f64 = 3_600_000.0;
/// A job counts as at least this long in its bounded slowdown.
const SLOWDOWN_BOUND_MS: u64 = 10_000;

/// Arguments of `bench trace`.
#[derive(Debug, clap::Parser)]
#[command(
    bin_name = "bench trace",
    about = "Replays a workload log through the master core and the job core, in simulated time",
    long_about = None
)]
pub struct TraceArguments {
    /// A log in the Standard Workload Format, plain or compressed with gzip.
    file: PathBuf,
    /// Replay only the first N jobs.
    #[arg(long, value_name = "N")]
    jobs: Option<NonZeroUsize>,
    /// Fold the users into at most N roles, each with one job core [default: a role for each user].
    #[arg(long, value_name = "N")]
    roles: Option<NonZeroUsize>,
    /// Divide the log's machine into agents of N CPUs.
    #[arg(long, value_name = "N", default_value = "1")]
    agent_cpus: NonZeroU32,
    /// Print one JSON line per figure.
    #[arg(long)]
    pub json: bool,
}

/// Replays the log.
///
/// # Errors
/// When the log is invalid, or a job never starts.
pub fn measure_trace(arguments: &TraceArguments) -> anyhow::Result<Vec<Figure>> {
    let path = arguments.file.display();
    let bytes = std::fs::read(&arguments.file).with_context(|| format!("failed to read {path}"))?;
    let mut workload = swf::parse(&bytes).with_context(|| format!("failed to parse {path}"))?;
    if workload.skipped > 0 {
        eprintln!(
            "skipping {} jobs that have no run time or no size, or exceed the machine",
            workload.skipped
        );
    }
    workload.jobs.truncate(arguments.jobs.map_or(usize::MAX, usize::from));

    let start = Instant::now();
    let layout = Layout { max_roles: arguments.roles, agent_cpus: arguments.agent_cpus };
    let result = replay(&workload, layout).with_context(|| format!("failed to replay {path}"))?;
    let seconds = start.elapsed().as_secs_f64();

    let mut figures = summarize_waits(&workload, &result);
    let what = format!(
        "real time for {} turns of the master and {} offers; {} tasks of incomplete gangs were killed",
        result.load.turns, result.load.offers, result.killed_tasks
    );
    figures.push(Figure::of(ID, &what, "s", "", vec![seconds]));
    Ok(figures)
}

fn summarize_waits(workload: &Workload, result: &ReplayResult) -> Vec<Figure> {
    let mut hours = Vec::new();
    let mut wide_hours = Vec::new();
    let mut slowdowns = Vec::new();
    for (job, wait_ms) in workload.jobs.iter().zip(&result.waits_ms) {
        hours.push(*wait_ms as f64 / HOUR_MS);
        if 2 * job.cpus > workload.cpus {
            wide_hours.push(*wait_ms as f64 / HOUR_MS);
        }
        slowdowns.push(compute_bounded_slowdown(job, *wait_ms));
    }

    let what = format!("mean wait, {} jobs of {} roles on {} CPUs", hours.len(), result.roles, workload.cpus);
    let mean = build_mean(&what, "h", hours);
    let maximum = Figure { what: "maximum wait".to_owned(), value: mean.max, ..mean.clone() };

    let mut figures = vec![mean, maximum];
    if !wide_hours.is_empty() {
        figures.push(build_mean("mean wait of the jobs that need over half of the CPUs", "h", wide_hours));
    }
    figures.push(build_mean("mean bounded slowdown", "x", slowdowns));
    figures
}

fn compute_bounded_slowdown(job: &LoggedJob, wait_ms: u64) -> f64 {
    let slowdown = (wait_ms + job.run_ms) as f64 / job.run_ms.max(SLOWDOWN_BOUND_MS) as f64;
    slowdown.max(1.0)
}

fn build_mean(what: &str, unit: &'static str, samples: Vec<f64>) -> Figure {
    let value = samples.iter().sum::<f64>() / samples.len() as f64;
    Figure { value, ..Figure::of(ID, what, unit, "", samples) }
}
