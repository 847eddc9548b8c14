//! The `bench` command: runs benchmarks by ID and prints a table, or one JSON line per figure.

#[path = "../../cli/src/memory_allocator.rs"]
mod memory_allocator;

use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};

use clap::Parser;
use tepui_bench::{BENCHMARKS, CheckpointLocation, Figure, Settings};

/// With either variable set, every error captures a backtrace, which costs 15% of the simulated agents' time in P5.
const BACKTRACE_VARIABLES: [&str; 2] = ["RUST_BACKTRACE", "RUST_LIB_BACKTRACE"];

#[derive(Parser)]
#[command(
    about = "Runs Tepui's benchmarks",
    after_help = "Examples:\n  bench failover raft\n  bench all --json\n  bench memory --short\n  bench failover --profile wan"
)]
struct Arguments {
    /// Benchmarks to run, by their names in `docs/benchmarks.md`, or `all`.
    #[arg(required = true)]
    names: Vec<String>,
    /// Do a smoke run with few repetitions.
    #[arg(long)]
    short: bool,
    /// Duration of the load in `many-streams`, in minutes.
    #[arg(long, default_value_t = 0.5)]
    minutes: f64,
    /// Start the masters with this `--raft-profile`.
    #[arg(long)]
    profile: Option<String>,
    /// The `tepui` executable to measure [default: the result of `cargo build --release`].
    #[arg(long, value_name = "FILE", env = tepui_tests::hosts::EXECUTABLE_VARIABLE)]
    tepui: Option<std::path::PathBuf>,
    /// Write the plots of `soak` to this SVG file.
    #[arg(long, value_name = "FILE")]
    plot: Option<std::path::PathBuf>,
    /// Rounds of `stream-peers`, `stream-state`, `checkpoints`, `power-cuts`, `short-tasks`, `framework-recovery` and
    /// `flink`, three by default; and of `workloads`, `latency`, `light-streams` and `many-streams`, one by default.
    #[arg(long)]
    rounds: Option<std::num::NonZeroUsize>,
    /// Engines of `stream-peers`: tepui, tepui-defaults, flink, spark3, spark4, duckdb; by default all installed ones.
    #[arg(long, value_delimiter = ',')]
    engines: Vec<String>,
    /// Cases of `stream-peers`, `workloads`, `latency`, `light-streams`, `quiet-streams`, `broken-hosts`,
    /// `short-tasks` or `framework-recovery`; by default all.
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Rows of `workloads`, 4 million by default, and of `flink`.
    #[arg(long)]
    rows: Option<std::num::NonZeroU64>,
    /// Run `workloads` without DuckDB, and again with ten times the rows.
    #[arg(long)]
    growth: bool,
    /// Where streams keep their checkpoints. By default, in a directory for `workloads`, and in the cluster for
    /// `latency` and `many-streams`.
    #[arg(long, value_enum)]
    checkpoint: Option<CheckpointLocation>,
    /// Number of faults in `bad-year`; 100 by default.
    #[arg(long)]
    faults: Option<std::num::NonZeroUsize>,
    /// Seed of the faults in `bad-year`.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Print one JSON line per figure.
    #[arg(long)]
    json: bool,
}

fn main() -> ExitCode {
    memory_allocator::configure();
    tepui_testkit::keep_default_cpu_weight();
    if let Err(error) = run_without_backtraces() {
        eprintln!("failed to re-execute without backtraces: {error}");
        return ExitCode::FAILURE;
    }
    if std::env::args().nth(1).as_deref() == Some("raft-node") {
        return tepui_bench::raft_node();
    }
    if std::env::args().nth(1).as_deref() == Some("simulated-agents") {
        return tepui_bench::simulated_agents(std::env::args().skip(2));
    }
    if std::env::args().nth(1).as_deref() == Some("allocator-peak") {
        return tepui_bench::allocator_peak(std::env::args().skip(2));
    }
    if std::env::args().nth(1).as_deref() == Some(tepui_tests::hosts::bad_year::framework::SUBCOMMAND) {
        return tepui_bench::run_scheduler(std::env::args().nth(2).unwrap_or_default());
    }
    let arguments = Arguments::parse();
    let runtime = match tokio::runtime::Runtime::new() {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("failed to start the runtime: {error}");
            return ExitCode::FAILURE;
        }
    };
    runtime.block_on(measure_all(&arguments))
}

/// Re-executes this command with backtraces disabled if they are enabled, so that results do not depend on the caller's
/// environment. Child processes inherit the change.
fn run_without_backtraces() -> io::Result<()> {
    let is_enabled = |name: &str| std::env::var_os(name).is_some_and(|value| value != "0");
    if !BACKTRACE_VARIABLES.into_iter().any(is_enabled) {
        return Ok(());
    }
    let mut command = Command::new(std::env::current_exe()?);
    command.args(std::env::args_os().skip(1));
    for name in BACKTRACE_VARIABLES {
        command.env_remove(name);
    }
    // `exec` returns only on failure.
    Err(command.exec())
}

#[expect(clippy::print_stdout, reason = "a command that prints figures")]
async fn measure_all(arguments: &Arguments) -> ExitCode {
    let mut ids = Vec::new();
    for name in &arguments.names {
        if name == "all" {
            ids.extend(BENCHMARKS.map(|(_, id)| id));
        } else if let Some(id) = tepui_bench::resolve(name) {
            ids.push(id);
        } else {
            eprintln!("unknown benchmark {name}; available: {}", BENCHMARKS.map(|(name, _)| name).join(" "));
            return ExitCode::from(2);
        }
    }
    let executable = match arguments.tepui.clone().map_or_else(tepui_tests::cargo::build_release, Ok) {
        Ok(executable) => executable,
        Err(error) => {
            eprintln!("failed to build tepui: {error:#}; specify an executable with --tepui");
            return ExitCode::FAILURE;
        }
    };
    let minutes = if arguments.short { arguments.minutes.min(0.2) } else { arguments.minutes };
    let settings = Settings {
        short: arguments.short,
        minutes,
        profile: arguments.profile.clone(),
        executable,
        plot: arguments.plot.clone(),
        rounds: arguments.rounds,
        engines: arguments.engines.clone(),
        only: arguments.only.clone(),
        rows: arguments.rows,
        growth: arguments.growth,
        checkpoint: arguments.checkpoint,
        faults: arguments.faults,
        seed: arguments.seed,
    };
    let mut success = true;
    for id in ids {
        match tepui_bench::measure(id, &settings).await {
            Ok(Some(figures)) => figures.iter().for_each(|figure| print_figure(figure, arguments.json)),
            Ok(None) if arguments.json => {}
            Ok(None) => println!("{id}: not yet"),
            Err(error) => {
                eprintln!("{id}: {error:#}");
                success = false;
            }
        }
    }
    if success { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

#[expect(clippy::print_stdout, reason = "a command that prints figures")]
fn print_figure(figure: &Figure, json: bool) {
    if json {
        match serde_json::to_string(figure) {
            Ok(line) => println!("{line}"),
            Err(error) => eprintln!("{}: {error}", figure.id),
        }
        return;
    }
    println!(
        "{:<4} {:>10.2} {:<4} (target {}; n {}, min {:.2}, p50 {:.2}, p99 {:.2}, max {:.2})  {}\n     {}",
        figure.id,
        figure.value,
        figure.unit,
        figure.target,
        figure.n,
        figure.min,
        figure.p50,
        figure.p99,
        figure.max,
        figure.what,
        figure.machine
    );
}
