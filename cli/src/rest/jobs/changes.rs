//! The job routes that take a file or change a job: validate, submit, scale, stop and delete.

use schemars::JsonSchema;
use serde::Deserialize;
use tepui_job_file::json;
use tepui_jobs::job_file::{JobFile, JobFileError, ReadError};
use tepui_jobs_core::spec::{JobKind, MAX_SERVICE_COUNT};
use tepui_jobs_core::{Applied, Command};
use tepui_proto::artifact::ArtifactId;
use tepui_proto::task_setup::MAX_FILE_BYTES;
use tepui_sdk::leader_call::CallError;
use tepui_sdk::transport::Request;

use super::views::{JobChange, JobValidation};
use super::{IF_EXISTS, lookup};
use crate::commands::work::job::dependents::apply_and_warn;
use crate::commands::work::job::file::list_next_runs;
use crate::commands::work::job::submission::{self, IfExists, Submitted};
use crate::commands::work::job::target::JobHandle;
use crate::output::print_status;
use crate::rest::call::{Call, Document, Reply};
use crate::rest::error::{ApiError, ErrorCode, Problem};

/// The new size of a service.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct JobScale {
    /// The number of instances.
    #[schemars(range(max = MAX_SERVICE_COUNT))]
    count: u32,
}

pub(super) async fn validate(call: Call) -> Result<Reply, ApiError> {
    let JobFile { spec, role, .. } = read_file(&call).await?;
    let kind = if spec.kind == JobKind::Service { "service" } else { "batch" };
    let name = spec.name.clone();

    // A rare schedule takes a long search.
    let next_runs = call.compute(move || Ok(list_next_runs(&spec))).await?;
    Ok(Reply::ok(&JobValidation { name, kind, role, next_runs, warnings: call.take_warnings() }))
}

pub(super) async fn submit(call: Call) -> Result<Reply, ApiError> {
    let args = lookup::select_drivers(&call)?;
    let mut file = read_file(&call).await?;
    let if_exists =
        if call.text(IF_EXISTS.name) == Some("attach") { IfExists::Attach } else { IfExists::Update };
    let Submitted { job, applied, attached } =
        Box::pin(submission::submit(&args, &mut file, if_exists, &call.request_key())).await?;

    // The next request must know a driver that this one has created.
    let known = Box::pin(args.list_drivers()).await.unwrap_or_default();
    if known.iter().all(|driver| driver.driver_name() != job.driver.driver_name()) {
        lookup::forget(&call);
    }

    let change = JobChange { attached, ..describe(&call, &job, applied) };
    let audit = format!("job {} in role {}, version {}", change.name, change.role, change.version);
    if !applied.changed {
        return Ok(Reply::ok(&change).audit(format!("{audit}, unchanged")));
    }

    let path = format!("/tepui/v1/jobs/{}", job.name);
    let owner = call.text(super::OWNER.name).unwrap_or_default();
    let location = crate::api::with_query(&path, &[("role", job.driver.role()), ("owner", owner)]);
    Ok(Reply::created(&change, location).audit(audit))
}

pub(super) async fn scale(call: Call) -> Result<Reply, ApiError> {
    let JobScale { count } = call.json()?;
    if count > MAX_SERVICE_COUNT {
        return Err(ApiError::invalid(
            "count",
            &format!("a service has at most {MAX_SERVICE_COUNT} instances"),
        ));
    }

    let reply = apply(&call, Command::Scale { name: call.name().to_owned(), count }).await?;
    Ok(reply.audit(format!("count {count}")))
}

pub(super) async fn stop(call: Call, purge: bool) -> Result<Reply, ApiError> {
    apply(&call, Command::Stop { name: call.name().to_owned(), purge }).await
}

async fn apply(call: &Call, command: Command) -> Result<Reply, ApiError> {
    // A job that is gone is still asked for, because its driver recognizes the retry of a deletion.
    let (job, _) = lookup::find(call, Some(0)).await?;
    let applied = Box::pin(apply_and_warn(&call.args, &job, &command, &call.request_key())).await?;
    Ok(Reply::ok(&describe(call, &job, applied)))
}

fn describe(call: &Call, job: &JobHandle, Applied { version, run, changed }: Applied) -> JobChange {
    JobChange {
        name: job.name.clone(),
        role: job.driver.role().to_owned(),
        version,
        run,
        changed,
        attached: false,
        warnings: call.take_warnings(),
    }
}

async fn read_file(call: &Call) -> Result<JobFile, ApiError> {
    let document = call.document()?;
    let mut file = call.compute(move || parse(&document)).await?;

    for index in 0..file.spec.task.files.len() {
        let Some(id) = file.spec.task.files[index].source.as_deref().and_then(ArtifactId::from_uri) else {
            continue;
        };
        let key = format!("files[{index}].source");
        let _permit = call.state.download_permits.acquire().await;
        let Some(content) = Box::pin(download_source(call, id, &key)).await? else { continue };

        let check = move || match file.check_source(index, &content) {
            Ok(()) => Ok(file),
            Err(mistake) => Err(reject(&key, mistake)),
        };
        file = call.compute(check).await?;
    }
    Ok(file)
}

fn parse(document: &Document) -> Result<JobFile, ApiError> {
    let converted = if document.is_json { Some(json::to_toml(&document.text)) } else { None };
    let converted = converted.transpose().map_err(|problem| reject(&problem.key, problem.message.clone()))?;

    let file = JobFile::parse_remote(converted.as_deref().unwrap_or(&document.text)).map_err(|error| {
        let code = if matches!(error, ReadError::NeedsHost(_)) {
            ErrorCode::NeedsClient
        } else {
            ErrorCode::InvalidJob
        };
        let (ReadError::Invalid(error) | ReadError::NeedsHost(error)) = error;
        let JobFileError(located) = if document.is_json { error.without_lines() } else { error };

        let problems = located.into_iter().map(|(line, problem)| Problem {
            key: problem.key,
            line,
            message: problem.message,
        });
        ApiError::from_problems(code, problems.collect())
    })?;

    let file = if document.is_json { file.without_lines() } else { file };
    for warning in file.find_warnings() {
        print_status(&warning);
    }
    Ok(file)
}

/// Returns the content of a configuration file, unless the caller may not download artifacts.
async fn download_source(call: &Call, id: ArtifactId, key: &str) -> Result<Option<bytes::Bytes>, ApiError> {
    let client = call.args.client()?;
    // Only a majority of the masters has a copy. With this header, a leader without one relays another's.
    let request = Request::get(id.to_path()).header("tepui-standby", "forward");
    let response = match client.caller().open(&request, client.deadline()).await {
        Ok(response) => response,
        Err(CallError::Refused { status: 403, .. }) => {
            print_status(&format!(
                "{key}: you may not download artifacts, so only the agent checks this file"
            ));
            return Ok(None);
        }
        Err(CallError::Refused { status: 404 | 410, .. }) => {
            return Err(reject(
                key,
                format!("the masters do not have this file; PUT it to {}", id.to_path()),
            ));
        }
        Err(error) => return Err(anyhow::Error::from(error).into()),
    };

    if response.content_length().is_none_or(|length| length > MAX_FILE_BYTES as u64) {
        return Err(reject(
            key,
            format!("is larger than {} MiB; deliver it with `fetch`", MAX_FILE_BYTES >> 20),
        ));
    }
    Ok(Some(response.bytes().await.map_err(anyhow::Error::from)?))
}

fn reject(key: &str, message: String) -> ApiError {
    ApiError::from_problems(ErrorCode::InvalidJob, vec![Problem { key: key.to_owned(), line: None, message }])
}
