//! Endpoints common to all Mesos processes: host statistics, the log level toggle, and help.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::http::StatusCode;
use axum::response::Response;
use serde_json::json;
use tepui_proto::process::{self, Page};
use tepui_proto::v1::DurationInfo;
use tepui_proto::v1::agent::call::SetLoggingLevel;

use super::error::HttpError;
use super::query::Query;
use super::{AppState, empty, json, logging, metrics, ok_response};

const TEXT: &str = "text/plain";

/// Help entries. The endpoints of `slave(1)` are also reachable without that prefix.
const PAGES: &[Page] = &[
    ("files", "browse", "lists the directory ?path="),
    ("files", "debug", "returns the map of virtual paths to real paths"),
    ("files", "download", "downloads the file ?path="),
    ("files", "read", "reads ?length= bytes of the file ?path=, starting at ?offset="),
    ("logging", "toggle", "returns the log level, or sets it to ?level= for ?duration="),
    ("metrics", "", "returns metrics in the Prometheus text format"),
    ("metrics", "snapshot", "returns metrics under their Mesos names"),
    ("slave(1)", "api/v1", "POST: the operator API"),
    ("slave(1)", "api/v1/executor", "POST: the executor API"),
    ("slave(1)", "containers", "lists containers and their resource usage"),
    ("slave(1)", "flags", "returns the flags of this agent"),
    ("slave(1)", "health", "returns 200 while this agent is running"),
    ("slave(1)", "monitor/statistics", "returns the resource usage of executors"),
    ("slave(1)", "state", "returns the state of this agent and its frameworks, executors and tasks"),
    ("system", "stats.json", "returns the host's load, CPU count and memory"),
    ("tepui", "v1/sandbox", "reads a byte range of a task's file"),
    ("version", "", "returns version information"),
];

/// Handles `/system/stats.json`: the host's metrics under this endpoint's older names.
pub(super) fn system(query: &Query) -> Response {
    let mut values = BTreeMap::new();
    metrics::add_host_metrics(&mut values);
    let values: BTreeMap<String, f64> =
        values.into_iter().map(|(name, number)| (process::system_name(&name), number)).collect();
    json(&json!(values), query)
}

/// Handles `/logging/toggle`: returns the log level, or changes it temporarily if `level` and `duration` are given.
pub(super) fn toggle(app: &Arc<AppState>, query: &Query) -> Result<Response, HttpError> {
    let requested = process::toggle(query.get("level"), query.get("duration"));
    let Some((level, duration)) = requested.map_err(HttpError::bad_request)? else {
        return Ok(ok_response(TEXT, format!("{}\n", app.logging.level())));
    };
    let nanoseconds = i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX);
    let duration = Some(DurationInfo { nanoseconds: Some(nanoseconds) });
    logging::set(app, Some(SetLoggingLevel { level: Some(level), duration }))?;
    Ok(empty(StatusCode::OK))
}

/// Handles `/help`: the help for all endpoints, for those of one process, or for one endpoint.
pub(super) fn help(path: &str) -> Result<Response, HttpError> {
    let text = process::help(PAGES, "slave(1)", path)
        .map_err(|name| HttpError::not_found(format!("there is no help for '{name}'")))?;
    Ok(ok_response(TEXT, text))
}

#[cfg(test)]
mod unit {
    use super::*;
    use crate::http::route;

    #[test]
    fn every_help_page_has_a_route() {
        for page in PAGES {
            let path = process::url(page);
            assert!(route::find(&path).is_some(), "{path}");
        }
        for path in ["/help", "/help/files", "/help/slave(1)/state", "/help/system/stats.json"] {
            assert!(help(path).is_ok(), "{path}");
        }
        assert!(help("/help/nothing").is_err());
    }
}
