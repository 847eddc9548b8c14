//! Endpoints common to all Mesos processes: host statistics, the log level toggle, and help.

use std::time::Duration;

use axum::http::StatusCode;
use axum::response::Response;
use serde_json::Value;
use tepui_proto::process::{self, Page};

use crate::{HttpError, host, response};

/// Returns the content of `/system/stats.json`: the host metrics under this endpoint's older names.
pub fn read_system_stats() -> Value {
    host::read_metrics().into_iter().map(|(name, number)| (process::system_name(&name), number)).collect()
}

/// Handles `/logging/toggle`: returns `current_level`, or calls `set_level` if the query has `level` and `duration`.
///
/// # Errors
/// 400 if only one parameter is given or one is invalid, or the error of `set_level`.
pub fn toggle_logging(
    level: Option<&str>,
    duration: Option<&str>,
    current_level: u32,
    set_level: impl FnOnce(u32, Duration) -> Result<(), HttpError>,
) -> Result<Response, HttpError> {
    let Some((level, duration)) = process::toggle(level, duration).map_err(HttpError::bad_request)? else {
        return Ok(response::text(format!("{current_level}\n")));
    };
    set_level(level, duration)?;
    Ok(response::empty(StatusCode::OK))
}

/// Handles `/help`: the help for all endpoints, for those of one process, or for one endpoint.
///
/// # Errors
/// 404 if no page matches `path`.
pub fn help(pages: &[Page], process_name: &str, path: &str) -> Result<Response, HttpError> {
    process::help(pages, process_name, path)
        .map(response::text)
        .map_err(|name| HttpError::not_found(format!("there is no help for '{name}'")))
}
