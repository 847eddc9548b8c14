//! Parsing and formatting of rate limits, in the JSON form of the Mesos `RateLimits` message. The core enforces them.

use serde_json::{Map, Value, json};
use tepui_scheduler_core::rate_limits::{InvalidRate, Rate, RateLimits};

/// Why rate limits cannot be parsed. `field` is a path such as `limits[0].qps`.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RateLimitsError {
    #[error("invalid JSON: {0}")]
    Json(serde_json::Error),
    #[error("must be an object")]
    NotAnObject,
    #[error("{field} must be {expected}")]
    InvalidField { field: String, expected: &'static str },
    #[error("{field} is not known; valid fields are {}", valid.join(", "))]
    UnknownField { field: String, valid: &'static [&'static str] },
    #[error("limits[{index}].principal '{principal}' has more than one limit")]
    DuplicatePrincipal { index: usize, principal: String },
}

/// Parses rate limits such as:
///
/// ```text
/// {"limits":[{"principal":"foo","qps":55.5,"capacity":100000}],
///  "aggregate_default_qps":333,"aggregate_default_capacity":1000000}
/// ```
///
/// # Errors
/// Names the invalid field. Unknown fields are errors too, because a misspelled limit would silently have no effect.
pub fn parse_rate_limits(text: &str) -> Result<RateLimits, RateLimitsError> {
    let value: Value = serde_json::from_str(text).map_err(RateLimitsError::Json)?;
    let Value::Object(object) = value else { return Err(RateLimitsError::NotAnObject) };
    check_known_fields(&object, "", &["limits", "aggregate_default_qps", "aggregate_default_capacity"])?;

    let mut all = RateLimits::default();
    let entries = match object.get("limits") {
        None | Some(Value::Null) => &[][..],
        Some(Value::Array(entries)) => entries,
        Some(_) => return Err(invalid_field("", "limits", "a list")),
    };
    for (index, entry) in entries.iter().enumerate() {
        let prefix = format!("limits[{index}]");
        let Value::Object(entry) = entry else { return Err(invalid_field("", &prefix, "an object")) };
        let prefix = format!("{prefix}.");
        check_known_fields(entry, &prefix, &["principal", "qps", "capacity"])?;

        let principal = match entry.get("principal") {
            Some(Value::String(name)) if !name.is_empty() => name.clone(),
            _ => return Err(invalid_field(&prefix, "principal", "a non-empty string")),
        };
        let rate = parse_rate(entry, &prefix, "qps", "capacity")?;
        if all.limits.insert(principal.clone(), rate).is_some() {
            return Err(RateLimitsError::DuplicatePrincipal { index, principal });
        }
    }

    all.aggregate_default = parse_rate(&object, "", "aggregate_default_qps", "aggregate_default_capacity")?;
    Ok(all)
}

/// Formats the limits as one line of JSON, or as an empty string if there are none.
pub(crate) fn format_rate_limits(limits: &RateLimits) -> String {
    if *limits == RateLimits::default() {
        return String::new();
    }

    let mut all = Map::new();
    let entries = limits.limits.iter().map(|(principal, rate)| {
        let mut entry = Map::from_iter([("principal".to_owned(), json!(principal))]);
        insert_rate(&mut entry, rate.as_ref(), "qps", "capacity");
        Value::Object(entry)
    });
    all.insert("limits".to_owned(), entries.collect());

    insert_rate(
        &mut all,
        limits.aggregate_default.as_ref(),
        "aggregate_default_qps",
        "aggregate_default_capacity",
    );
    Value::Object(all).to_string()
}

fn insert_rate(object: &mut Map<String, Value>, rate: Option<&Rate>, qps: &str, capacity: &str) {
    if let Some(rate) = rate {
        object.insert(qps.to_owned(), json!(rate.qps()));
        object.insert(capacity.to_owned(), json!(rate.capacity() as u64));
    }
}

fn invalid_field(prefix: &str, name: &str, expected: &'static str) -> RateLimitsError {
    RateLimitsError::InvalidField { field: format!("{prefix}{name}"), expected }
}

fn check_known_fields(
    object: &Map<String, Value>,
    prefix: &str,
    valid: &'static [&'static str],
) -> Result<(), RateLimitsError> {
    match object.keys().find(|name| !valid.contains(&name.as_str())) {
        Some(name) => Err(RateLimitsError::UnknownField { field: format!("{prefix}{name}"), valid }),
        None => Ok(()),
    }
}

/// Parses one rate. Without `qps` there is no limit, regardless of the capacity.
fn parse_rate(
    object: &Map<String, Value>,
    prefix: &str,
    qps: &str,
    capacity: &str,
) -> Result<Option<Rate>, RateLimitsError> {
    let invalid_qps = || invalid_field(prefix, qps, "a number above 0");
    let invalid_capacity = || invalid_field(prefix, capacity, "a positive integer");

    let burst = match object.get(capacity) {
        None | Some(Value::Null) => None,
        Some(value) => Some(value.as_u64().ok_or_else(invalid_capacity)?),
    };
    let calls = match object.get(qps) {
        None | Some(Value::Null) => return Ok(None),
        Some(value) => value.as_f64().ok_or_else(invalid_qps)?,
    };

    Rate::new(calls, burst).map(Some).map_err(|error| match error {
        InvalidRate::Qps => invalid_qps(),
        InvalidRate::Capacity => invalid_capacity(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mesos_example_round_trips() {
        let limits = parse_rate_limits(
            r#"{"limits":[{"principal":"foo","qps":55.5,"capacity":100000},{"principal":"bar","qps":300},
                {"principal":"baz"}],"aggregate_default_qps":333,"aggregate_default_capacity":1000000}"#,
        )
        .unwrap();
        assert_eq!(limits.limits["foo"], Some(Rate::new(55.5, Some(100_000)).unwrap()));
        assert_eq!(limits.limits["bar"], Some(Rate::new(300.0, None).unwrap()));
        assert_eq!(limits.limits["baz"], None);
        assert_eq!(limits.aggregate_default, Some(Rate::new(333.0, Some(1_000_000)).unwrap()));
        assert_eq!(parse_rate_limits(&format_rate_limits(&limits)).unwrap(), limits);
        assert_eq!(format_rate_limits(&RateLimits::default()), "");
        // Mesos ignores a capacity without a rate.
        assert!(parse_rate_limits(r#"{"aggregate_default_capacity":5}"#).unwrap().is_empty());
    }

    #[test]
    fn errors_name_the_invalid_field() {
        for (text, expected) in [
            ("", "invalid JSON"),
            ("[]", "must be an object"),
            (r#"{"limits":{}}"#, "limits must be a list"),
            (r#"{"limits":[7]}"#, "limits[0] must be an object"),
            (r#"{"limits":[{"qps":1}]}"#, "limits[0].principal must"),
            (r#"{"limits":[{"principal":""}]}"#, "limits[0].principal must"),
            (r#"{"limits":[{"principal":"a"},{"principal":"b","qps":"many"}]}"#, "limits[1].qps must"),
            (r#"{"limits":[{"principal":"a","qps":0}]}"#, "limits[0].qps must"),
            (r#"{"limits":[{"principal":"a","qps":-2}]}"#, "limits[0].qps must"),
            (r#"{"limits":[{"principal":"a","qps":1,"capacity":-1}]}"#, "limits[0].capacity must"),
            (r#"{"limits":[{"principal":"a","qps":1,"capacity":0}]}"#, "limits[0].capacity must"),
            (r#"{"limits":[{"principal":"a","capacity":1.5}]}"#, "limits[0].capacity must"),
            (r#"{"limits":[{"principal":"a"},{"principal":"a"}]}"#, "limits[1].principal 'a' has"),
            (r#"{"limits":[{"principal":"a","rate":1}]}"#, "limits[0].rate is not known"),
            (r#"{"aggregate_default_qps":true}"#, "aggregate_default_qps must"),
            (r#"{"aggregate_qps":1}"#, "aggregate_qps is not known"),
        ] {
            let error = parse_rate_limits(text).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{text}: {error}");
        }
    }
}
