//! The `conformance` command: runs the scenarios of `docs/reference/conformance.md` on local clusters that it starts,
//! and prints which passed, failed or were skipped.

use std::path::Path;
use std::process::ExitCode;

use clap::Parser;
use tepui_proto::MediaType;
use tepui_tests::conformance::{self, Encodings, Outcome, Report, ScenarioState, Settings, Summary};

/// The page that `--write-docs` writes.
const PAGE_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/conformance.md");

#[derive(Parser)]
#[command(
    about = "Runs the conformance scenarios against real processes",
    after_help = "Examples:\n  conformance --list\n  conformance --run 46 110b task_groups\n  conformance --json"
)]
struct Arguments {
    /// List all scenarios without running them.
    #[arg(long, conflicts_with_all = ["run", "write_docs"])]
    list: bool,
    /// Run the scenarios with these numbers or names [default: all].
    #[arg(long, value_name = "N", num_args = 0..)]
    run: Option<Vec<String>>,
    /// Run the masters with the default timers instead of the slow test timers. Use it for timings in a release build.
    #[arg(long)]
    default_timers: bool,
    /// Print one JSON line per scenario and encoding, and one with the totals.
    #[arg(long)]
    json: bool,
    /// Run all scenarios and regenerate docs/reference/conformance.md.
    #[arg(long, conflicts_with = "run")]
    write_docs: bool,
}

fn main() -> ExitCode {
    if tepui_tests::acts_as_tepui() {
        return tepui::main(tepui_tests::BUILD_INFO);
    }
    let arguments = Arguments::parse();
    if arguments.list {
        list(arguments.json);
        return ExitCode::SUCCESS;
    }
    match run(&arguments) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("{error:#}");
            ExitCode::from(2)
        }
    }
}

fn run(arguments: &Arguments) -> anyhow::Result<bool> {
    let settings = Settings {
        executable: tepui_tests::hosts::select_executable(std::env::current_exe()?),
        selectors: arguments.run.clone().unwrap_or_default(),
        default_timers: arguments.default_timers,
    };
    let runtime = tokio::runtime::Runtime::new()?;
    let json = arguments.json;
    let campaign = Box::pin(conformance::run(&settings, |report| print_report(report, json)));
    let summary = runtime.block_on(tepui_tests::unless_interrupted(campaign))?;
    print_totals(&summary, json);
    if arguments.write_docs {
        std::fs::write(Path::new(PAGE_PATH), conformance::render_page(&summary))?;
    }
    Ok(summary.failures().is_empty())
}

#[expect(clippy::print_stdout, reason = "a command that prints a list")]
fn list(json: bool) {
    for scenario in conformance::table() {
        let (encodings, text) = match scenario.state {
            ScenarioState::Implemented(built) => {
                let encodings = match built.encodings {
                    Encodings::Both => "json,protobuf",
                    Encodings::Json => "json",
                    Encodings::Protobuf => "protobuf",
                };
                (
                    encodings,
                    if built.uncovered.is_empty() {
                        String::new()
                    } else {
                        format!("in part: {}", built.uncovered)
                    },
                )
            }
            ScenarioState::NotImplemented(reason) => ("", format!("later: {reason}")),
        };
        if json {
            let line = serde_json::json!({
                "number": scenario.number, "name": scenario.name, "encodings": encodings, "remark": text,
            });
            println!("{line}");
        } else {
            println!("{:>5}  {:<40} {encodings:<14} {text}", scenario.number, scenario.name);
        }
    }
}

#[expect(clippy::print_stdout, reason = "a command that prints results")]
fn print_report(report: &Report, json: bool) {
    let (status, reason) = match &report.outcome {
        Outcome::Passed => ("passed", ""),
        Outcome::Failed(reason) => ("failed", reason.as_str()),
        Outcome::Skipped(reason) => ("skipped", reason.as_str()),
    };
    if json {
        let timings = report.timings.iter().map(|(what, elapsed)| serde_json::json!({"what": what, "milliseconds": u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)}));
        let timings: Vec<_> = timings.collect();
        let encoding = if report.encoding == MediaType::Json { "json" } else { "protobuf" };
        let line = serde_json::json!({
            "number": report.number, "name": report.name, "encoding": encoding, "outcome": status, "reason": reason,
            "milliseconds": u64::try_from(report.elapsed.as_millis()).unwrap_or(u64::MAX), "timings": timings,
        });
        println!("{line}");
    } else {
        println!("{status:<8}{:<56}{:>7} ms  {reason}", report.name, report.elapsed.as_millis());
        for (what, elapsed) in &report.timings {
            println!("        {what}: {} ms", elapsed.as_millis());
        }
    }
}

#[expect(clippy::print_stdout, reason = "a command that prints results")]
fn print_totals(summary: &Summary, json: bool) {
    let outcomes = |filter: fn(&Outcome) -> bool| {
        summary.reports.iter().filter(|report| filter(&report.outcome)).count()
    };
    let passed = outcomes(|outcome| *outcome == Outcome::Passed);
    let failed = outcomes(|outcome| matches!(outcome, Outcome::Failed(_)));
    let skipped = outcomes(|outcome| matches!(outcome, Outcome::Skipped(_)));
    if json {
        let line = serde_json::json!({
            "passed": passed, "failed": failed, "skipped": skipped,
            "passing": summary.passing().len(), "applicable": summary.applicable().len(), "all": conformance::table().len(),
        });
        println!("{line}");
    } else {
        println!("{passed} runs passed, {failed} failed, {skipped} skipped");
        println!("{}", conformance::summary_line(summary));
    }
}
