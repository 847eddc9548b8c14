//! The agent operator API, `POST /api/v1`: validates and dispatches calls. Unimplemented calls get 501.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::Response;
use tepui_proto::{MediaType, v1, wire};
use v1::agent::{Call, Response as Answer, call, response};

use super::admission::{self, Admitted, Form, Records};
use super::error::Refusal;
use super::files::{self, Entry};
use super::known::Known;
use super::{Inner, answer, container_calls, containers, known, logging, metrics, tasks};
use crate::{MESOS_VERSION, PRODUCT_VERSION};

/// The result of a call.
enum Reply {
    Message(Box<Answer>),
    /// A response that is not a `Response` message.
    Plain(Response),
}

pub(super) async fn handle(app: &Arc<Inner>, request: Request) -> Result<Response, Refusal> {
    let Admitted { content, answer: form, body } = admission::post(request)?;
    let (call, rest) = match content {
        Form::Whole(media) => {
            let body = app.bodies.read(body, admission::BODY_BYTES_MAX).await?;
            (read(media, &body.bytes)?, None)
        }
        Form::Records(media) => {
            let mut records = Records::new(body);
            (read(media, &records.first(&app.bodies).await?)?, Some((media, records)))
        }
    };
    check_forms(&call, content, form)?;
    if let Some((media, records)) = rest {
        let input = call.attach_container_input.unwrap_or_default();
        return container_calls::speak(app, input, media, records).await;
    }
    let media = match form {
        Form::Whole(media) | Form::Records(media) => media,
    };
    match Box::pin(reply(app, call, form)).await? {
        Reply::Message(message) => Ok(whole(media, &message)),
        Reply::Plain(response) => Ok(response),
    }
}

/// Decodes one call.
pub(super) fn read(media: MediaType, body: &[u8]) -> Result<Call, Refusal> {
    let call: Call = wire::decode(media, body)?;
    match call.r#type.is_none().then(|| wire::unknown_type(media, body)).flatten() {
        Some(reason) => Err(Refusal::bad_request(reason)),
        None => Ok(call),
    }
}

fn whole(media: MediaType, message: &Answer) -> Response {
    answer(media.as_str(), wire::encode(media, message))
}

/// Checks the framing: only container input may be a streaming request, and only container I/O calls may get a
/// streaming response.
fn check_forms(call: &Call, content: Form, answer: Form) -> Result<(), Refusal> {
    use call::Type;
    let kind = call.r#type();
    let is_input = kind == Type::AttachContainerInput;
    let has_output =
        [Type::AttachContainerInput, Type::AttachContainerOutput, Type::LaunchNestedContainerSession]
            .contains(&kind);
    let name = kind.as_str_name();
    match (content, answer) {
        _ if kind == Type::Unknown => Err(Refusal::bad_request("expecting 'type' to be present")),
        (Form::Records(_), _) if !is_input => {
            let reason = format!("a streaming 'Content-Type' is not supported for {name}");
            Err(Refusal::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, reason))
        }
        (Form::Whole(_), _) if is_input => {
            let reason = format!("expecting 'Content-Type' of application/recordio for {name}");
            Err(Refusal::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, reason))
        }
        (_, Form::Records(_)) if !has_output => {
            let reason = format!("a streaming response is not supported for {name}");
            Err(Refusal::new(StatusCode::NOT_ACCEPTABLE, reason))
        }
        _ => Ok(()),
    }
}

async fn reply(app: &Arc<Inner>, call: Call, form: Form) -> Result<Reply, Refusal> {
    use call::Type;
    match call.r#type() {
        Type::GetHealth => message(response::Type::GetHealth, |answer| {
            answer.get_health = Some(response::GetHealth { healthy: Some(true) });
        }),
        Type::GetVersion => message(response::Type::GetVersion, |answer| {
            let mut version_info = v1::VersionInfo {
                version: Some(MESOS_VERSION.to_owned()),
                build_user: Some(format!("tepui {PRODUCT_VERSION}")),
                ..Default::default()
            };
            app.facts.origin.add_to_info(&mut version_info);
            answer.get_version = Some(response::GetVersion { version_info: Some(version_info) });
        }),
        Type::GetFlags => message(response::Type::GetFlags, |answer| {
            let flag = |(name, value): &(String, String)| v1::Flag {
                name: Some(name.clone()),
                value: Some(value.clone()),
            };
            let flags = app.facts.flags.iter().map(flag).collect();
            answer.get_flags = Some(response::GetFlags { flags });
        }),
        Type::GetMetrics => {
            if call.get_metrics.is_none() {
                return Err(Refusal::bad_request("expecting 'get_metrics' to be present"));
            }
            let metric = |(name, value)| v1::Metric { name: Some(name), value: Some(value) };
            let metrics = metrics::all(app).await?.into_iter().map(metric).collect();
            message(response::Type::GetMetrics, |answer| {
                answer.get_metrics = Some(response::GetMetrics { metrics });
            })
        }
        Type::GetLoggingLevel => message(response::Type::GetLoggingLevel, |answer| {
            answer.get_logging_level = Some(response::GetLoggingLevel { level: Some(app.logging.level()) });
        }),
        Type::SetLoggingLevel => logging::set(app, call.set_logging_level).map(Reply::Plain),
        Type::ListFiles => list_files(app, call.list_files).await,
        Type::ReadFile => read_file(app, call.read_file).await,
        Type::GetTasks | Type::GetExecutors | Type::GetFrameworks | Type::GetState | Type::GetAgent => {
            read_state(app, call.r#type()).await
        }
        Type::GetOperations => {
            let operations = known::operations(app).await?;
            message(response::Type::GetOperations, |answer| {
                answer.get_operations = Some(response::GetOperations { operations });
            })
        }
        Type::GetResourceProviders => message(response::Type::GetResourceProviders, |answer| {
            answer.get_resource_providers = Some(response::GetResourceProviders::default());
        }),
        Type::GetContainers => {
            let show_nested = call.get_containers.is_some_and(|get| get.show_nested());
            let containers = containers::get(app, show_nested).await?;
            message(response::Type::GetContainers, |answer| answer.get_containers = Some(containers))
        }
        Type::WaitContainer => {
            let wait = call.wait_container;
            let wait =
                wait.ok_or_else(|| Refusal::bad_request("expecting 'wait_container' to be present"))?;
            let ended = container_calls::wait(app, wait.container_id.as_ref()).await?;
            message(response::Type::WaitContainer, |answer| answer.wait_container = Some(ended))
        }
        Type::WaitNestedContainer => {
            let wait = call
                .wait_nested_container
                .ok_or_else(|| Refusal::bad_request("expecting 'wait_nested_container' to be present"))?;
            let ended = container_calls::wait(app, wait.container_id.as_ref()).await?;
            message(response::Type::WaitNestedContainer, |answer| {
                answer.wait_nested_container = Some(response::WaitNestedContainer {
                    exit_status: ended.exit_status,
                    state: ended.state,
                    reason: ended.reason,
                    limitation: ended.limitation,
                    message: ended.message,
                });
            })
        }
        _ => container_calls::handle(app, call, form).await.map(Reply::Plain),
    }
}

async fn read_state(app: &Arc<Inner>, kind: call::Type) -> Result<Reply, Refusal> {
    let known = known::look(app).await?;
    match kind {
        call::Type::GetTasks => message(response::Type::GetTasks, |answer| {
            answer.get_tasks = Some(tasks::get_tasks(&known));
        }),
        call::Type::GetExecutors => message(response::Type::GetExecutors, |answer| {
            answer.get_executors = Some(tasks::get_executors(&known));
        }),
        call::Type::GetFrameworks => message(response::Type::GetFrameworks, |answer| {
            answer.get_frameworks = Some(tasks::get_frameworks(&known));
        }),
        call::Type::GetState => message(response::Type::GetState, |answer| {
            answer.get_state = Some(tasks::get_state(&known));
        }),
        _ => message(response::Type::GetAgent, |answer| answer.get_agent = Some(get_agent(known))),
    }
}

fn get_agent(known: Known) -> response::GetAgent {
    let start = known.drain_start_seconds();
    let nanoseconds = |seconds: i64| Some(seconds.saturating_mul(1_000_000_000));
    response::GetAgent {
        estimated_drain_start_time: start.map(|seconds| v1::TimeInfo { nanoseconds: nanoseconds(seconds) }),
        drain_config: known.drain.and_then(|drain| drain.config),
        agent_info: Some(known.info),
    }
}

async fn list_files(app: &Arc<Inner>, call: Option<call::ListFiles>) -> Result<Reply, Refusal> {
    let call = call.ok_or_else(|| Refusal::bad_request("expecting 'list_files' to be present"))?;
    let entries = files::list(app, call.path()).await?;
    let file_infos = entries.into_iter().map(|Entry { path, metadata }| file_info(path, &metadata)).collect();
    message(response::Type::ListFiles, |answer| {
        answer.list_files = Some(response::ListFiles { file_infos });
    })
}

async fn read_file(app: &Arc<Inner>, call: Option<call::ReadFile>) -> Result<Reply, Refusal> {
    let call = call.ok_or_else(|| Refusal::bad_request("expecting 'read_file' to be present"))?;
    let length = call.length.unwrap_or(files::READ_BYTES_MAX).min(files::READ_BYTES_MAX);
    let part = files::part(app, call.path(), call.offset(), length).await?;
    let read = response::ReadFile { size: Some(part.size), data: Some(part.data.into()) };
    message(response::Type::ReadFile, |answer| answer.read_file = Some(read))
}

fn file_info(path: String, metadata: &Metadata) -> v1::FileInfo {
    v1::FileInfo {
        path: Some(path),
        nlink: i32::try_from(metadata.nlink()).ok(),
        size: Some(metadata.len()),
        mtime: Some(v1::TimeInfo { nanoseconds: Some(metadata.mtime().saturating_mul(1_000_000_000)) }),
        mode: Some(metadata.mode()),
        uid: Some(metadata.uid().to_string()),
        gid: Some(metadata.gid().to_string()),
    }
}

fn message(kind: response::Type, fill: impl FnOnce(&mut Answer)) -> Result<Reply, Refusal> {
    let mut answer = Answer { r#type: Some(kind.into()), ..Default::default() };
    fill(&mut answer);
    Ok(Reply::Message(Box::new(answer)))
}
