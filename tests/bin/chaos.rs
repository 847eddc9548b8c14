//! The `chaos` command: runs a fault campaign that kills, pauses, stops, partitions and starves real processes under
//! load, one fault per cycle.
//!
//! Prints the injected faults, any losses and the recovery times. Exits with code 1 on any loss.

use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use clap::{Parser, ValueEnum};
use tepui_tests::benches::Figure;
use tepui_tests::chaos::inside::{self, Stage};
use tepui_tests::chaos::{self, Cycle, Report, Settings, Sum};
use tepui_tests::points;

#[derive(Parser)]
#[command(
    about = "Kills, pauses and partitions a real cluster under load, and checks that nothing is lost",
    after_help = "Examples:\n  chaos --cycles 20\n  chaos --cycles 1000 --sum campaign.jsonl --masters 5\n  chaos --minutes 30 --json\n  chaos --fail-points 500\n  chaos --stream 60\n\n\
        With --sum, --cycles is the total over all runs with that file: repeat the command to resume a run."
)]
struct Arguments {
    /// Number of faults to inject, one per cycle. Unlimited if only --minutes is given.
    #[arg(long)]
    cycles: Option<u64>,
    /// Stop after the cycle in which this many minutes have elapsed.
    #[arg(long)]
    minutes: Option<f64>,
    /// Random seed. The same seed injects the same faults; their effects depend on the machine.
    #[arg(long)]
    seed: Option<u64>,
    /// Number of masters, typically 3 or 5.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(3..=9))]
    masters: u8,
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u8).range(1..=20))]
    agents: u8,
    /// Number of tasks to launch per second throughout the run.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(0..=100))]
    launches: u32,
    /// Do not run a streaming job during the campaign.
    #[arg(long)]
    no_stream: bool,
    /// Inject only the fault kinds whose name contains this text, such as `leader kill`.
    #[arg(long, value_name = "TEXT")]
    only: Option<String>,
    /// Keep the campaign's directory, /tmp/tepui-chaos-…, with all logs, until the next campaign.
    #[arg(long)]
    keep: bool,
    /// How to set up the cluster's network.
    #[arg(long, value_enum, default_value_t = Form::Auto)]
    form: Form,
    /// Append each cycle to this file, and report totals over all cycles in it.
    #[arg(long, value_name = "FILE")]
    sum: Option<PathBuf>,
    /// Record every register operation in this file, one JSON object per line.
    #[arg(long, value_name = "FILE")]
    record: Option<PathBuf>,
    /// Instead of the campaign, run this many rounds that briefly interrupt every link while a scheduler launches jobs.
    #[arg(long, value_name = "ROUNDS", conflicts_with_all = ["cycles", "minutes", "sum"])]
    interruptions: Option<u64>,
    /// Instead of the campaign, kill one agent this many times, each time at a different fail point.
    #[arg(long, value_name = "CYCLES", conflicts_with_all = ["cycles", "minutes", "sum", "interruptions"])]
    fail_points: Option<u64>,
    /// Instead of the campaign, run one stream for this long, kill a process every few seconds, and track the memory of
    /// all processes.
    #[arg(long, value_name = "MINUTES", conflicts_with_all = ["cycles", "minutes", "sum", "interruptions", "fail_points"])]
    stream: Option<f64>,
    /// Interval between the kills of --stream.
    #[arg(long, value_name = "SECONDS", default_value_t = 20, requires = "stream")]
    every: u64,
    /// Print one JSON line per figure instead of text.
    #[arg(long)]
    json: bool,
    /// Use slow timers, for a debug build on a busy machine. Recovery times are then meaningless.
    #[arg(long)]
    slow_timers: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Form {
    /// The full form if the system allows it, otherwise the reduced form.
    Auto,
    /// A network namespace for every master and agent (requires root).
    Full,
    /// Loopback, with a proxy in front of every port that a master listens on.
    Reduced,
}

fn main() -> ExitCode {
    if tepui_tests::acts_as_tepui() {
        return tepui::main();
    }
    let arguments = Arguments::parse();
    let done = match inside::stage() {
        _any if arguments.fail_points.is_some() => points(&arguments),
        Stage::Outside => outside(&arguments),
        Stage::First => inside::be_first(),
        Stage::Campaign if arguments.stream.is_some() => endure(&arguments),
        Stage::Campaign => campaign(&arguments, true),
    };
    done.unwrap_or_else(|error| {
        // A cluster that does not recover counts as a total loss.
        eprintln!("{error:#}");
        ExitCode::FAILURE
    })
}

fn outside(arguments: &Arguments) -> anyhow::Result<ExitCode> {
    inside::sweep();
    let possible = if arguments.form == Form::Reduced {
        Err("requested with --form".to_owned())
    } else {
        inside::is_possible()
    };
    match possible {
        Ok(()) => match inside::go()? {},
        Err(why) => {
            anyhow::ensure!(arguments.form != Form::Full, "the full form is not available: {why}");
            if arguments.stream.is_some() {
                say(arguments, &format!("running without namespaces ({why})"));
                return endure(arguments);
            }
            say(arguments, &format!("reduced form: loopback and proxies ({why})"));
            campaign(arguments, false)
        }
    }
}

#[expect(clippy::print_stdout, reason = "a command that prints results")]
fn say(arguments: &Arguments, text: &str) {
    if !arguments.json {
        println!("{text}");
    }
}

fn campaign(arguments: &Arguments, full: bool) -> anyhow::Result<ExitCode> {
    if full {
        say(arguments, "full form: a network namespace for every master and agent");
    }
    let mut sum = Sum::open(arguments.sum.as_deref())?;
    let wanted = arguments.cycles.unwrap_or(if arguments.minutes.is_some() { u64::MAX } else { 20 });
    let seed = arguments.seed.unwrap_or_else(|| u64::from(rand::random::<u32>()));
    let settings = Settings {
        cycles: wanted.saturating_sub(sum.cycles()),
        within: arguments.minutes.map(|minutes| Duration::from_secs_f64(minutes * 60.0)),
        // A resumed run must not repeat the faults of earlier runs.
        seed: seed.wrapping_add(sum.cycles()),
        masters: usize::from(arguments.masters),
        agents: usize::from(arguments.agents),
        launches: arguments.launches,
        stream: !arguments.no_stream,
        only: arguments.only.clone(),
        keep: arguments.keep,
        full,
        record: arguments.record.clone(),
        master_args: if arguments.slow_timers { tepui_tests::harness::slow_timers() } else { Vec::new() },
        ..Settings::new(std::env::current_exe()?)
    };
    let began = Instant::now();
    let runtime = tokio::runtime::Runtime::new()?;
    if let Some(rounds) = arguments.interruptions {
        let run = Box::pin(chaos::interrupt(&settings, rounds));
        let brief = runtime.block_on(tepui_tests::unless_interrupted(run))?;
        return interrupted(arguments, &brief);
    }
    let run = Box::pin(chaos::run(&settings, |cycle, losses| {
        show(arguments, cycle);
        sum.add(&settings, cycle, !losses.is_empty())
    }));
    let report = runtime
        .block_on(tepui_tests::unless_interrupted(run))
        .map_err(|error| error.context(format!("seed {}", settings.seed)))?;
    total(arguments, &report, &sum, began.elapsed())?;
    Ok(if report.losses.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Runs the fail point campaign against one agent.
#[expect(clippy::print_stdout, reason = "a command that prints results")]
fn points(arguments: &Arguments) -> anyhow::Result<ExitCode> {
    let settings = points::Settings {
        executable: std::env::current_exe()?,
        cycles: arguments.fail_points.unwrap_or_default(),
        seed: arguments.seed.unwrap_or_else(|| u64::from(rand::random::<u32>())),
    };
    let (began, runtime) = (Instant::now(), tokio::runtime::Runtime::new()?);
    let run = Box::pin(points::run(&settings));
    let report = runtime
        .block_on(tepui_tests::unless_interrupted(run))
        .map_err(|error| error.context(format!("seed {}", settings.seed)))?;
    for (point, times) in &report.killed {
        say(arguments, &format!("{times:>5}  {point}"));
    }
    println!(
        "seed {}: killed {} times in {:.0} s; {} tasks ran once, {} reported as not run, {} lost",
        settings.seed,
        settings.cycles,
        began.elapsed().as_secs_f64(),
        report.ran,
        report.dropped,
        report.losses.len()
    );
    for loss in &report.losses {
        println!("  {loss}");
    }
    Ok(if report.losses.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Runs the stream endurance test.
#[expect(clippy::print_stdout, reason = "a command that prints results")]
fn endure(arguments: &Arguments) -> anyhow::Result<ExitCode> {
    // Fail now rather than at the end of the run.
    let python = Command::new("python3").arg("--version").output();
    anyhow::ensure!(
        python.is_ok_and(|python| python.status.success()),
        "python3 is required to verify the output, but was not found"
    );
    let settings = Settings {
        seed: arguments.seed.unwrap_or_else(|| u64::from(rand::random::<u32>())),
        masters: usize::from(arguments.masters),
        agents: usize::from(arguments.agents),
        keep: arguments.keep,
        master_args: if arguments.slow_timers { tepui_tests::harness::slow_timers() } else { Vec::new() },
        ..Settings::new(std::env::current_exe()?)
    };
    let (minutes, every) = (arguments.stream.unwrap_or_default(), Duration::from_secs(arguments.every));
    say(arguments, &format!("seed {}: {minutes} minutes of input, a kill every {every:?}", settings.seed));
    let length = Duration::from_secs_f64(minutes * 60.0);
    let run = Box::pin(chaos::endure(&settings, length, every, |moment| say(arguments, &moment.to_string())));
    let endured = tokio::runtime::Runtime::new()?
        .block_on(tepui_tests::unless_interrupted(run))
        .map_err(|error| error.context(format!("seed {}", settings.seed)))?;
    say(arguments, "\nvictim (ms without a commit)            kills      p50      p99      max");
    for figure in endured.figures() {
        if arguments.json {
            println!("{}", serde_json::to_string(&figure)?);
        }
        let Figure { what, n, p50, p99, max, .. } = &figure;
        say(arguments, &format!("{what:<40} {n:>4} {p50:>8.0} {p99:>8.0} {max:>8.0}"));
    }
    say(arguments, "\nmemory (MB, median of each third of run)      start   middle      end");
    for (name, parts) in endured.memory() {
        if arguments.json {
            let memory = serde_json::json!({ "id": "R5", "what": format!("memory of {name}"), "unit": "MB", "thirds": parts });
            println!("{memory}");
        }
        let parts = parts.map(|part| part.map_or_else(|| "-".to_owned(), |size| format!("{size:.1}")));
        say(arguments, &format!("{name:<42} {:>8} {:>8} {:>8}", parts[0], parts[1], parts[2]));
    }
    endured.ended.iter().for_each(|server| println!("{server}"));
    println!(
        "\n{:.1} min, seed {}: {} killed, {} servers exited unexpectedly, {} records read; recount: {}",
        endured.lasted.as_secs_f64() / 60.0,
        settings.seed,
        endured.deaths.len(),
        endured.ended.len(),
        endured.records,
        match endured.recount.as_deref() {
            Some("each once") => "0 lost, 0 duplicated",
            Some(wrong) => wrong,
            None => "not performed",
        }
    );
    Ok(if endured.is_whole() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

#[expect(clippy::print_stdout, reason = "a command that prints results")]
fn interrupted(arguments: &Arguments, brief: &chaos::Brief) -> anyhow::Result<ExitCode> {
    let what = "end of a round of brief interruptions to a job that was launched then and ran";
    let figure = Figure::of("R8", what, "ms", "always", brief.goes_on_after.clone());
    if arguments.json {
        println!("{}", serde_json::to_string(&figure)?);
    }
    say(
        arguments,
        &format!(
            "{} interruptions in {} rounds: {} jobs ran once, {} reported as not run; \
             job completion after a round: p50 {:.0}, max {:.0} ms\n{} lost",
            brief.interruptions,
            brief.goes_on_after.len(),
            brief.jobs,
            brief.dropped,
            figure.p50,
            figure.max,
            brief.losses.len()
        ),
    );
    for loss in &brief.losses {
        println!("  {loss}");
    }
    Ok(if brief.losses.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn show(arguments: &Arguments, cycle: &Cycle) {
    let line = format!(
        "{:>5}  {:<52} recovered after {:>6} ms  {} tasks, {} not run",
        cycle.number,
        cycle.fault.to_string(),
        cycle.recovery.as_millis(),
        cycle.tasks,
        cycle.dropped
    );
    say(arguments, &line);
}

#[expect(clippy::print_stdout, reason = "a command that prints results")]
fn total(arguments: &Arguments, report: &Report, sum: &Sum, took: Duration) -> anyhow::Result<()> {
    let figures = sum.figures();
    if arguments.json {
        for figure in &figures {
            println!("{}", serde_json::to_string(figure)?);
        }
        for loss in &report.losses {
            println!("{}", serde_json::json!({ "loss": loss }));
        }
        return Ok(());
    }
    println!(
        "\n{} cycles in {:.0} s: {} acknowledged writes by {} launches of the driver, {} zombies fenced, \
         {} tasks ran once, {} reported as not run",
        report.cycles.len(),
        took.as_secs_f64(),
        report.writes,
        report.generations,
        report.zombies_fenced,
        report.tasks,
        report.dropped
    );
    println!("register operations: {}; resource usage checks: {}", report.operations, report.looks);
    println!("consistency checks passed by all masters: {}", report.checkpoints);
    println!("streams: {} recounted, {} advances observed", report.streams, report.batches);
    for without in &report.without {
        println!("note: {without}");
    }
    let seeds: Vec<String> = sum.seeds().iter().map(|(seed, count)| format!("{seed} ({count})")).collect();
    println!("{} cycles in total; seeds (cycles): {}", sum.cycles(), seeds.join(", "));
    for figure in &figures[1..] {
        println!(
            "  {:<76} n {:>4}  p50 {:>7.0}  p99 {:>7.0}  max {:>7.0} ms",
            figure.what, figure.n, figure.p50, figure.p99, figure.max
        );
    }
    println!("recovery times:");
    for (bound, count) in sum.histogram() {
        println!("  up to {bound:>7} ms  {count:>5}  {}", "#".repeat(count.min(100)));
    }
    println!("{} lost", report.losses.len());
    for loss in &report.losses {
        println!("  {loss}");
    }
    Ok(())
}
