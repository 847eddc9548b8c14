//! `tepui job validate` and `plan` for a stream.

use serde_json::json;
use tepui_streaming::Job;
use tepui_streaming::submit::{driver_spec, list_python_files};
use tepui_workloads::streams::{self, HostOptions, Replacement, StreamSource};

use super::change::refuse_job_flags;
use crate::commands::work::job::flags::{DriverArgs, UploadFlags};
use crate::output::{self, Format};

pub(crate) fn validate(job: &Job, uploads: &UploadFlags, format: Format) -> anyhow::Result<()> {
    uploads.parse_for_stream()?;
    driver_spec(job)?;
    list_python_files(job)?;

    let guarantee = job.guarantee().to_string();
    let result = json!({"kind": "stream", "name": job.name, "guarantee": guarantee});
    output::print(format, &result, || format!("stream {} is valid, {guarantee}", job.name))
}

pub(crate) async fn plan(job: &Job, uploads: &UploadFlags, args: &DriverArgs) -> anyhow::Result<()> {
    refuse_job_flags(args)?;

    let files = uploads.parse_for_stream()?;
    let host = HostOptions { files: &files, ..HostOptions::default() };
    let replacement = Replacement { clears_files: uploads.clear_files, ..Replacement::UPDATE_OWN };
    let requester = args.client.requester()?;
    let plan = Box::pin(streams::compare(&requester, StreamSource::Host(job, &host), replacement)).await?;

    let change = if !plan.exists {
        "is new".to_owned()
    } else if plan.changes.is_empty() {
        "is the same as on the cluster".to_owned()
    } else {
        format!("keeps its position, and differs in: {}", plan.changes.join(", "))
    };
    let end =
        plan.ended.as_ref().map(|state| format!("state: {state}; `run` starts it again")).unwrap_or_default();
    output::print(args.client.output, &plan, || format!("stream {} {change}\n{end}", plan.name))
}
