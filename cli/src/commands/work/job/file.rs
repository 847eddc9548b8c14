//! `tepui job validate`, `plan` and `import`: the commands that read a file and change no job.

use std::path::Path;

use anyhow::{Context, anyhow, bail};
use serde_json::json;
use tepui_jobs::driver::JobClientError;
use tepui_jobs::job_file::JobFile;
use tepui_jobs::marathon;
use tepui_jobs_core::schedule::Schedule;
use tepui_jobs_core::spec::JobSpec;
use tepui_jobs_core::{Command, Rejection, Response};
use tepui_std_ext::clock::unix_time_ms;
use tepui_streaming::job::read_job_text;

use super::submission;
use super::target::{DriverArgs, UNEXPECTED_RESPONSE};
use super::uploads::{UploadFlags, describe_kept};
use crate::api;
use crate::commands::work::workload_file::WorkloadFile;
use crate::output::{self, Format, print_status};
use crate::refusal::Refusal;

const LISTED_RUNS: usize = 3;

/// Validates a job file, and adds the files of the flags.
pub(super) fn parse(file: &WorkloadFile<'_>, uploads: &UploadFlags) -> anyhow::Result<JobFile> {
    let mut job = file.parse_job()?;
    uploads.add_to_job(&mut job)?;
    Ok(job)
}

/// Adds the line in the job file to a driver's rejection of one of its keys, and the likely keys to a denial.
pub(super) fn locate_rejection(file: &JobFile, error: anyhow::Error) -> anyhow::Error {
    if api::rejection_status(&error) == Some(403)
        && let Some(advice) = file.explain_denial()
    {
        return Refusal::forbidden(format!("{error:#}\n{advice}")).into();
    }

    let (refusal, text) = match error.downcast_ref() {
        Some(JobClientError::Rejected(Rejection::Invalid(text))) => {
            (Refusal::invalid(file.add_line(text)), text)
        }
        Some(JobClientError::Rejected(Rejection::Conflict(text))) => {
            (Refusal::conflict(file.add_line(text)), text)
        }
        _ => return error,
    };

    // A driver writes `[CONTEXT: ]KEY: TEXT`.
    let is_key =
        |part: &&str| part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.[]".contains(&byte));
    match text.split(": ").take(2).find(is_key) {
        Some(key) => refusal.with_key(key).into(),
        None => refusal.into(),
    }
}

pub(super) fn validate(path: &Path, uploads: &UploadFlags, format: Format) -> anyhow::Result<()> {
    let JobFile { spec, role, .. } = parse(&WorkloadFile::read(path)?, uploads)?;
    let result = json!({"job": spec, "role": role, "next_runs": list_next_runs(&spec)});
    output::print(format, &result, || format!("job {} is valid\n{}", spec.name, describe_schedule(&spec)))
}

pub(super) async fn plan(path: &Path, uploads: &UploadFlags, args: &DriverArgs) -> anyhow::Result<()> {
    let mut file = parse(&WorkloadFile::read(path)?, uploads)?;
    let job = args.select_for_file(&file).await?;
    Box::pin(submission::check(args, &job, &mut file)).await?;

    let schedule = describe_schedule(&file.spec);
    let response = job.send(&Command::Plan { spec: Box::new(file.spec.clone()) }).await;
    let Some(Response::Plan(plan)) = response.map_err(|error| locate_rejection(&file, error))? else {
        bail!(UNEXPECTED_RESPONSE)
    };

    output::print(args.client.output, &plan, || {
        let change = match plan.current_version {
            None => "is new".to_owned(),
            Some(version) if plan.changes.is_empty() => format!("is the same as version {version}"),
            Some(version) => format!("differs from version {version} in: {}", plan.changes.join(", ")),
        };
        let order = match &plan.blocked {
            Some(reason) => format!("the update would wait: {reason}\n"),
            None if plan.stops_first => {
                "an instance may stop before its successor starts, but only if that can be placed\n"
                    .to_owned()
            }
            None => String::new(),
        };
        let kept = describe_kept(&plan.uploads, &file.spec).map(|line| line + "\n").unwrap_or_default();
        format!(
            "job {} {change}\ntasks: {} to start, {} to replace, {} to stop\n{order}{kept}{schedule}",
            job.name, plan.start, plan.replace, plan.stop
        )
    })
}

pub(super) fn import(path: &Path, format: Format) -> anyhow::Result<()> {
    let text = read_job_text(path).with_context(|| format!("read {}", path.display()))?;
    let app = marathon::import(&text).with_context(|| format!("import {}", path.display()))?;

    output::print(format, &app, || app.job_file.clone())?;
    for warning in &app.warnings {
        print_status(&format!("warning: {warning}"));
    }

    JobFile::parse(&app.job_file)
        .map(drop)
        .map_err(|error| anyhow!("edit the job file before you run it:\n{error}"))
}

pub(super) fn describe_schedule(spec: &JobSpec) -> String {
    let runs = list_next_runs(spec);
    if runs.is_empty() {
        return String::new();
    }

    let explanation = spec.schedule.as_ref().and_then(Schedule::explain_days);
    let note = explanation.map(|text| format!("note: {text}\n")).unwrap_or_default();
    format!("next runs: {}\n{note}", runs.join(", "))
}

pub(crate) fn list_next_runs(spec: &JobSpec) -> Vec<String> {
    let Some(schedule) = &spec.schedule else { return Vec::new() };
    let now_ms = unix_time_ms();
    let times = std::iter::successors(schedule.next_after(now_ms), |time| schedule.next_after(*time));
    times.take(LISTED_RUNS).map(|time| schedule.format_time(time)).collect()
}
