//! Legacy `POST /teardown` endpoint: tears down the framework named by the form field `frameworkId`.

use axum::extract::Request;
use axum::response::Response;
use tepui_proto::MediaType;
use tepui_scheduler_core::OperatorCall;

use crate::http::auth::Principal;
use crate::http::error::HttpError;
use crate::http::{App, answer, plain, redirect};

/// Handles one request.
pub(crate) async fn handle(app: &App, request: Request, principal: Principal) -> Result<Response, HttpError> {
    if let Err(not_serving) = redirect::ensure_leader(&app.role.borrow()) {
        return Ok(not_serving.response(request.uri()));
    }
    let form = plain::read_form(request, app.limits.body_bytes).await?;
    let call = OperatorCall::Teardown(form.require("frameworkId")?.into());
    answer::from_reply(MediaType::Json, app.handle.operator(call, principal, None).await)
}
