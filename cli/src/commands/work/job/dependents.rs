//! The stop or deletion of a job, for the command and its resource routes. It warns of the work that needs the job.

use std::time::Duration;

use tepui_jobs_core::spec::{JobKind, mentions_host};
use tepui_jobs_core::{Applied, Command};
use tepui_proto::dns::service_name;
use tepui_streaming::submit::job_text_of;

use super::submission;
use super::target::JobHandle;
use crate::args::ClientArgs;
use crate::commands::work::drivers;
use crate::output::print_status;

/// A job can be stopped while its driver is down, so the lookup must not wait for that.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Like [`submission::apply`], with a warning if the command takes down a job that others need.
pub(crate) async fn apply_and_warn(
    args: &ClientArgs,
    job: &JobHandle,
    command: &Command,
    key: &str,
) -> anyhow::Result<Applied> {
    if !matches!(command, Command::Stop { .. } | Command::Scale { count: 0, .. }) {
        return submission::apply(job, command, key).await;
    }

    // A purged job has no status, so the lookup comes first.
    let lookup = tokio::time::timeout(LOOKUP_TIMEOUT, Box::pin(list_dependents(args, job))).await;
    let applied = submission::apply(job, command, key).await?;

    let name = &job.name;
    match lookup {
        Ok(Ok(dependents)) if dependents.is_empty() => {}
        Ok(Ok(dependents)) => print_status(&format!(
            "warning: job {name} is needed by {}; run it again, or change what needs it",
            dependents.join(", ")
        )),
        _ => print_status(&format!("warning: failed to check whether other work needs job {name}")),
    }
    Ok(applied)
}

async fn list_dependents(args: &ClientArgs, job: &JobHandle) -> anyhow::Result<Vec<String>> {
    let Some(status) = job.find_status(Some(0)).await? else { return Ok(Vec::new()) };
    let mut dependents: Vec<_> = status.dependents.iter().map(|name| format!("job {name}")).collect();
    if status.summary.kind != JobKind::Service.as_str() {
        return Ok(dependents);
    }

    let host = service_name(job.driver.role(), &job.name);
    let all = args.client()?.get_drivers(None).await?;
    for spec in all.iter().filter(|driver| !drivers::is_terminal(driver)).flat_map(|driver| &driver.spec) {
        if job_text_of(spec).is_some_and(|text| mentions_host(&text, &host)) {
            dependents.push(format!("stream {}", spec.name()));
        }
    }
    Ok(dependents)
}
