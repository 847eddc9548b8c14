//! Tepui's extensions to the operator API, `POST /tepui/v1/operator`: drivers, registers and Raft administration.
//!
//! Any master serves GET_DRIVERS, GET_RAFT, RAFT_SNAPSHOT, and a local or consistent STATE_GET or STATE_LIST. All other
//! calls are redirected to the leader.

mod register_reads;

use axum::extract::Request;
use axum::response::Response;
use hyper::StatusCode;
use tepui_http::HttpError;
use tepui_proto::MediaType;
use tepui_proto::tepui::operator::call::Type;
use tepui_proto::tepui::operator::response::Type as ResponseType;
use tepui_proto::tepui::operator::{Call, Response as Message};
use tepui_proto::wire::{self, DecodeError};
use tepui_scheduler_core::OperatorCall;
use tepui_scheduler_core::master::drivers;

use self::register_reads::RegisterRead;
use crate::http::App;
use crate::http::api::{operator_api, raft_calls};
use crate::http::middleware::auth::{self, Principal};
use crate::http::middleware::{admission, redirect};
use crate::http::response::read_options::ReadOptions;
use crate::http::response::respond;

const DRIVER_TOKEN_HEADER: &str = "tepui-driver-token";
const REGISTER_TOKEN_HEADER: &str = "tepui-register-token";

/// Handles one call.
pub(crate) async fn handle(app: &App, request: Request, principal: Principal) -> Result<Response, HttpError> {
    let uri = request.uri().clone();
    let consistent = ReadOptions::from_request(&request).consistent;
    let local = admission::wants_local(request.headers(), request.uri().query());
    let admitted = admission::admit_post(request, app.limits.body_bytes).await?;
    let call = decode_call(admitted.media, &admitted.body)?;
    let media = admission::negotiate_accept(&admitted.parts.headers)?;
    let kind = call.r#type.and_then(|kind| Type::try_from(kind).ok()).unwrap_or(Type::Unknown);
    if consistent && matches!(kind, Type::GetDrivers | Type::GetRaft | Type::StateGet | Type::StateList) {
        app.read_barrier().await?;
    }
    if let Some(read) = RegisterRead::from_call(&call)? {
        return read.serve(app, &uri, media, consistent || local).await;
    }
    if let Some(result) = raft_calls::handle(app, kind, &call, media, &uri).await {
        return result;
    }
    let change = match kind {
        Type::GetDrivers => return Ok(get_drivers(app, &call, media)),
        Type::GetRaft => return Ok(get_raft(app, media)),
        Type::SubmitDriver => {
            let spec = require_field(call.submit_driver, "submit_driver")?.spec;
            OperatorCall::SubmitDriver(require_field(spec, "submit_driver.spec")?)
        }
        Type::KillDriver => OperatorCall::KillDriver(require_field(call.kill_driver, "kill_driver")?),
        Type::UpdateDriver => OperatorCall::UpdateDriver(require_field(call.update_driver, "update_driver")?),
        Type::RestartDriver => {
            OperatorCall::RestartDriver(require_field(call.restart_driver, "restart_driver")?)
        }
        Type::StateCas => OperatorCall::StateCas(require_field(call.state_cas, "state_cas")?),
        Type::StateDelete => OperatorCall::StateDelete(require_field(call.state_delete, "state_delete")?),
        Type::ExplainOffers => {
            let id = require_field(call.explain_offers, "explain_offers")?.framework_id.unwrap_or_default();
            OperatorCall::ExplainOffers((&id).into())
        }
        Type::RenewLease => OperatorCall::RenewLease(require_field(call.renew_lease, "renew_lease")?),
        _ => return Err(HttpError::bad_request("expecting 'type' to be present")),
    };
    if let Err(not_serving) = redirect::ensure_leader(&app.role.borrow()) {
        return Ok(not_serving.response(&uri));
    }
    let token = admission::header(&admitted.parts.headers, DRIVER_TOKEN_HEADER);
    respond::from_reply(media, app.handle.operator(change, principal, token).await)
}

/// Handles a call that failed authentication with `challenge`. A register token still admits it to read the registers
/// of that token's driver.
pub(crate) async fn handle_unauthenticated(
    app: &App,
    request: Request,
    challenge: HttpError,
) -> Result<Response, HttpError> {
    let token = admission::header(request.headers(), REGISTER_TOKEN_HEADER);
    let uri = request.uri().clone();
    // Only the leader rejects a token, because a standby may not know it yet. The leader's address is public anyway.
    if (token.is_some() || request.headers().contains_key(DRIVER_TOKEN_HEADER))
        && let Err(not_serving) = redirect::ensure_leader(&app.role.borrow())
    {
        return Ok(not_serving.response(&uri));
    }
    let Some(token) = token else { return Err(challenge) };
    let find_scope = || auth::find_readable_scope(&app.applied_state.latest().registry, &token);
    let Some(scope) = find_scope() else { return Err(challenge) };
    let admitted = admission::admit_post(request, app.limits.body_bytes).await?;
    let call = decode_call(admitted.media, &admitted.body)?;
    let media = admission::negotiate_accept(&admitted.parts.headers)?;
    let Some(read) = RegisterRead::from_call(&call)?.filter(|read| read.scope() == scope) else {
        let reason = format!("this token only allows reading the registers of driver '{scope}'");
        return Err(HttpError::new(StatusCode::FORBIDDEN, reason));
    };
    let response = read.serve(app, &uri, media, false).await?;
    // The driver may have ended during a wait, and another one may have taken its name.
    find_scope().map(|_| response).ok_or(challenge)
}

fn decode_call(media: MediaType, body: &bytes::Bytes) -> Result<Call, HttpError> {
    wire::decode(media, body).map_err(|error| {
        let untyped = matches!(&error, DecodeError::Missing { field, .. } if field == "type");
        let unknown = untyped.then(|| wire::unknown_type(media, body)).flatten();
        unknown.map_or_else(|| HttpError::from(error), HttpError::bad_request)
    })
}

fn get_drivers(app: &App, call: &Call, media: MediaType) -> Response {
    let view = app.read_view();
    let name = call.get_drivers.as_ref().and_then(|get| get.name.as_deref());
    let drivers = drivers::get_drivers(&view.registry, name);
    let message = Message { get_drivers: Some(drivers), ..typed_response(ResponseType::GetDrivers) };
    respond::with_freshness(respond::message(media, &message), &view)
}

fn get_raft(app: &App, media: MediaType) -> Response {
    let view = app.read_view();
    let message = Message {
        get_raft: Some(operator_api::get_raft(app, &view)),
        ..typed_response(ResponseType::GetRaft)
    };
    respond::with_freshness(respond::message(media, &message), &view)
}

fn typed_response(kind: ResponseType) -> Message {
    Message { r#type: Some(kind as i32), ..Default::default() }
}

fn require_field<T>(field: Option<T>, name: &str) -> Result<T, HttpError> {
    field.ok_or_else(|| HttpError::bad_request(format!("expecting '{name}' to be present")))
}
