//! Parsing and formatting of durations. The wire and executors' environments use Mesos' syntax: `5secs`, `1.5hrs`.
//! Flags and files use [`parse_human`], which accepts more.

use std::time::Duration;

/// Units by name, in nanoseconds, smallest first.
const UNITS: [(&str, i64); 8] = [
    ("ns", 1),
    ("us", 1_000),
    ("ms", 1_000_000),
    ("secs", 1_000_000_000),
    ("mins", 60_000_000_000),
    ("hrs", 3_600_000_000_000),
    ("days", 86_400_000_000_000),
    ("weeks", 604_800_000_000_000),
];

/// Error from parsing a duration.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DurationError {
    /// The text does not start with a number.
    #[error("'{0}' does not begin with a number")]
    Number(String),
    /// The unit is missing or unknown.
    #[error("'{0}' has a missing or unknown unit; use ns, us, ms, secs, mins, hrs, days or weeks")]
    Unit(String),
    /// The duration is longer than 292 years, or negative where that is not allowed.
    #[error("'{0}' is out of range")]
    Range(String),
}

/// Parses a non-negative duration.
///
/// # Errors
/// See [`DurationError`].
pub fn parse(text: &str) -> Result<Duration, DurationError> {
    let nanos = parse_nanos(text)?;
    u64::try_from(nanos).map(Duration::from_nanos).map_err(|_| DurationError::Range(text.to_owned()))
}

/// Parses a possibly negative duration into nanoseconds.
///
/// # Errors
/// See [`DurationError`].
pub fn parse_nanos(text: &str) -> Result<i64, DurationError> {
    let trimmed = text.trim();
    let split = trimmed
        .find(|c: char| c.is_ascii_alphabetic())
        .ok_or_else(|| DurationError::Unit(text.to_owned()))?;
    let (number, unit) = trimmed.split_at(split);
    let (_, scale) =
        UNITS.iter().find(|(name, _)| *name == unit).ok_or_else(|| DurationError::Unit(text.to_owned()))?;

    let number = number.trim();
    if let Ok(whole) = number.parse::<i64>() {
        return whole.checked_mul(*scale).ok_or_else(|| DurationError::Range(text.to_owned()));
    }

    let real: f64 = number.parse().map_err(|_| DurationError::Number(text.to_owned()))?;
    #[expect(clippy::cast_precision_loss, reason = "units are far below 2^53")]
    let nanos = (real * *scale as f64).round();
    #[expect(clippy::cast_possible_truncation, reason = "just checked")]
    if nanos.abs() < 9.2e18 { Ok(nanos as i64) } else { Err(DurationError::Range(text.to_owned())) }
}

/// Parses a duration in a flag or a file: `10s`, `10secs`, `1.5h`, `2 days`, or a sum such as `1h30m`.
///
/// # Errors
/// See [`DurationError`].
pub fn parse_human(text: &str) -> Result<Duration, DurationError> {
    let mut rest = text.trim();
    let mut total = Duration::ZERO;
    loop {
        let (number, after) = rest.split_at(rest.find(char::is_alphabetic).unwrap_or(rest.len()));
        let (unit, after) =
            after.split_at(after.find(|c: char| c.is_ascii_digit() || c == '.').unwrap_or(after.len()));
        if number.trim().parse::<f64>().is_err() {
            return Err(DurationError::Number(text.to_owned()));
        }

        let unit = to_mesos_unit(unit.trim()).ok_or_else(|| DurationError::Unit(text.to_owned()))?;
        let sum = parse(&format!("{number}{unit}")).ok().map(|term| total + term);
        total = sum
            .filter(|sum| i64::try_from(sum.as_nanos()).is_ok())
            .ok_or_else(|| DurationError::Range(text.to_owned()))?;

        if after.is_empty() {
            return Ok(total);
        }
        rest = after;
    }
}

fn to_mesos_unit(unit: &str) -> Option<&'static str> {
    Some(match unit.to_ascii_lowercase().as_str() {
        "ns" => "ns",
        "us" => "us",
        "ms" | "millis" | "millisecond" | "milliseconds" => "ms",
        "s" | "sec" | "secs" | "second" | "seconds" => "secs",
        // `M` is a month in some tools and a minute in others.
        "m" | "min" | "mins" | "minute" | "minutes" if unit != "M" => "mins",
        "h" | "hr" | "hrs" | "hour" | "hours" => "hrs",
        "d" | "day" | "days" => "days",
        "w" | "week" | "weeks" => "weeks",
        _ => return None,
    })
}

/// Formats a duration in the largest unit that divides it exactly: `90secs`, `15mins`.
#[must_use]
pub fn format(duration: Duration) -> String {
    let nanos = duration.as_nanos();
    if nanos == 0 {
        return "0ns".to_owned();
    }

    let fitting =
        UNITS.iter().rev().find(|(_, scale)| nanos.is_multiple_of(u128::from(scale.unsigned_abs())));
    let (name, scale) = fitting.unwrap_or(&UNITS[0]);
    format!("{}{name}", nanos / u128::from(scale.unsigned_abs()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_parsed() {
        let cases = [
            ("5secs", 5_000_000_000),
            ("10mins", 600_000_000_000),
            ("1.5hrs", 5_400_000_000_000),
            ("1weeks", 604_800_000_000_000),
            (" 250 ms ", 250_000_000),
            ("-1ns", -1),
            ("9007199254740993ns", 9_007_199_254_740_993),
        ];
        for (text, nanos) in cases {
            assert_eq!(parse_nanos(text), Ok(nanos), "{text}");
        }
        for bad in
            ["", "5", "secs", "5 parsecs", "1e300weeks", "nanns", "infsecs", "99999999weeks", "5 secs x"]
        {
            assert!(parse_nanos(bad).is_err(), "{bad}");
        }
        assert_eq!(parse("-1secs"), Err(DurationError::Range("-1secs".to_owned())));
    }

    #[test]
    fn formatting_round_trips() {
        let cases =
            [(0, "0ns"), (1_500, "1500ms"), (5_000, "5secs"), (90_000, "90secs"), (900_000, "15mins")];
        for (millis, text) in cases {
            let duration = Duration::from_millis(millis);
            assert_eq!(format(duration), text);
            assert_eq!(parse(text), Ok(duration));
        }
        assert_eq!(format(Duration::from_hours(2)), "2hrs");
        assert_eq!(format(Duration::from_hours(24 * 14)), "2weeks");
    }
}
