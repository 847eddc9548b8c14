//! `/tepui/v1/doctor?agents=`: this agent's part of a [cluster check](tepui_http::doctor).

use axum::http::{HeaderValue, Uri};
use axum::response::Response;
use tepui_http::doctor::{self, PROBE_PORT_HEADER, SERVERS_PATH, ServerKind, ServerList};
use tepui_http::{HttpError, response};
use tepui_proto::plain;

use super::AppState;

/// Runs the checks. The addresses come from a master, so a client cannot direct the probes.
pub(super) async fn handle(app: &AppState, uri: Uri) -> Result<Response, HttpError> {
    let named_agents = plain::parameter(uri.query(), "agents").unwrap_or_default();
    let request = serde_json::Value::from(named_agents).to_string();
    let listed = app.settings.security.post(SERVERS_PATH, request.as_bytes()).await.map_err(no_list)?;
    let list: ServerList = serde_json::from_slice(&listed).map_err(no_list)?;

    let dir = app.settings.layout.work_dir().to_owned();
    let report = doctor::run_checks(ServerKind::Agent, dir, &list.servers).await?;
    Ok(response::body("application/json", serde_json::to_vec(&report).expect("a report has no maps")))
}

/// Completes the response of `/health`, which is what the other servers probe.
pub(super) fn add_probe_port(app: &AppState, mut response: Response) -> Response {
    if let Some(port) = app.settings.probe_port {
        response.headers_mut().insert(PROBE_PORT_HEADER, HeaderValue::from(port));
    }
    response
}

fn no_list(error: impl std::fmt::Display) -> HttpError {
    HttpError::unavailable(format!("the agent failed to get the list of servers from a master: {error}"))
}
