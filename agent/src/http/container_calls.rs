//! Operator API calls on a single container: launching a nested container, waiting, killing, removing, and attaching to
//! input and output. Validates the calls and builds the responses. Top-level containers of tasks and executors are only
//! launched by the agent itself.

use std::convert::Infallible;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::StatusCode;
use axum::http::header::{CONTENT_TYPE, HeaderName, HeaderValue};
use axum::response::Response;
use futures::stream;
use nix::sys::signal::Signal;
use tepui_agent_core::{Exit, ResourceLimits, has_own_limits, terminal_status, validate_features};
use tepui_proto::resources::{Millis, Resources};
use tepui_proto::{MediaType, v1, wire};
use tokio::sync::mpsc;
use tokio::time::error::Elapsed;
use v1::agent::call::attach_container_input::Type as InputType;
use v1::agent::process_io::{self, control, data};
use v1::agent::response::WaitContainer;
use v1::agent::{Call, ProcessIo, call};
use v1::volume::source::Type as SourceType;

use super::admission::{Form, Records};
use super::error::Refusal;
use super::{Inner, containers, empty, follow, operator_api};
use crate::GroupTask;
use crate::containerizer::{Lineage, Piece, Session, Speaker, Wanted};
use crate::supervise::terminal::PIPE;

/// Heartbeat interval of an idle output stream, as in Mesos.
const HEARTBEAT: Duration = Duration::from_secs(30);

/// An input client is considered gone after this many missed heartbeats, but never before `SILENCE_MIN`.
const SIGNS_MISSED: u32 = 5;
const SILENCE_MIN: Duration = Duration::from_secs(1);

/// Validates a container ID and returns the ID under which the agent knows it.
fn lineage(app: &Inner, container_id: Option<&v1::ContainerId>) -> Result<Lineage, Refusal> {
    let id = container_id.ok_or_else(|| Refusal::bad_request("expecting 'container_id' to be present"))?;
    Ok(Lineage::new(id).map_err(Refusal::bad_request)?.known(&app.facts.layout))
}

fn unknown(id: &Lineage) -> Refusal {
    Refusal::not_found(format!("container '{id}' cannot be found"))
}

/// Returns the image that a container requests.
fn image(container: Option<&v1::ContainerInfo>) -> Option<&v1::Image> {
    container?.mesos.as_ref()?.image.as_ref()
}

/// Validates a request to launch a nested container.
async fn wanted(
    app: &Arc<Inner>,
    container_id: Option<&v1::ContainerId>,
    command: Option<v1::CommandInfo>,
    container: Option<v1::ContainerInfo>,
    allowance: Option<ResourceLimits>,
) -> Result<Wanted, Refusal> {
    let id = lineage(app, container_id)?;
    if !id.is_nested() {
        let reason = "containers without 'container_id.parent' are not implemented by this agent";
        return Err(Refusal::new(StatusCode::NOT_IMPLEMENTED, reason));
    }
    let command = command.ok_or_else(|| Refusal::bad_request("expecting 'command' to be present"))?;
    let image = image(container.as_ref());
    // An image can supply the command.
    if command.value().is_empty() && (command.shell() || image.is_none()) {
        return Err(Refusal::bad_request("expecting 'command.value' to be present"));
    }
    validate_features(&command, container.as_ref()).map_err(Refusal::bad_request)?;
    if has_own_limits(container.as_ref()) && allowance.is_none() {
        let reason = "'container.linux_info.share_cgroups' can be false for LAUNCH_CONTAINER only";
        return Err(Refusal::bad_request(reason));
    }
    if let Some(info) = &container {
        check_host_paths(app, &id, info).await?;
    }
    let around = container_id.and_then(|id| id.parent.as_deref());
    if id.to_id().parent.as_deref() != around {
        let around = lineage(app, around)?;
        if !is_running(app, &around).await.unwrap_or(false) {
            return Err(Refusal::bad_request(format!("container '{around}' is not running")));
        }
    }
    Ok(Wanted { id, command, container, allowance })
}

/// Returns a container's own limits, or `None` if it shares its parent's.
fn own_allowance(launch: &mut call::LaunchContainer) -> Result<Option<ResourceLimits>, Refusal> {
    // An executor of an older version, which can outlive its agent, sends `share_cgroups: false` without resources for
    // a task with an image. That task shares the limits.
    if launch.resources.is_empty()
        && launch.limits.is_empty()
        && image(launch.container.as_ref()).is_some()
        && let Some(info) = launch.container.as_mut().and_then(|container| container.linux_info.as_mut())
    {
        info.share_cgroups = None;
    }
    if !has_own_limits(launch.container.as_ref()) {
        let reason = "'limits' require 'container.linux_info.share_cgroups' to be false";
        return if launch.limits.is_empty() { Ok(None) } else { Err(Refusal::bad_request(reason)) };
    }
    let asked = Resources::from_proto(&launch.resources)
        .map_err(|error| Refusal::bad_request(format!("'resources': {error}")))?;
    if asked.is_empty() {
        let reason = "'resources' must not be empty when 'share_cgroups' is false";
        return Err(Refusal::bad_request(reason));
    }
    for (name, limit) in &launch.limits {
        let value = limit.value.unwrap_or_default();
        // A value too large to represent exceeds any request, and infinity means no limit.
        let enough = Millis::from_f64(value).map_or(value > 0.0, |limit| limit >= asked.scalar(name));
        if !matches!(name.as_str(), "cpus" | "mem") || !enough {
            let reason = format!(
                "'limits' of '{name}' is {value}: expecting cpus or mem, and no less than 'resources'"
            );
            return Err(Refusal::bad_request(reason));
        }
    }
    Ok(Some(ResourceLimits::from_resources(&launch.resources, &launch.limits)))
}

/// Rejects host volumes that no task of the top-level container declares. The framework decides which host paths are
/// exposed, not any client that can reach this agent.
async fn check_host_paths(app: &Arc<Inner>, id: &Lineage, info: &v1::ContainerInfo) -> Result<(), Refusal> {
    let is_of_host = |volume: &&v1::Volume| {
        let source = volume.source.as_ref().map(v1::volume::Source::r#type);
        volume.host_path.is_some() || source == Some(SourceType::HostPath)
    };
    let wanted: Vec<v1::Volume> = info.volumes.iter().filter(is_of_host).cloned().collect();
    if wanted.is_empty() {
        return Ok(());
    }
    let outermost = id.outermost().to_owned();
    let look = app.handle.look(move |agent| {
        let tasks = agent.tasks().filter(|task| task.container_id == outermost);
        let containers = tasks.filter_map(|task| task.info.container.as_ref());
        let named: Vec<&v1::Volume> = containers.flat_map(|container| &container.volumes).collect();
        wanted.iter().find(|volume| !named.contains(volume)).map(|volume| volume.container_path().to_owned())
    });
    match look.await.ok_or_else(Refusal::unavailable)? {
        None => Ok(()),
        Some(at) => {
            let reason = format!("volume at '{at}': no task of container '{id}' declares this host path");
            Err(Refusal::bad_request(reason))
        }
    }
}

/// LAUNCH_CONTAINER and LAUNCH_NESTED_CONTAINER: responds 200 for a new container, 202 if the ID already exists.
pub(super) async fn launch(
    app: &Arc<Inner>,
    container_id: Option<&v1::ContainerId>,
    command: Option<v1::CommandInfo>,
    container: Option<v1::ContainerInfo>,
    allowance: Option<ResourceLimits>,
) -> Result<Response, Refusal> {
    let wanted = wanted(app, container_id, command, container, allowance).await?;
    let (id, containers) = (wanted.id.clone(), app.nested()?);
    let is_new = containers.launch(wanted).await.map_err(|reason| match app.stop.is_cancelled() {
        // The restarted agent handles the retry.
        true => Refusal::unavailable(),
        false => Refusal::bad_request(reason),
    })?;
    tracing::info!(container = %id, is_new, "an operator launched a nested container");
    Ok(empty(if is_new { StatusCode::OK } else { StatusCode::ACCEPTED }))
}

/// LAUNCH_NESTED_CONTAINER_SESSION: the response streams the container's output, and the container lives only while it
/// is read.
pub(super) async fn open(
    app: &Arc<Inner>,
    call: call::LaunchNestedContainerSession,
    form: Form,
) -> Result<Response, Refusal> {
    if image(call.container.as_ref()).is_some() {
        let reason = "a session shares its parent's file system: 'container.mesos.image' is not supported";
        return Err(Refusal::bad_request(reason));
    }
    let wanted = wanted(app, call.container_id.as_ref(), call.command, call.container, None).await?;
    let id = wanted.id.clone();
    let pieces = app.nested()?.open(wanted).await.map_err(Refusal::bad_request)?;
    match pieces {
        Some(pieces) => {
            tracing::info!(container = %id, "an operator opened a session");
            Ok(streamed(form, pieces))
        }
        // The ID already exists, as with other launches. There is no body, since another client reads the output.
        None => Ok(empty(StatusCode::ACCEPTED)),
    }
}

pub(super) async fn wait(
    app: &Arc<Inner>,
    container_id: Option<&v1::ContainerId>,
) -> Result<WaitContainer, Refusal> {
    let id = lineage(app, container_id)?;
    if !id.is_nested() {
        return containers::wait(app, &id).await;
    }
    let nested = app.nested()?;
    let exit = tokio::select! {
        exit = nested.wait(&id) => exit,
        () = app.stop.cancelled() => return Err(Refusal::unavailable()),
    };
    let Some(exit) = exit else { return containers::wait(app, &id).await };
    let exit_status = match &exit {
        Exit::Status { status, .. } | Exit::Limited { status, .. } => Some(*status),
        Exit::Unknown { .. } => None,
    };
    let latest = terminal_status(&exit, None);
    Ok(WaitContainer {
        exit_status,
        state: latest.state,
        reason: latest.reason,
        limitation: latest.limitation,
        message: latest.message,
    })
}

/// Sends a signal, by default SIGKILL, to all processes of a container.
pub(super) async fn kill(
    app: &Arc<Inner>,
    container_id: Option<&v1::ContainerId>,
    signal: Option<i32>,
) -> Result<Response, Refusal> {
    let id = lineage(app, container_id)?;
    let number = signal.unwrap_or(Signal::SIGKILL as i32);
    let signal = Signal::try_from(number)
        .map_err(|_| Refusal::bad_request(format!("'signal' {number} is not a valid signal number")))?;
    if !id.is_nested() {
        return containers::kill(app, &id, signal).await;
    }
    match app.nested()?.signal(&id, signal).await {
        true => Ok(empty(StatusCode::OK)),
        false => Err(unknown(&id)),
    }
}

pub(super) async fn remove(
    app: &Arc<Inner>,
    container_id: Option<&v1::ContainerId>,
) -> Result<Response, Refusal> {
    let id = lineage(app, container_id)?;
    let running = |reason| Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, reason);
    if !id.is_nested() {
        // The sandbox of a top-level container is left to garbage collection.
        return match is_running(app, &id).await? {
            true => Err(running(format!("container '{id}' has not terminated yet"))),
            false => Ok(empty(StatusCode::OK)),
        };
    }
    match app.nested()?.remove(&id).await.map_err(running)? {
        true => Ok(empty(StatusCode::OK)),
        false => Err(unknown(&id)),
    }
}

/// ATTACH_CONTAINER_OUTPUT: streams a container's output from now on.
pub(super) async fn listen(
    app: &Arc<Inner>,
    container_id: Option<&v1::ContainerId>,
    form: Form,
) -> Result<Response, Refusal> {
    let id = lineage(app, container_id)?;
    if let Some(session) = app.nested()?.session(&id) {
        return Ok(streamed(form, session.listen()));
    }
    Ok(streamed(form, follow::follow(app, id).await?))
}

/// ATTACH_CONTAINER_INPUT: forwards the body to a container's input until the body ends or the container terminates.
pub(super) async fn speak(
    app: &Arc<Inner>,
    call: call::AttachContainerInput,
    media: MediaType,
    mut records: Records,
) -> Result<Response, Refusal> {
    if call.r#type() != InputType::ContainerId {
        return Err(Refusal::bad_request("expecting the first record to be of type CONTAINER_ID"));
    }
    let id = lineage(app, call.container_id.as_ref())?;
    let session = app.nested()?.session(&id);
    let speaker = match &session {
        Some(session) => session.speak(),
        None => at_terminal(app, &id).await?,
    };
    let mut speaker = speaker.ok_or_else(|| {
        Refusal::new(
            StatusCode::CONFLICT,
            format!("another client is attached to the input of container '{id}'"),
        )
    })?;
    let all = async {
        let mut patience = Duration::MAX;
        let gone = |_: Elapsed| {
            let reason = format!("timed out waiting for input or a heartbeat for container '{id}'");
            Refusal::new(StatusCode::REQUEST_TIMEOUT, reason)
        };
        while let Some(record) = tokio::time::timeout(patience, records.next()).await.map_err(gone)?? {
            let call = operator_api::read(media, &record)?;
            let input = call.attach_container_input.unwrap_or_default();
            let is_io = input.r#type() == InputType::ProcessIo;
            let io = input.process_io.filter(|_| is_io);
            let io = io.ok_or_else(|| Refusal::bad_request("expecting records of type PROCESS_IO"))?;
            // Only a task's terminal needs the timeout: it persists and another client may want it, whereas a session
            // ends with its output reader.
            if session.is_none() {
                patience = silence_of(&io).unwrap_or(patience);
            }
            if !pass(&mut speaker, &io).await? {
                break;
            }
        }
        Ok(empty(StatusCode::OK))
    };
    let ended = async {
        match &session {
            Some(session) => Session::ended(session).await,
            None => drop(wait(app, call.container_id.as_ref()).await),
        }
    };
    tokio::select! {
        answer = all => answer,
        () = ended => Ok(empty(StatusCode::OK)),
        () = app.stop.cancelled() => Err(Refusal::unavailable()),
    }
}

/// Returns the idle timeout implied by a heartbeat that announces its interval. This is the only way to detect that the
/// client's host has gone.
fn silence_of(io: &ProcessIo) -> Option<Duration> {
    let interval = io.control.as_ref()?.heartbeat.as_ref()?.interval.as_ref()?.nanoseconds?;
    let interval = Duration::from_nanos(u64::try_from(interval).ok()?);
    Some(interval.saturating_mul(SIGNS_MISSED).max(SILENCE_MIN))
}

/// Returns the right to write to the terminal of a container that is not a session, unless another client holds it.
async fn at_terminal(app: &Arc<Inner>, id: &Lineage) -> Result<Option<Speaker>, Refusal> {
    let runs = is_running(app, id).await?;
    let own = id.folder(&app.facts.layout);
    let (folder, pipe) = if own.exists() {
        (own, PathBuf::from(PIPE))
    } else {
        let (sandbox, _) = follow::sandboxes(app, id).await?;
        (sandbox, Path::new(GroupTask::RECORDS).join(id.own()).join(PIPE))
    };
    Speaker::at_task(&folder, &pipe).map_err(|error| {
        tracing::debug!(container = %id, %error, "failed to open a container's terminal");
        let why = if runs { "it has no terminal" } else { "it has terminated" };
        Refusal::bad_request(format!("cannot attach to the input of container '{id}': {why}"))
    })
}

/// Forwards one input record. Returns whether the container still accepts input.
async fn pass(speaker: &mut Speaker, io: &ProcessIo) -> Result<bool, Refusal> {
    match (io.r#type(), &io.data, &io.control) {
        (process_io::Type::Data, Some(data), _) if data.r#type() == data::Type::Stdin => {
            Ok(speaker.say(data.data()).await.is_ok())
        }
        (process_io::Type::Data, ..) => {
            Err(Refusal::bad_request("expecting 'process_io.data' of type STDIN"))
        }
        (process_io::Type::Control, _, Some(control)) => {
            let size = control.tty_info.as_ref().and_then(|info| info.window_size.as_ref());
            if let Some(size) = size.filter(|_| control.r#type() == control::Type::TtyInfo) {
                match speaker.resize(size).await {
                    // The task has terminated.
                    Err(error) if error.kind() == ErrorKind::BrokenPipe => return Ok(false),
                    Err(error) => {
                        return Err(Refusal::bad_request(format!("failed to resize the terminal: {error}")));
                    }
                    Ok(()) => {}
                }
            }
            Ok(true)
        }
        _ => Err(Refusal::bad_request("expecting 'process_io' to have data or control")),
    }
}

/// Returns whether a container is running.
///
/// # Errors
/// 404 if it is unknown.
pub(super) async fn is_running(app: &Arc<Inner>, id: &Lineage) -> Result<bool, Refusal> {
    if id.is_nested()
        && let Some(runs) = app.nested()?.is_running(id).await
    {
        return Ok(runs);
    }
    containers::is_running(app, id).await
}

/// Returns a response that streams a container's output as records.
fn streamed(form: Form, pieces: mpsc::Receiver<Piece>) -> Response {
    let (media, content_type) = match form {
        Form::Whole(media) => (media, media.as_str()),
        Form::Records(media) => (media, "application/recordio"),
    };
    let records = stream::unfold(pieces, move |mut pieces| async move {
        let io = match tokio::time::timeout(HEARTBEAT, pieces.recv()).await {
            Ok(piece) => said(piece?),
            Err(_) => heartbeat(),
        };
        Some((Ok::<_, Infallible>(wire::encode_record(media, &io)), pieces))
    });
    let mut response = Response::new(Body::from_stream(records));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    if matches!(form, Form::Records(_)) {
        let name = HeaderName::from_static("message-content-type");
        headers.insert(name, HeaderValue::from_static(media.as_str()));
    }
    response
}

fn said(piece: Piece) -> ProcessIo {
    let (kind, data) = match piece {
        Piece::Output(data) => (data::Type::Stdout, data),
        Piece::Errors(data) => (data::Type::Stderr, data),
    };
    let data = process_io::Data { r#type: Some(kind.into()), data: Some(data) };
    ProcessIo { r#type: Some(process_io::Type::Data.into()), data: Some(data), control: None }
}

fn heartbeat() -> ProcessIo {
    let nanoseconds = i64::try_from(HEARTBEAT.as_nanos()).ok();
    let interval = Some(v1::DurationInfo { nanoseconds });
    let control = process_io::Control {
        r#type: Some(control::Type::Heartbeat.into()),
        heartbeat: Some(control::Heartbeat { interval }),
        ..Default::default()
    };
    ProcessIo { r#type: Some(process_io::Type::Control.into()), data: None, control: Some(control) }
}

/// Returns the error for a call without its payload field, which is named after the call type.
fn absent(kind: call::Type) -> Refusal {
    Refusal::bad_request(format!("expecting '{}' to be present", kind.as_str_name().to_lowercase()))
}

/// Handles a call whose response is not a `Response` message.
pub(super) async fn handle(app: &Arc<Inner>, call: Call, form: Form) -> Result<Response, Refusal> {
    use call::Type;
    let kind = call.r#type();
    let absent = || absent(kind);
    match kind {
        Type::LaunchContainer => {
            let mut launch = call.launch_container.ok_or_else(absent)?;
            let allowance = own_allowance(&mut launch)?;
            self::launch(app, launch.container_id.as_ref(), launch.command, launch.container, allowance).await
        }
        Type::LaunchNestedContainer => {
            let launch = call.launch_nested_container.ok_or_else(absent)?;
            self::launch(app, launch.container_id.as_ref(), launch.command, launch.container, None).await
        }
        Type::LaunchNestedContainerSession => {
            open(app, call.launch_nested_container_session.ok_or_else(absent)?, form).await
        }
        Type::KillContainer => {
            let call = call.kill_container.ok_or_else(absent)?;
            kill(app, call.container_id.as_ref(), call.signal).await
        }
        Type::KillNestedContainer => {
            let call = call.kill_nested_container.ok_or_else(absent)?;
            kill(app, call.container_id.as_ref(), call.signal).await
        }
        Type::RemoveContainer => {
            remove(app, call.remove_container.ok_or_else(absent)?.container_id.as_ref()).await
        }
        Type::RemoveNestedContainer => {
            remove(app, call.remove_nested_container.ok_or_else(absent)?.container_id.as_ref()).await
        }
        Type::AttachContainerOutput => {
            listen(app, call.attach_container_output.ok_or_else(absent)?.container_id.as_ref(), form).await
        }
        _ => {
            let reason = format!("{} is not implemented by this agent", kind.as_str_name());
            Err(Refusal::new(StatusCode::NOT_IMPLEMENTED, reason))
        }
    }
}
