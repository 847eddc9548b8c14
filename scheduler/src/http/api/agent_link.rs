//! Agent link endpoint, `POST /tepui/v1/agent`: Tepui's own protocol between an agent and the leading master, in
//! protobuf only.
//!
//! Checks the cluster secret. The core validates and handles the calls.

use std::time::Duration;

use axum::extract::Request;
use axum::response::Response;
use hyper::header::{HeaderName, HeaderValue};
use hyper::{HeaderMap, StatusCode};
use tepui_http::HttpError;
use tepui_proto::MediaType;
use tepui_proto::tepui::agent_link::Call;
use tepui_proto::tepui::agent_link::call::Type;
use tepui_proto::wire;
use tepui_scheduler_core::validation;

use crate::http::App;
use crate::http::middleware::{admission, redirect};
use crate::http::response::error;
use crate::http::response::respond;
use crate::secret::Secret;

const STREAM_ID_HEADER: &str = "tepui-agent-stream-id";
const SECRET_HEADER: &str = "tepui-cluster-secret";
/// Maximum time that a stream's response headers are held back for the first event. All agents reconnect at once after
/// a leader change, and this makes it one write per agent instead of two.
const FIRST_EVENT_TIMEOUT: Duration = Duration::from_secs(1);

/// Handles one request from an agent.
pub(crate) async fn handle(app: &App, request: Request) -> Result<Response, HttpError> {
    if let Err(not_serving) = redirect::ensure_leader(&app.role.borrow()) {
        return Ok(not_serving.response(request.uri()));
    }
    check_secret(app.secret.as_ref(), request.headers())?;
    let admitted = admission::admit_post(request, app.limits.body_bytes).await?;
    if admitted.media != MediaType::Protobuf {
        return Err(HttpError::new(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            format!("expecting 'Content-Type' of {}", MediaType::Protobuf),
        ));
    }
    let call: Call = wire::decode(admitted.media, &admitted.body)?;
    validation::validate_agent_call(&call).map_err(error::from_rejection)?;
    let kind = call.r#type.and_then(|kind| Type::try_from(kind).ok()).unwrap_or(Type::Unknown);
    let kinds = std::iter::once(&call).chain(&call.more).map(|single| (single, single.r#type()));
    let kinds: Vec<Type> = kinds
        .inspect(|(single, kind)| app.stats.count_agent_call(single, *kind))
        .map(|(_, kind)| kind)
        .collect();
    match kind {
        Type::Unknown => Err(HttpError::bad_request("expecting 'type' to be present")),
        Type::Register | Type::Attach => {
            let mut opened = app.handle.agent_register(call).await.map_err(|_| respond::unavailable())?;
            opened.receiver.ready(FIRST_EVENT_TIMEOUT).await;
            let mut response = respond::stream(MediaType::Protobuf, opened.receiver);
            let value = HeaderValue::from_str(&opened.stream_id).map_err(|_| respond::unavailable())?;
            response.headers_mut().insert(HeaderName::from_static(STREAM_ID_HEADER), value);
            Ok(response)
        }
        _ => {
            let stream_id = admission::header(&admitted.parts.headers, STREAM_ID_HEADER);
            let reply = app.handle.agent_call(call, stream_id).await;
            let count = |reply: &_| kinds.iter().for_each(|kind| app.stats.count_agent_reply(*kind, reply));
            respond::from_reply(MediaType::Protobuf, reply.inspect(count))
        }
    }
}

/// Rejects a request that does not present the cluster secret.
fn check_secret(secret: Option<&Secret>, headers: &HeaderMap) -> Result<(), HttpError> {
    let Some(secret) = secret else { return Ok(()) };
    let presented = headers.get(SECRET_HEADER).map(HeaderValue::as_bytes).unwrap_or_default();
    if secret.matches(presented) {
        Ok(())
    } else {
        Err(HttpError::new(StatusCode::FORBIDDEN, "the cluster secret is missing or wrong"))
    }
}
