//! `tepui doctor`: checks the host features that an agent depends on, and the exposure of this host's servers.

use std::path::PathBuf;
use std::process::ExitCode;

use tepui_agent::{FindingStatus, WORK_DIR_CHECK, check_exposure, check_host};

use crate::exit;
use crate::output::{self, Format, Table};

/// Flags of `tepui doctor`.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Exits with 1 if this host cannot run an agent.")]
pub struct DoctorArgs {
    /// Work directory that the agent would use.
    #[arg(long, value_name = "DIR", default_value = "/var/lib/tepui/agent")]
    work_dir: PathBuf,
    /// Work directory of the master on this host, if there is one.
    #[arg(long, value_name = "DIR", default_value = "/var/lib/tepui/master")]
    master_work_dir: PathBuf,
    /// Output format.
    #[arg(long, short, value_enum, default_value_t = Format::Table)]
    output: Format,
}

/// Checks the host and prints the findings.
///
/// # Errors
/// Fails if standard output cannot be written.
pub fn run(args: DoctorArgs) -> anyhow::Result<ExitCode> {
    let mut findings = check_host(&args.work_dir);
    findings.extend(check_exposure(&args.work_dir));
    findings.extend(check_exposure(&args.master_work_dir));

    output::print(args.output, &findings, || {
        let mut table = Table::new(["CHECK", "STATUS", "DETAILS", "ADVICE"], "no checks");
        for finding in &findings {
            let status = match finding.status {
                FindingStatus::Passed => "ok",
                FindingStatus::Degraded => "degraded",
                FindingStatus::Failed => "FAILED",
            };
            table.row([
                if finding.name == WORK_DIR_CHECK { "work directory" } else { finding.name }.to_owned(),
                status.to_owned(),
                finding.detail.clone(),
                finding.advice.clone(),
            ]);
        }
        table.render()
    })?;

    let is_bad = findings.iter().any(|finding| finding.status == FindingStatus::Failed);
    Ok(if is_bad { ExitCode::from(exit::FAILED) } else { ExitCode::SUCCESS })
}
