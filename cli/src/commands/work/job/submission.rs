//! The submission of a job file, for `tepui job run` and for its resource route.

use anyhow::{Context, bail};
use tepui_jobs::driver::JobClientError;
use tepui_jobs::job_file::JobFile;
use tepui_jobs_core::spec::{JobKind, JobSpec};
use tepui_jobs_core::{Applied, Command, Rejection, Response};
use tepui_proto::artifact::ArtifactId;

use super::target::{DriverArgs, JobHandle, UNEXPECTED_RESPONSE, describe_missing};
use super::{file, secrets, support, uploads};
use crate::output::print_status;

/// How long a submission waits for the status from which it reports on the accepted version.
const REPORT_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);

/// What a submission does if a job has its name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum IfExists {
    /// Update it. A finished batch job runs again.
    #[default]
    Update,
    /// Leave it as it is, whatever its state and its definition.
    Attach,
}

/// The result of a submission.
pub(crate) struct Submitted {
    pub(crate) job: JobHandle,
    pub(crate) applied: Applied,
    /// Whether the job existed, and the file was not applied.
    pub(crate) attached: bool,
}

/// Checks a job against the cluster, stores its files and sends it. A repetition with the same `key` has no effect.
pub(crate) async fn submit(
    args: &DriverArgs,
    file: &mut JobFile,
    if_exists: IfExists,
    key: &str,
) -> anyhow::Result<Submitted> {
    file.name_after_key(key);
    let job = args.select_for_file(file).await?;
    if if_exists == IfExists::Attach
        && let Some(status) = job.find_status(Some(0)).await?
    {
        if status.summary.expire_after_ms.is_some() {
            // A retry of this request may find the job expired.
            match Box::pin(job.driver.send_once(key, &Command::Attach { name: job.name.clone() })).await {
                Ok(_) | Err(JobClientError::Rejected(Rejection::NotFound(_))) => {}
                Err(error) => return Err(error.into()),
            }
        }

        let run = status.runs.last().map(|run| run.run);
        let applied = Applied { version: status.summary.version, run, changed: false };
        return Ok(Submitted { job, applied, attached: true });
    }

    Box::pin(check(args, &job, file)).await?;
    Box::pin(uploads::store(&args.client.client()?, file)).await?;

    let sent = match if_exists {
        IfExists::Update => apply(&job, &Command::Run { spec: Box::new(file.spec.clone()) }, key).await,
        IfExists::Attach => Box::pin(create_once(&job, &file.spec, key)).await,
    };
    let applied = sent.map_err(|error| file::locate_rejection(file, error))?;
    if if_exists == IfExists::Attach && !applied.changed {
        // The driver names only an active run, and that of the client that came first may have ended.
        let latest = job.find_status(Some(0)).await?.and_then(|status| status.runs.last().map(|run| run.run));
        let applied = Applied { run: applied.run.or(latest), ..applied };
        return Ok(Submitted { job, applied, attached: true });
    }

    // A new batch job keeps no uploads, and has no DNS names.
    if file.spec.kind == JobKind::Service || applied.version > 1 || applied.run != Some(1) {
        Box::pin(report_accepted(&job, &file.spec, applied.version)).await;
    }
    Ok(Submitted { job, applied, attached: false })
}

/// Completes a job for its driver, and warns of or refuses what would go wrong in this cluster.
pub(super) async fn check(args: &DriverArgs, job: &JobHandle, file: &mut JobFile) -> anyhow::Result<()> {
    args.prepare(job, file).await?;
    secrets::check(&args.client, job, file).await?;
    Box::pin(support::check(args, job, &file.spec)).await
}

/// Sends a change. A repetition with the same `key` gets the first result.
pub(crate) async fn apply(job: &JobHandle, command: &Command, key: &str) -> anyhow::Result<Applied> {
    let response = Box::pin(job.driver.send_once(key, command)).await?;
    match response.with_context(|| describe_missing(&job.name))? {
        Response::Applied(applied) => Ok(applied),
        _ => bail!(UNEXPECTED_RESPONSE),
    }
}

/// Creates a job that was just found missing. Of all clients that do so, only the first has an effect.
async fn create_once(job: &JobHandle, spec: &JobSpec, own_key: &str) -> anyhow::Result<Applied> {
    let created = apply(job, &Command::Create { spec: Box::new(spec.clone()) }, own_key).await;
    if spec.expire_after_ms.is_some() || !is_invalid(&created) {
        return created;
    }

    // Only a driver that cannot parse `Attach` finds it invalid. Any other has refused the job itself.
    let attached = apply(job, &Command::Attach { name: job.name.clone() }, own_key).await;
    if !is_invalid(&attached) {
        return attached.or(created);
    }

    // The driver is of a release that lacks `Create`, so all clients use one key.
    let shared_key = ArtifactId::from_content(format!("create {}", job.name).as_bytes()).to_string();
    apply(job, &Command::Run { spec: Box::new(spec.clone()) }, &shared_key).await
}

fn is_invalid(result: &anyhow::Result<Applied>) -> bool {
    let error = result.as_ref().err().and_then(|error| error.downcast_ref::<JobClientError>());
    matches!(error, Some(JobClientError::Rejected(Rejection::Invalid(_))))
}

/// Says what a job file does not show about its version. The change is committed, so a failure here is no error.
async fn report_accepted(job: &JobHandle, spec: &JobSpec, version: u64) {
    let Ok(Ok(Some(status))) = tokio::time::timeout(REPORT_TIMEOUT, job.find_status(Some(0))).await else {
        return;
    };
    if status.summary.version != version {
        return;
    }

    if let Some(kept) = uploads::describe_kept(&status.uploads, spec) {
        print_status(&format!("job {}: {kept}", job.name));
    }
    support::warn_if_driver_is_older(job, spec, &status);
}
