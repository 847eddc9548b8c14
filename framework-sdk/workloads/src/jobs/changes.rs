//! The changes to an existing job, such as a stop or a restart, with their guards.

use std::time::Duration;

use tepui_jobs_core::spec::{JobKind, mentions_host};
use tepui_jobs_core::{Applied, Command};
use tepui_proto::dns::service_name;
use tepui_streaming::submit::job_text_of;

use super::scope::JobHandle;
use super::submission::{self, JobOutcome};
use super::{pipelines, secrets};
use crate::drivers;
use crate::error::Result;
use crate::requester::Requester;

/// A job can be stopped while its driver is down, so the lookup must not wait for that.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends a command to a job. A repetition with the same `key` gets the first result.
pub async fn change(
    requester: &Requester,
    job: JobHandle,
    command: &Command,
    key: &str,
) -> Result<JobOutcome> {
    if matches!(command, Command::Restart { .. } | Command::Rollback { .. }) {
        Box::pin(secrets::check_stored(requester, &job, command)).await?;
    }

    let applied = match command {
        Command::Stop { .. } | Command::Scale { count: 0, .. } => {
            Box::pin(take_down(requester, &job, command, key)).await?
        }
        _ => submission::apply(&job, command, key).await?,
    };
    if matches!(command, Command::Rerun { .. }) {
        Box::pin(pipelines::report_rerun_version(&requester.notices, &job, applied)).await;
    }
    Ok(JobOutcome { job, applied, attached: false, warnings: requester.notices.take() })
}

/// Applies a command, with a warning if it takes down a job that others need.
async fn take_down(requester: &Requester, job: &JobHandle, command: &Command, key: &str) -> Result<Applied> {
    // A purged job has no status, so the lookup comes first.
    let lookup = tokio::time::timeout(LOOKUP_TIMEOUT, Box::pin(list_dependents(requester, job))).await;
    let applied = submission::apply(job, command, key).await?;

    let name = &job.name;
    match lookup {
        Ok(Ok(dependents)) if dependents.is_empty() => {}
        Ok(Ok(dependents)) => requester.notices.warn(&format!(
            "job {name} is needed by {}; run it again, or change what needs it",
            dependents.join(", ")
        )),
        _ => requester.notices.warn(&format!("failed to check whether other work needs job {name}")),
    }
    Ok(applied)
}

async fn list_dependents(requester: &Requester, job: &JobHandle) -> Result<Vec<String>> {
    let Some(status) = job.find_status(Some(0)).await? else { return Ok(Vec::new()) };
    let mut dependents: Vec<_> = status.dependents.iter().map(|name| format!("job {name}")).collect();
    if status.summary.kind != JobKind::Service.as_str() {
        return Ok(dependents);
    }

    let host = service_name(job.driver.role(), &job.name);
    let all = requester.client.get_drivers(None).await?;
    for spec in all.iter().filter(|driver| !drivers::is_terminal(driver)).flat_map(|driver| &driver.spec) {
        if job_text_of(spec).is_some_and(|text| mentions_host(&text, &host)) {
            dependents.push(format!("stream {}", spec.name()));
        }
    }
    Ok(dependents)
}
