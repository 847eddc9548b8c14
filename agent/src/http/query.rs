//! Query string parsing, with accessors for required and numeric parameters. If a parameter is repeated, the first
//! value is used.

use axum::http::HeaderValue;
use tepui_http::HttpError;
use tepui_proto::plain;
use tepui_proto::unknown::{MAX_WARNINGS, describe_name};

pub(crate) struct Query {
    pairs: Vec<(String, String)>,
    /// The JSONP callback, if any.
    pub(super) callback: Option<String>,
}

impl Query {
    pub(super) fn new(text: Option<&str>) -> Self {
        let pairs = plain::pairs(text.unwrap_or_default());
        let pairs = pairs.map(|(name, value)| (name.into_owned(), value.into_owned())).collect();
        Self { pairs, callback: plain::callback(text) }
    }

    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.pairs.iter().find(|(found, _)| found == name).map(|(_, value)| value.as_str())
    }

    /// Returns a parameter, or 400 if it is missing or empty.
    pub(super) fn required(&self, name: &str) -> Result<&str, HttpError> {
        self.get(name)
            .filter(|value| !value.is_empty())
            .ok_or_else(|| HttpError::bad_request(format!("expecting '{name}' in the query")))
    }

    /// Parses an optional numeric parameter. Returns 400 if it is not a number in range.
    pub(super) fn number<T: std::str::FromStr>(&self, name: &str) -> Result<Option<T>, HttpError> {
        let Some(text) = self.get(name).filter(|text| !text.is_empty()) else { return Ok(None) };
        text.parse()
            .map(Some)
            .map_err(|_| HttpError::bad_request(format!("'{name}' is not a number in range: {text}")))
    }

    /// Returns the value of `Tepui-Warning` for the parameters that are not `known`, if there are any.
    pub(super) fn describe_unknown(&self, known: &[&str]) -> Option<HeaderValue> {
        let unknown = self.pairs.iter().filter(|(name, _)| !known.contains(&name.as_str()));
        let warnings: Vec<String> =
            unknown.take(MAX_WARNINGS).map(|(name, _)| describe_name("parameter", "", name, known)).collect();
        if warnings.is_empty() {
            return None;
        }

        HeaderValue::try_from(warnings.join("; ").replace(|ch: char| !ch.is_ascii(), "?")).ok()
    }
}

/// Percent-decodes a path. Unlike in a query, `+` is literal.
pub(super) fn decoded_path(path: &str) -> String {
    plain::decoded(&path.replace('+', "%2B")).into_owned()
}

#[cfg(test)]
mod unit {
    use super::*;

    #[test]
    fn numeric_and_required_parameters_are_validated() {
        let query = Query::new(Some("path=%2Fa%20b+c&offset=-1&length=x&&flag"));
        assert_eq!(query.get("path"), Some("/a b c"));
        assert_eq!(query.number::<i64>("offset").unwrap(), Some(-1));
        assert!(query.number::<u64>("offset").is_err());
        assert!(query.number::<u64>("length").is_err());
        assert_eq!(query.number::<u64>("none").unwrap(), None);
        assert_eq!(query.get("flag"), Some(""));
        assert!(query.required("flag").is_err());
        assert_eq!(decoded_path("/slave%281%29/a+b"), "/slave(1)/a+b");
    }
}
