//! The routes that check or change a stream. Each change states its result, so a retry needs no key to be harmless.

use std::path::Path;

use anyhow::Context;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tepui_job_file::json;
use tepui_proto::resources::Resources;
use tepui_sdk::artifacts::ArtifactError;
use tepui_sdk::operator::Client;
use tepui_sdk::tepui::operator::{Driver, DriverSpec, DriverState};
use tepui_streaming::Job;
use tepui_streaming::job::JobError;
use tepui_streaming::submit::{SubmitConflict, driver_spec, fetch_defaults, is_stream, list_relative_paths};

use super::{PATH, worker};
use crate::commands::work::drivers::wait::fetch_driver;
use crate::commands::work::stream::control::{self, StreamChange};
use crate::commands::work::stream::stop::warn_of_received_records;
use crate::commands::work::stream::submit as steps;
use crate::commands::work::submit::SubmitFlags;
use crate::fit;
use crate::output::capture::CAPTURE;
use crate::rest::call::{Call, Document, Reply};
use crate::rest::error::{ApiError, ErrorCode, Problem};
use crate::rest::route::{Parameter, ValueKind};

const MAX_EXECUTORS: u32 = 1000;

pub(super) const REPLACE: Parameter = Parameter {
    name: "replace",
    description: "Restarts an active stream of this name if its file differs. It keeps its position and state.",
    kind: ValueKind::Boolean,
};
pub(super) const RESET_SETTINGS: Parameter = Parameter {
    name: "reset_settings",
    description: "Drops the user, role, secrets and driver settings of the previous submission that the file lacks.",
    kind: ValueKind::Boolean,
};
pub(super) const CLEAR_FILES: Parameter = Parameter {
    name: "clear_files",
    description: "Drops the uploaded files of earlier submissions, which a file without `artifacts` otherwise keeps.",
    kind: ValueKind::Boolean,
};

/// What a valid stream file describes.
#[derive(Serialize, JsonSchema)]
pub(super) struct StreamValidation {
    name: String,
    /// Whether the stream finishes at the end of its input.
    finite: bool,
    /// The delivery guarantee, with the reason if it is not exactly-once.
    guarantee: String,
    /// The columns of the output.
    columns: Vec<StreamColumn>,
    warnings: Vec<String>,
}

#[derive(Serialize, JsonSchema)]
struct StreamColumn {
    name: String,
    #[serde(rename = "type")]
    kind: String,
}

/// The result of a change to a stream.
#[derive(Serialize, JsonSchema)]
pub(super) struct StreamChangeResult {
    name: String,
    role: String,
    /// False if the stream was as requested already, as it is on a retry.
    changed: bool,
    /// The first generation of the driver that runs the result. Pass it to `wait`.
    generation: u64,
    warnings: Vec<String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct ScaleStreamRequest {
    /// The number of executors.
    #[schemars(range(min = 1, max = MAX_EXECUTORS))]
    count: u32,
}

pub(super) async fn validate(call: Call) -> Result<Reply, ApiError> {
    let document = call.document()?;
    worker::run(Box::new(move || Box::pin(async move { describe(&document) }))).await
}

fn describe(document: &Document) -> Result<Reply, ApiError> {
    let (job, _) = parse(document)?;
    let columns = job.output_columns().into_iter();
    Ok(Reply::ok(&StreamValidation {
        finite: job.source.finite,
        guarantee: job.guarantee().to_string(),
        columns: columns
            .map(|column| StreamColumn { kind: column.kind.to_string(), name: column.name })
            .collect(),
        warnings: CAPTURE.get().take(),
        name: job.name,
    }))
}

/// Returns the job and its driver, without consulting this host.
fn parse(document: &Document) -> Result<(Job, DriverSpec), ApiError> {
    let reject = |key: String, message: String| {
        ApiError::from_problems(ErrorCode::InvalidJob, vec![Problem { key, line: None, message }])
    };
    let invalid = |error: JobError| list_problems(ErrorCode::InvalidJob, &error);

    let text = if document.is_json { json::to_toml(&document.text) } else { Ok(document.text.clone()) };
    let text = text.map_err(|problem| reject(problem.key, problem.message))?;
    let job = Job::from_toml_str(&text).map_err(invalid)?;
    tepui_proto::role::validate(&job.role).map_err(|error| reject("role".to_owned(), error.to_string()))?;

    let problems = list_relative_paths(&job);
    if !problems.is_empty() {
        return Err(list_problems(ErrorCode::NeedsClient, &JobError { problems }));
    }

    // No path changes, but the text becomes that which the command submits for the same keys.
    let job = job.with_base(Path::new("/")).map_err(invalid)?;
    // Only the program that defines a function can check a call of it.
    let spec = driver_spec(&job).map_err(|error| list_problems(ErrorCode::NeedsClient, &error))?;
    steps::warn_of_likely_mistakes(&job);
    Ok((job, spec))
}

pub(super) async fn submit(call: Call) -> Result<Reply, ApiError> {
    let client = call.args.client()?;
    let document = call.document()?;
    let mut flags = SubmitFlags::default();
    flags.replace = call.flag(REPLACE.name);
    flags.reset_settings = call.flag(RESET_SETTINGS.name);
    flags.clear_files = call.flag(CLEAR_FILES.name);
    worker::run(Box::new(move || Box::pin(submit_file(client, document, flags)))).await
}

async fn submit_file(client: Client, document: Document, flags: SubmitFlags) -> Result<Reply, ApiError> {
    let (job, mut spec) = parse(&document)?;
    let name = &job.name;
    let conflict = |message: String| ApiError::new(ErrorCode::Conflict, message).with_key("name");

    let previous = fetch_driver(&client, name).await.context("look up the driver")?.unwrap_or_default();
    if previous.spec.as_ref().is_some_and(|previous| !is_stream(previous)) {
        return Err(conflict(format!("driver {name} exists and is not a stream; choose another `name`")));
    }

    steps::warn_of_open_receiver(&job, client.caller().transport().config().is_tls());
    let defaults = fetch_defaults(&client).await?;
    Box::pin(steps::complete(&client, &mut spec, defaults, &flags, None)).await.map_err(convert)?;
    worker::ensure_within_budget(None)?;

    let change = if flags.replace {
        control::submit_or_update(&client, &spec).await?
    } else {
        let remedy = "set `replace=true`, or choose another `name`";
        let change = control::submit_if_new(&client, &spec).await?;
        change.ok_or_else(|| {
            conflict(format!("driver {name} is active with another specification; {remedy}"))
        })?
    };

    // The first attempt of this request may have taken effect since the lookup.
    let driver = if change.has_effect() { previous } else { control::find_driver(&client, name).await? };

    let resources = Resources::from_proto(&spec.resources).context("read the driver's resources")?;
    fit::warn_if_unplaceable(&client, "the driver", &resources, spec.role(), &[]).await;
    steps::warn_if_executors_do_not_fit(&client, &job, spec.role()).await;
    Ok(report(&Driver { spec: Some(spec), ..driver }, change))
}

pub(super) async fn scale(call: Call) -> Result<Reply, ApiError> {
    let ScaleStreamRequest { count } = call.json()?;
    if !(1..=MAX_EXECUTORS).contains(&count) {
        return Err(ApiError::invalid("count", &format!("must be between 1 and {MAX_EXECUTORS}")));
    }

    let client = call.args.client()?;
    let name = call.name().to_owned();
    worker::run(Box::new(move || Box::pin(scale_driver(client, name, count)))).await
}

async fn scale_driver(client: Client, name: String, count: u32) -> Result<Reply, ApiError> {
    let driver = control::find_driver(&client, &name).await?;
    let before = control::scale(&client, &driver, count).await.map_err(convert)?;
    Ok(report(&driver, if before == count { StreamChange::Unchanged } else { StreamChange::Updated }))
}

pub(super) async fn stop(call: Call) -> Result<Reply, ApiError> {
    let client = call.args.client()?;
    let driver = control::find_driver(&client, call.name()).await?;
    let change = control::request_stop(&client, &driver).await.map_err(convert)?;
    warn_of_received_records(&driver);
    Ok(report(&driver, change))
}

/// Returns a generation from which on all launches run the result. A retry can find the old one still running.
fn find_first_generation(driver: &Driver, change: StreamChange) -> u64 {
    let awaits_launch =
        change.has_effect() || driver.replacing() || driver.state() == DriverState::DriverQueued;
    driver.generation() + u64::from(awaits_launch)
}

/// `driver` was read before the change, if that had an effect.
fn report(driver: &Driver, change: StreamChange) -> Reply {
    let spec = driver.spec.clone().unwrap_or_default();
    let result = StreamChangeResult {
        name: spec.name().to_owned(),
        role: spec.role().to_owned(),
        changed: change.has_effect(),
        generation: find_first_generation(driver, change),
        warnings: CAPTURE.get().take(),
    };

    let name = &result.name;
    let reply = match change {
        StreamChange::Submitted => Reply::created(&result, format!("{PATH}/{name}")),
        _ => Reply::ok(&result),
    };
    reply.audit(format!("stream {name} {}", if result.changed { "changed" } else { "unchanged" }))
}

/// Translates the errors of the streaming package, and leaves the others to the gateway.
fn convert(error: anyhow::Error) -> ApiError {
    if let Some(invalid) = error.downcast_ref::<JobError>() {
        return list_problems(ErrorCode::InvalidJob, invalid);
    }
    if let Some(ArtifactError::Missing(_)) = error.downcast_ref() {
        return ApiError::new(ErrorCode::Conflict, format!("{error:#}"));
    }

    let Some(conflict) = error.downcast_ref::<SubmitConflict>() else { return error.into() };
    let converted = ApiError::new(ErrorCode::Conflict, &conflict.message);
    match &conflict.key {
        Some(key) => converted.with_key(key),
        None => converted,
    }
}

fn list_problems(code: ErrorCode, error: &JobError) -> ApiError {
    let problems = error.problems.iter();
    let problems = problems.map(|problem| Problem {
        key: problem.key.clone(),
        line: None,
        message: problem.message.clone(),
    });
    ApiError::from_problems(code, problems.collect())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn parse_text(text: &str) -> Result<DriverSpec, Value> {
        let document = Document { text: text.to_owned(), is_json: json::is_json(text) };
        parse(&document).map(|(_, spec)| spec).map_err(|error| serde_json::to_value(error).unwrap())
    }

    fn build_job() -> Value {
        json!({
            "name": "a",
            "sql": "SELECT upper(n) AS u FROM source",
            "source": {"kind": "files", "path": "/in", "columns": [{"name": "n"}]},
            "sink": {"kind": "files", "path": "/out"},
        })
    }

    #[test]
    fn json_and_toml_give_the_same_driver() {
        let toml = "# A comment.\nsql = 'SELECT upper(n) AS u FROM source'\nname = 'a'\n\
                    sink = { path = '/out', kind = 'files' }\n\
                    source = { kind = 'files', path = 'file:///in', columns = [{ name = 'n' }] }";
        assert_eq!(parse_text(toml).unwrap(), parse_text(&build_job().to_string()).unwrap());
    }

    #[test]
    fn a_retry_never_returns_the_generation_that_is_being_replaced() {
        for (state, replacing, change, expected) in [
            (DriverState::DriverRunning, None, StreamChange::Updated, 4),
            (DriverState::DriverRunning, Some(true), StreamChange::Unchanged, 4),
            (DriverState::DriverRunning, Some(true), StreamChange::AlreadyStopping, 4),
            (DriverState::DriverQueued, None, StreamChange::Unchanged, 4),
            (DriverState::DriverStaging, None, StreamChange::Unchanged, 3),
            (DriverState::DriverRunning, None, StreamChange::Unchanged, 3),
        ] {
            let driver =
                Driver { state: Some(state as i32), generation: Some(3), replacing, ..Driver::default() };
            assert_eq!(find_first_generation(&driver, change), expected, "{state:?} {replacing:?}");
        }
    }

    #[test]
    fn a_refusal_has_its_code_and_its_key() {
        for (key, value, code, expected) in [
            ("slot", json!(1), "invalid_job", "slot"),
            ("slots", Value::Null, "invalid_job", "slots"),
            ("role", json!("a//b"), "invalid_job", "role"),
            ("sql", json!("SELECT m FROM source"), "invalid_job", "sql"),
            ("checkpoint", json!({"path": "state"}), "needs_client", "checkpoint.path"),
        ] {
            let mut job = build_job();
            job[key] = value;
            let error = parse_text(&job.to_string()).unwrap_err();
            assert!(error["code"] == code && error["key"] == expected, "{error}");
        }
    }
}
