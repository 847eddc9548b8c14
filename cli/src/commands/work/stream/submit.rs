//! `tepui stream submit`: turns a stream file into a supervised driver. `tepui submit` uses it too.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use tepui_workloads::drivers::Submitted;
use tepui_workloads::streams::{self, HostOptions, Replaceable, Replacement, StreamOutcome, StreamSource};
use tepui_workloads::{WorkloadFile, files};

use crate::args::ClientArgs;
use crate::commands::work::submit::{SubmitFlags, print_submitted, to_if_active};
use crate::output::{self, print_status};

/// Flags of `tepui stream submit`.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:
  tepui stream submit job.toml
  tepui stream submit --check job.toml                    validate the file and a sample of its input
  tepui stream submit --replace job.toml                  update a running stream
  tepui stream submit --replace --savepoint old job.toml  update it, taking a savepoint first
  tepui stream submit copy.toml --from old                start a new stream from a savepoint
  tepui stream submit job.toml --file shops.csv           upload a lookup table that the agents lack")]
pub(super) struct StreamSubmitArgs {
    /// Stream file (TOML or JSON). Relative paths in it are resolved against the file's directory.
    job: PathBuf,
    #[command(flatten)]
    flags: SubmitFlags,
    #[command(flatten)]
    client: ClientArgs,
}

pub(super) async fn run(args: &StreamSubmitArgs) -> anyhow::Result<ExitCode> {
    Box::pin(submit_file(&args.job, &args.flags, &args.client)).await
}

pub(crate) async fn submit_file(
    path: &Path,
    flags: &SubmitFlags,
    cluster: &ClientArgs,
) -> anyhow::Result<ExitCode> {
    let local_files = files::parse_for_stream(&flags.file, &output::notices())?;
    let job = WorkloadFile::read(path, output::notices())?.parse_stream()?;
    let host = HostOptions {
        user: flags.user.as_deref(),
        secrets: &flags.secrets.secret,
        files: &local_files,
        from: flags.from.as_deref(),
        savepoint: flags.savepoint.as_deref(),
        driver: flags.to_settings(),
    };

    if flags.check {
        let checked = streams::check(&job, &host)?;
        print_status(&checked.input.to_string());
        output::print_warnings(&checked.warnings);
        print_status(&format!("{} is a valid job, {}", job.name, job.guarantee()));
        return Ok(ExitCode::SUCCESS);
    }

    let replacement = Replacement {
        of: Replaceable::AnyDriver,
        if_active: to_if_active(flags.replace),
        resets_settings: flags.reset_settings,
        clears_files: flags.clear_files,
    };
    let (StreamOutcome { change, warnings, .. }, receipt) =
        Box::pin(streams::submit(&cluster.requester()?, StreamSource::Host(&job, &host), replacement))
            .await?;
    print_submitted(&job.name, &Submitted { change, receipt, warnings }, Some(cluster.output))?;
    Ok(ExitCode::SUCCESS)
}
