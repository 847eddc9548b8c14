//! Mesos v1 scheduler API, `POST /api/v1/scheduler`: admits and validates framework calls, then passes them to the
//! core.

use axum::extract::Request;
use axum::response::Response;
use hyper::header::{HeaderName, HeaderValue};
use tepui_proto::MediaType;
use tepui_proto::v1::scheduler::Call;
use tepui_proto::v1::scheduler::call::Type;
use tepui_proto::wire;
use tepui_scheduler_core::validation;

use crate::http::auth::Principal;
use crate::http::error::Refusal;
use crate::http::rate::Sender;
use crate::http::{App, admission, answer, redirect};

pub(crate) const STREAM_ID: &str = "mesos-stream-id";
const DRIVER_TOKEN: &str = "tepui-driver-token";

/// Handles one call from an authenticated principal. The checks run in the admission order, so the first one that fails
/// determines the response.
pub(crate) async fn handle(app: &App, request: Request, principal: Principal) -> Result<Response, Refusal> {
    if let Err(elsewhere) = redirect::leading(&app.role.borrow()) {
        return Ok(elsewhere.answer(request.uri()));
    }
    let admitted = admission::post(request, app.limits.body_bytes).await?;
    let (call, kind) = read(admitted.media, &admitted.body, &principal)?;
    let headers = &admitted.parts.headers;
    let stream_id = admission::header(headers, STREAM_ID);
    let media = match kind {
        Type::Subscribe | Type::ReconcileOperations => admission::accepted(headers)?,
        _ => admitted.media,
    };
    match kind {
        Type::Subscribe => {
            app.stats.call(&call, kind);
            if headers.contains_key(STREAM_ID) {
                return Err(Refusal::bad_request(
                    "subscribe calls should not include the 'Mesos-Stream-Id' header",
                ));
            }
            let token = admission::header(headers, DRIVER_TOKEN);
            let opened = app
                .handle
                .subscribe(call, principal, token, media)
                .await
                .map_err(|_| answer::unavailable())?;
            let mut response = answer::stream(media, opened.inlet);
            let value = HeaderValue::from_str(&opened.stream_id).map_err(|_| answer::unavailable())?;
            response.headers_mut().insert(HeaderName::from_static(STREAM_ID), value);
            Ok(response)
        }
        _ => {
            let counted = let_in(app, &call, kind, &principal)?;
            let reply = app.handle.call(call, stream_id, principal).await;
            if let Some(principal) = &counted {
                app.stats.principals.processed(principal);
            }
            answer::reply(media, reply.inspect(|reply| app.stats.answered(kind, reply)))
        }
    }
}

/// Decodes a call and runs the stateless validation.
///
/// # Errors
/// 400 for an invalid call, 501 for a known but unimplemented type.
pub(crate) fn read(media: MediaType, body: &[u8], principal: &Principal) -> Result<(Call, Type), Refusal> {
    let call: Call = wire::decode(media, body)?;
    if call.r#type.is_none()
        && let Some(reason) = wire::unknown_type(media, body)
    {
        return Err(Refusal::bad_request(reason));
    }
    validation::validate_call(&call)?;
    validation::validate_principal(&call, principal.as_deref())?;
    let kind = call.r#type.and_then(|kind| Type::try_from(kind).ok()).unwrap_or(Type::Unknown);
    Ok((call, kind))
}

/// Rate-limits and counts a call other than SUBSCRIBE. Returns the principal that the call is counted for, but only if
/// the framework is known, which keeps the number of counted principals bounded.
///
/// # Errors
/// 429 if the principal exceeds its rate limit.
pub(crate) fn let_in(
    app: &App,
    call: &Call,
    kind: Type,
    principal: &Principal,
) -> Result<Option<String>, Refusal> {
    let newest = app.board.newest();
    let sender = Sender::of(call, principal, &newest.registry);
    if let (true, Some(name)) = (sender.known, &sender.principal) {
        app.stats.principals.received(name, &newest.registry);
    }
    app.rate.admit(&sender)?;
    app.stats.call(call, kind);
    let Sender { principal, known } = sender;
    Ok(principal.filter(|_| known))
}
