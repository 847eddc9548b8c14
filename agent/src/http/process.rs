//! Endpoints common to all Mesos processes: host statistics, the log level toggle, and help.

use std::sync::Arc;

use axum::response::Response;
use tepui_http::{HttpError, process};
use tepui_proto::process::Page;
use tepui_proto::v1::DurationInfo;
use tepui_proto::v1::agent::call::SetLoggingLevel;

use super::access::{Caller, actions};
use super::query::Query;
use super::{AppState, json, logging};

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
    ("tepui", "v1/doctor", "checks the clock, the disk, and the links to other servers"),
    ("tepui", "v1/sandbox", "reads a byte range of a task's file"),
    ("tepui", "v1/volumes", "GET exports the persistent volumes of an instance, and PUT imports them"),
    ("version", "", "returns version information"),
];

/// Handles `/system/stats.json`: the host's metrics under this endpoint's older names.
pub(super) fn system(query: &Query) -> Response {
    json(&process::read_system_stats(), query)
}

/// Handles `/logging/toggle`: returns the log level, or changes it temporarily if `level` and `duration` are given.
pub(super) async fn toggle(
    app: &Arc<AppState>,
    caller: &Caller,
    query: &Query,
) -> Result<Response, HttpError> {
    if query.get("level").is_some() {
        caller.require(app, vec![actions::check("set_log_level")]).await?;
    }

    process::toggle_logging(
        query.get("level"),
        query.get("duration"),
        app.logging.level(),
        |level, duration| {
            let nanoseconds = i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX);
            let duration = Some(DurationInfo { nanoseconds: Some(nanoseconds) });
            logging::set(app, Some(SetLoggingLevel { level: Some(level), duration })).map(drop)
        },
    )
}

/// Handles `/help`: the help for all endpoints, for those of one process, or for one endpoint.
pub(super) fn help(path: &str) -> Result<Response, HttpError> {
    process::help(PAGES, "slave(1)", path)
}

#[cfg(test)]
mod unit {
    use super::*;
    use crate::http::route;

    #[test]
    fn every_help_page_has_a_route() {
        for page in PAGES {
            let path = tepui_proto::process::url(page);
            assert!(route::find(&path).is_some(), "{path}");
        }
        for path in ["/help", "/help/files", "/help/slave(1)/state", "/help/system/stats.json"] {
            assert!(help(path).is_ok(), "{path}");
        }
        assert!(help("/help/nothing").is_err());
    }
}
