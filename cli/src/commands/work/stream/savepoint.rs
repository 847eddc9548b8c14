//! `tepui stream savepoint`: takes a savepoint of a job. Also used by `submit --savepoint` and `stream stop
//! --savepoint`.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use tepui_sdk::operator::Client;
use tepui_sdk::tepui::operator::Driver;
use tepui_std_ext::text::format_count;
use tepui_streaming::Job;
use tepui_streaming::{savepoint, submit};

use super::control;
use crate::args::ClientArgs;
use crate::commands::work::drivers;
use crate::output;

/// How long to wait for a batch's output to be published to the sink.
pub(super) const PUBLISH_TIMEOUT: Duration = Duration::from_secs(120);

/// Flags of `tepui stream savepoint`.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:
  tepui stream savepoint clicks savepoints/monday
  tepui submit copy.toml --from savepoints/monday     start another job from it

If the job has a `checkpoint.path`, this host must be able to read it.")]
pub(super) struct SavepointArgs {
    /// Job name. The job keeps running.
    name: String,
    /// Directory to create for the savepoint.
    dir: PathBuf,
    #[command(flatten)]
    client: ClientArgs,
}

pub(super) async fn run(args: SavepointArgs) -> anyhow::Result<ExitCode> {
    take(&args.client.client()?, &args.name, &args.dir).await?;
    Ok(ExitCode::SUCCESS)
}

/// Takes a savepoint of a job and prints a confirmation.
///
/// # Errors
/// Fails if the job does not exist, has no committed state, or its files are not accessible from this host.
pub(crate) async fn take(client: &Client, name: &str, dir: &Path) -> anyhow::Result<()> {
    let (driver, job) = find_job(client, name).await?;
    ensure_credentials(&job)?;

    // A terminated driver publishes no more output, so there is nothing to wait for.
    let timeout = if drivers::is_terminal(&driver) { Duration::ZERO } else { PUBLISH_TIMEOUT };
    let dir = std::path::absolute(dir).context("resolve the savepoint path")?;
    let taken = Box::pin(savepoint::take_from_masters(client, &job, &dir, timeout))
        .await
        .with_context(|| format!("take a savepoint of {name}"))?;

    let batch = taken.committed.batch;
    let records = format_count(taken.totals.records, "record");
    output::print_status(&format!("{name} after batch {batch}, {records}: {}", dir.display()));
    Ok(())
}

/// Returns the driver of a streaming job, and the job as last submitted.
pub(crate) async fn find_job(client: &Client, name: &str) -> anyhow::Result<(Driver, Job)> {
    let driver = control::find_driver(client, name).await?;
    let spec = driver.spec.clone().unwrap_or_default();
    let job = submit::job_of(&spec).with_context(|| format!("read the job of driver {name}"))?;
    let job = job.with_context(|| format!("driver {name} is not a streaming job"))?;
    Ok((driver, job))
}

/// Fails if the job's checkpoint is in a bucket whose secret this host lacks.
pub(super) fn ensure_credentials(job: &Job) -> anyhow::Result<()> {
    let Some(file) = job.checkpoint.find_missing_secret() else { return Ok(()) };
    anyhow::bail!(
        "a savepoint is copied from the bucket, and only tasks get `checkpoint.credentials_secret`; \
         put its value into {}",
        file.display()
    )
}
