//! Helpers for the generic Mesos (libprocess) endpoints on masters and agents: `/help`, `/logging/toggle` and
//! `/system/stats.json`.
//!
//! These are pure functions. Each server has its own table of help pages and its own logger.

use std::time::Duration;

use crate::duration;

/// A help page: the Mesos process name, the endpoint name and a description.
pub type Page = (&'static str, &'static str, &'static str);

/// Returns the URL path of a page's endpoint, including the process name.
pub fn url((process, name, _): &Page) -> String {
    if name.is_empty() { format!("/{process}") } else { format!("/{process}/{name}") }
}

/// Returns the help text for a path under `/help`: all pages, the pages of one process, or a single page. `process` is
/// the server's process name, which may prefix any path.
///
/// # Errors
/// No page matches. The error is the requested name.
pub fn help(pages: &[Page], process: &str, path: &str) -> Result<String, String> {
    let path = path.replace("%28", "(").replace("%29", ")");
    let path = path.trim_matches('/');
    let path = path.strip_prefix(process).map_or(path, |rest| rest.trim_start_matches('/'));

    // Ignore `.json` on both sides of the comparison, since it is part of the name of `stats.json`.
    let bare = |path: &str| path.trim_matches('/').trim_end_matches(".json").to_owned();
    let wanted = bare(path.strip_prefix("help").unwrap_or_default());
    let is_selected = |page: &&Page| wanted.is_empty() || wanted == page.0 || wanted == bare(&url(page));

    let lines: Vec<String> =
        pages.iter().filter(is_selected).map(|page| format!("{}\n    {}\n", url(page), page.2)).collect();
    if lines.is_empty() { Err(wanted) } else { Ok(lines.concat()) }
}

/// Parses the query of `/logging/toggle`. Returns the log level and its duration, or `None` if both are absent.
///
/// # Errors
/// Returns a message that names the missing or invalid parameter.
pub fn toggle(level: Option<&str>, duration: Option<&str>) -> Result<Option<(u32, Duration)>, String> {
    let (level, duration) = match (level, duration) {
        (None, None) => return Ok(None),
        (None, Some(_)) => return Err("expecting 'level=value' in the query".to_owned()),
        (Some(_), None) => return Err("expecting 'duration=value' in the query".to_owned()),
        (Some(level), Some(duration)) => (level, duration),
    };

    let level =
        level.parse().map_err(|_| format!("'level' must be a non-negative integer, not '{level}'"))?;
    let duration =
        duration::parse(duration).map_err(|error| format!("failed to parse 'duration': {error}"))?;
    Ok(Some((level, duration)))
}

/// Converts a `system/…` metric name to its legacy name in `/system/stats.json`.
pub fn system_name(metric: &str) -> String {
    match metric.trim_start_matches("system/") {
        load if load.starts_with("load_") => format!("avg_{load}"),
        other => other.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGES: &[Page] = &[
        ("master", "api/v1", "calls"),
        ("registrar(1)", "registry", "what is kept"),
        ("system", "stats.json", "the host"),
        ("version", "", "versions"),
    ];

    #[test]
    fn pages_are_found_by_process_and_by_endpoint() {
        let lines = |path: &str| help(PAGES, "master", path).map(|text| text.lines().count() / 2);
        for path in ["/help", "/help/", "/help.json", "/master/help"] {
            assert_eq!(lines(path), Ok(4), "{path}");
        }
        for path in [
            "/help/master",
            "/help/master/api/v1",
            "/help/registrar%281%29/registry",
            "/help/system/stats.json",
            "/help/version",
        ] {
            assert_eq!(lines(path), Ok(1), "{path}");
        }
        assert_eq!(lines("/help/master/nothing"), Err("master/nothing".to_owned()));
        assert!(help(PAGES, "master", "/help/version").unwrap().starts_with("/version\n    versions"));
    }

    #[test]
    fn toggle_needs_both_parameters_and_names_the_invalid_one() {
        assert_eq!(toggle(None, None), Ok(None));
        assert_eq!(toggle(Some("2"), Some("5secs")), Ok(Some((2, Duration::from_secs(5)))));
        for (level, duration, named) in [
            (None, Some("5secs"), "'level=value'"),
            (Some("2"), None, "'duration=value'"),
            (Some("-1"), Some("5secs"), "'level'"),
            (Some("2"), Some("soon"), "'duration'"),
        ] {
            let error = toggle(level, duration).unwrap_err();
            assert!(error.contains(named), "{error}");
        }
    }

    #[test]
    fn system_metrics_map_to_their_legacy_names() {
        assert_eq!(system_name("system/load_1min"), "avg_load_1min");
        assert_eq!(system_name("system/cpus_total"), "cpus_total");
    }
}
