//! `tepui doctor`: checks the host features that an agent depends on.

use std::path::PathBuf;
use std::process::ExitCode;

use tepui_agent::{Fitness, WORK_DIR_CHECK, examine};

use crate::exit;
use crate::output::{self, Format, Table};

/// Flags of `tepui doctor`.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Exits with 1 if this host cannot run an agent.")]
pub struct DoctorArgs {
    /// Work directory that the agent would use.
    #[arg(long, value_name = "DIR", default_value = "/var/lib/tepui/agent")]
    work_dir: PathBuf,
    /// Output format.
    #[arg(long, short, value_enum, default_value_t = Format::Table)]
    output: Format,
}

/// Checks the host and prints the findings.
///
/// # Errors
/// Fails if standard output cannot be written.
pub fn run(args: DoctorArgs) -> anyhow::Result<ExitCode> {
    let findings = examine(&args.work_dir);
    output::print(args.output, &findings, || {
        let mut table = Table::new(["CHECK", "STATUS", "DETAILS", "ADVICE"], "no checks");
        for finding in &findings {
            let sign = match finding.fitness {
                Fitness::Good => "ok",
                Fitness::Less => "degraded",
                Fitness::Bad => "FAILED",
            };
            table.row([
                if finding.what == WORK_DIR_CHECK { "work directory" } else { finding.what }.to_owned(),
                sign.to_owned(),
                finding.found.clone(),
                finding.advice.clone(),
            ]);
        }
        table.render()
    })?;
    let is_bad = findings.iter().any(|finding| finding.fitness == Fitness::Bad);
    Ok(if is_bad { ExitCode::from(exit::FAILED) } else { ExitCode::SUCCESS })
}
