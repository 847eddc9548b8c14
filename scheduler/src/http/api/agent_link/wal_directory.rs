//! `GET /tepui/v1/wal-directory?agent=ID&name=NAME&modified_ms=TIME`: whether an agent's WAL directory is obsolete.

use axum::extract::Request;
use axum::response::Response;
use hyper::{Method, StatusCode};
use tepui_http::{HttpError, response};
use tepui_proto::plain;
use tepui_scheduler_core::ids::AgentId;

use super::authenticate;
use crate::http::App;
use crate::http::middleware::redirect;
use crate::http::response::error;

/// Responds with 410 if it is obsolete, and otherwise with 204.
pub(crate) fn handle(app: &App, request: &Request) -> Result<Response, HttpError> {
    if let Err(not_serving) = redirect::ensure_leader(&app.role.borrow()) {
        return Ok(not_serving.response(request.uri()));
    }
    authenticate(app, request)?;
    if request.method() != Method::GET {
        return Err(error::method_not_allowed("GET", request.method()));
    }

    let parameter =
        |name: &str| plain::parameter(request.uri().query(), name).unwrap_or_default().into_owned();
    let agent = AgentId::from(parameter("agent"));
    let modified_ms = parameter("modified_ms").parse::<u64>();
    let modified_ms =
        modified_ms.map_err(|_| HttpError::bad_request("expecting 'modified_ms' to be a number"))?;

    let registry = &app.applied_state.latest().registry;
    let is_obsolete = registry.is_wal_dir_obsolete(&agent, &parameter("name"), modified_ms);
    Ok(response::empty(if is_obsolete { StatusCode::GONE } else { StatusCode::NO_CONTENT }))
}
