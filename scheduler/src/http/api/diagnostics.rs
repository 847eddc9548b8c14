//! Diagnostic endpoints of a Mesos process: host statistics, log verbosity, registry contents, offer constraint
//! debugging and help.
//!
//! Every master serves them from its local state. `view/` and `stats/` build the content.

use std::sync::Arc;

use axum::extract::Request;
use axum::response::Response;
use hyper::StatusCode;
use serde_json::{Map, Value, json};
use tepui_proto::plain::parameter;
use tepui_proto::process;

use crate::http::App;
use crate::http::api::help;
use crate::http::legacy::codec::{self, to_json};
use crate::http::response::error::HttpError;
use crate::http::response::{render, respond};
use crate::http::route::Diagnostic;
use crate::runtime::verbosity::FixedVerbosity;
use crate::{stats, view};

const TEXT_PLAIN: &str = "text/plain";

/// Handles one request to a diagnostic endpoint.
pub(crate) async fn handle(
    app: &Arc<App>,
    endpoint: Diagnostic,
    request: Request,
) -> Result<Response, HttpError> {
    let query = request.uri().query().map(str::to_owned);
    match endpoint {
        Diagnostic::System => Ok(codec::json_response(query.as_deref(), to_json(&system_stats()))),
        Diagnostic::Logging => toggle_logging(app, query.as_deref()),
        Diagnostic::Help => help::page(request.uri().path()),
        Diagnostic::Registry => {
            drop(request);
            let render = |_: &App, view: &_| to_json(&view::registry::registry(view));
            let (bytes, view) = render::to_bytes(app, render).await?;
            Ok(respond::with_freshness(codec::json_response(query.as_deref(), bytes), &view))
        }
        Diagnostic::Constraints => {
            drop(request);
            let render = |_: &App, view: &crate::runtime::read_view::ReadView| {
                to_json(&json!({ "frameworks": view::frameworks::constraints(&view.registry) }))
            };
            let (bytes, view) = render::to_bytes(app, render).await?;
            Ok(respond::with_freshness(codec::json_response(query.as_deref(), bytes), &view))
        }
    }
}

/// Returns the host statistics under this endpoint's names, which predate the metric names.
fn system_stats() -> Map<String, Value> {
    stats::system_metrics()
        .into_iter()
        .map(|(name, number)| (process::system_name(&name), json!(number)))
        .collect()
}

/// Returns the log level, or changes it temporarily if the query has `level` and `duration`.
fn toggle_logging(app: &App, query: Option<&str>) -> Result<Response, HttpError> {
    let (level, duration) = (parameter(query, "level"), parameter(query, "duration"));
    let requested = process::toggle(level.as_deref(), duration.as_deref()).map_err(HttpError::bad_request)?;
    let Some((level, duration)) = requested else {
        return Ok(respond::body(TEXT_PLAIN, format!("{}\n", app.verbosity.level())));
    };
    match app.verbosity.raise(level, duration) {
        Ok(()) => Ok(crate::http::response::error::empty(StatusCode::OK)),
        Err(FixedVerbosity) => Err(HttpError::not_implemented("/logging/toggle")),
    }
}
