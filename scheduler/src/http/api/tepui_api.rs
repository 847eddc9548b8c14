//! Tepui's extensions to the operator API, `POST /tepui/v1/operator`: drivers, registers and Raft administration.
//!
//! Any master serves GET_DRIVERS, GET_RAFT, RAFT_SNAPSHOT, and a local or consistent STATE_GET. All other calls are
//! redirected to the leader.

use axum::extract::Request;
use axum::response::Response;
use hyper::Uri;
use tepui_http::HttpError;
use tepui_proto::MediaType;
use tepui_proto::tepui::operator::call::{StateGet, Type};
use tepui_proto::tepui::operator::response::{self, Type as ResponseType};
use tepui_proto::tepui::operator::{Call, Response as Message};
use tepui_proto::wire::{self, DecodeError};
use tepui_scheduler_core::OperatorCall;
use tepui_scheduler_core::master::drivers;

use crate::http::App;
use crate::http::api::{operator_api, raft_calls};
use crate::http::app::unconfirmed_read;
use crate::http::middleware::auth::Principal;
use crate::http::middleware::{admission, redirect};
use crate::http::response::read_options::ReadOptions;
use crate::http::response::respond;
use crate::runtime::role::Role;

const DRIVER_TOKEN_HEADER: &str = "tepui-driver-token";

/// Handles one call.
pub(crate) async fn handle(app: &App, request: Request, principal: Principal) -> Result<Response, HttpError> {
    let uri = request.uri().clone();
    let consistent = ReadOptions::from_request(&request).consistent;
    let local = admission::wants_local(request.headers(), request.uri().query());
    let admitted = admission::admit_post(request, app.limits.body_bytes).await?;
    let call: Call = wire::decode(admitted.media, &admitted.body).map_err(|error| {
        let untyped = matches!(&error, DecodeError::Missing { field, .. } if field == "type");
        let unknown = untyped.then(|| wire::unknown_type(admitted.media, &admitted.body)).flatten();
        unknown.map_or_else(|| HttpError::from(error), HttpError::bad_request)
    })?;
    let media = admission::negotiate_accept(&admitted.parts.headers)?;
    let kind = call.r#type.and_then(|kind| Type::try_from(kind).ok()).unwrap_or(Type::Unknown);
    if consistent && matches!(kind, Type::GetDrivers | Type::GetRaft | Type::StateGet) {
        app.read_barrier().await?;
    }
    if let Some(result) = raft_calls::handle(app, kind, &call, media, &uri).await {
        return result;
    }
    let change = match kind {
        Type::GetDrivers => return Ok(get_drivers(app, &call, media)),
        Type::GetRaft => return Ok(get_raft(app, media)),
        Type::StateGet => {
            let get = require_field(call.state_get, "state_get")?;
            if !consistent
                && !local
                && let Err(redirect) = confirm_leadership(app, &uri).await?
            {
                return Ok(redirect);
            }
            return Ok(state_get(app, &get, media));
        }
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

/// Read barrier: confirms that this master is the leader and has applied every write acknowledged so far. If it is not
/// the leader, the inner `Err` holds the response to send instead.
async fn confirm_leadership(app: &App, uri: &Uri) -> Result<Result<(), Response>, HttpError> {
    let role = app.role.borrow().clone();
    let Role::Serving { lead } = &role else {
        return match redirect::ensure_leader(&role) {
            Err(not_serving) => Ok(Err(not_serving.response(uri))),
            Ok(()) => Err(respond::unavailable()),
        };
    };
    match app.replica.read_barrier(lead).await {
        Ok(_) => app.ensure_healthy().map(Ok),
        Err(error) => Err(unconfirmed_read(error)),
    }
}

/// Reads a register from this replica. The caller has already ensured freshness, unless the client asked for a local
/// read.
fn state_get(app: &App, get: &StateGet, media: MediaType) -> Response {
    let view = app.read_view();
    let state = match view.registry.register(get.scope(), get.key()) {
        Some(record) => response::StateGet {
            version: Some(record.version),
            generation: Some(record.generation),
            value: Some(record.value.clone()),
        },
        None => response::StateGet { version: Some(0), generation: None, value: None },
    };
    let message = Message { state_get: Some(state), ..typed_response(ResponseType::StateGet) };
    respond::with_freshness(respond::message(media, &message), &view)
}

fn typed_response(kind: ResponseType) -> Message {
    Message { r#type: Some(kind as i32), ..Default::default() }
}

fn require_field<T>(field: Option<T>, name: &str) -> Result<T, HttpError> {
    field.ok_or_else(|| HttpError::bad_request(format!("expecting '{name}' to be present")))
}
