//! Savepoints: copies of a stream's last committed state in a directory of this host.

use std::path::Path;
use std::time::Duration;

use tepui_std_ext::text::format_count;
use tepui_streaming::{Job, savepoint};

use super::control::find_job;
use crate::drivers;
use crate::error::{Context, Result, WorkloadError};
use crate::requester::Requester;

/// How long to wait for a batch's output to be published to the sink.
pub const PUBLISH_TIMEOUT: Duration = Duration::from_secs(120);

/// Takes a savepoint of a job and reports its position.
///
/// # Errors
/// Fails if the job does not exist, has no committed state, or its files are not accessible from this host.
pub async fn take_savepoint(requester: &Requester, name: &str, dir: &Path) -> Result<()> {
    let client = &requester.client;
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
    requester.notices.inform(&format!("{name} after batch {batch}, {records}: {}", dir.display()));
    Ok(())
}

/// Fails if the job's checkpoint is in a bucket whose secret this host lacks.
pub fn ensure_credentials(job: &Job) -> Result<()> {
    let Some(file) = job.checkpoint.find_missing_secret() else { return Ok(()) };
    Err(WorkloadError::invalid(format!(
        "a savepoint is copied from the bucket, and only tasks get `checkpoint.credentials_secret`; \
         put its value into {}",
        file.display()
    )))
}
