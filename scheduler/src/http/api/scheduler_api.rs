//! Mesos v1 scheduler API, `POST /api/v1/scheduler`: admits and validates framework calls, then passes them to the
//! core.

pub(super) mod launches;

use axum::extract::Request;
use axum::response::Response;
use hyper::header::{HeaderName, HeaderValue};
use tepui_http::{HttpError, decode};
use tepui_proto::v1::scheduler::Call;
use tepui_proto::v1::scheduler::call::Type;
use tepui_proto::{MediaType, wire};
use tepui_scheduler_core::validation;

use self::launches::LaunchAdmission;
use crate::http::App;
use crate::http::access::{Caller, guard};
use crate::http::middleware::auth::Principal;
use crate::http::middleware::{admission, rate_limit, redirect};
use crate::http::response::{error, respond};
use crate::runtime::wording::{Wording, accepts_coalescing};
use crate::security::DRIVER_TOKEN_HEADER;

pub(crate) const STREAM_ID_HEADER: &str = "mesos-stream-id";

/// Handles one call from an authenticated principal. The checks run in the admission order, so the first one that fails
/// determines the response.
pub(crate) async fn handle(app: &App, request: Request, caller: &Caller) -> Result<Response, HttpError> {
    if let Err(not_serving) = redirect::ensure_leader(&app.role.borrow()) {
        return Ok(not_serving.response(request.uri()));
    }

    let admitted = admission::admit_post(request, app.limits.body_bytes).await?;
    let encoding = admitted.media;
    let principal = caller.to_principal();
    let parse = move |body: &[u8]| parse_call(encoding, body, &principal).map(|parsed| (parsed, principal));
    let ((mut call, kind), principal) =
        decode::message_with::<Call, _>(encoding, &admitted.body, parse.clone()).await?;
    confine(app, caller, &call)?;

    let headers = &admitted.parts.headers;
    let stream_id = admission::header(headers, STREAM_ID_HEADER);
    let media = match kind {
        Type::Subscribe | Type::ReconcileOperations => admission::negotiate_accept(headers)?,
        _ => admitted.media,
    };

    match kind {
        Type::Subscribe => {
            app.stats.count_call(&call, kind);
            if headers.contains_key(STREAM_ID_HEADER) {
                return Err(HttpError::bad_request(
                    "subscribe calls should not include the 'Mesos-Stream-Id' header",
                ));
            }

            let token = admission::header(headers, DRIVER_TOKEN_HEADER);
            let opened = caller
                .handle(app)
                .subscribe(call, principal, token, media, Wording::select(headers, media))
                .await
                .map_err(|_| respond::unavailable())?;
            let receiver =
                if accepts_coalescing(headers) { opened.receiver.coalesced() } else { opened.receiver };

            let mut response = respond::stream(media, receiver);
            let value = HeaderValue::from_str(&opened.stream_id).map_err(|_| respond::unavailable())?;
            response.headers_mut().insert(HeaderName::from_static(STREAM_ID_HEADER), value);
            Ok(response)
        }
        _ => {
            let mut launches =
                LaunchAdmission::request(app, stream_id.as_deref(), &[&call], admitted.body.len()).await;
            if launches.is_delayed() {
                drop(call);
                launches.wait().await;
                if let Err(not_serving) = redirect::ensure_leader(&app.role.borrow()) {
                    return Ok(not_serving.response(&admitted.parts.uri));
                }
                ((call, _), _) = decode::message_with::<Call, _>(encoding, &admitted.body, parse).await?;
                confine(app, caller, &call)?;
            }

            launches.check(&call)?;
            let counted = admit_call(app, &call, kind, &principal)?;
            let reply = caller.handle(app).call(call, stream_id, principal, launches.ticket).await;
            if let Some(principal) = &counted {
                app.stats.principals.count_processed(principal);
            }
            respond::from_reply(media, reply.inspect(|reply| app.stats.count_reply(kind, reply)))
        }
    }
}

/// Confines a driver to its own framework, and checks that any other caller is still admitted. The core authorizes the
/// call.
pub(crate) fn confine(app: &App, caller: &Caller, call: &Call) -> Result<(), HttpError> {
    let registry = &app.applied_state.latest().registry;
    let Some(driver) = caller.viewer.driver() else { return caller.ensure_valid(registry) };
    let is_own = guard::is_scheduler_call_in_scope(registry, driver, call);
    caller.confine(app, is_own, call.r#type().as_str_name()).map(drop)
}

/// Decodes a call and runs the stateless validation.
///
/// # Errors
/// 400 for an invalid call, 501 for a known but unimplemented type.
pub(crate) fn parse_call(
    media: MediaType,
    body: &[u8],
    principal: &Principal,
) -> Result<(Call, Type), HttpError> {
    let call: Call = wire::decode(media, body)?;
    if call.r#type.is_none()
        && let Some(reason) = wire::unknown_type(media, body)
    {
        return Err(HttpError::bad_request(reason));
    }

    validation::validate_call(&call).map_err(error::from_rejection)?;
    validation::validate_principal(&call, principal.as_deref()).map_err(error::from_rejection)?;
    let kind = call.r#type.and_then(|kind| Type::try_from(kind).ok()).unwrap_or(Type::Unknown);
    Ok((call, kind))
}

/// Rate-limits and counts a call other than SUBSCRIBE. Returns the principal that the call is counted for, but only if
/// the framework is known, which keeps the number of counted principals bounded.
///
/// # Errors
/// 429 if the principal exceeds its rate limit.
pub(crate) fn admit_call(
    app: &App,
    call: &Call,
    kind: Type,
    principal: &Principal,
) -> Result<Option<String>, HttpError> {
    let latest = app.applied_state.latest();
    let caller = rate_limit::Caller::identify(call, principal, &latest.registry);
    if caller.registered
        && let Some(name) = &caller.principal
    {
        app.stats.principals.count_received(name, &latest.registry);
    }

    app.rate_limiter.admit(&caller)?;
    app.stats.count_call(call, kind);
    Ok(if caller.registered { caller.principal } else { None })
}
