//! Inference of timestamp formats.

use crate::language::time::{Zone, parse_timestamp};
use crate::language::value::Type;

/// Orders of day and month that a `time` column reads only with a `format`.
const DATE_PATTERNS: [&str; 6] = ["%d/%m/%Y", "%m/%d/%Y", "%d.%m.%Y", "%m.%d.%Y", "%d-%m-%Y", "%m-%d-%Y"];
const CLOCK_PATTERNS: [&str; 6] = ["", " %H:%M", " %H:%M:%S", " %H:%M:%S%.f", " %I:%M %p", " %I:%M:%S %p"];

/// How all values of a column can be read as timestamps.
pub(super) enum TimeSpelling {
    WithOffset,
    WithoutOffset,
    Pattern(String),
    /// No day is above 12, so both patterns fit.
    Ambiguous(String, String),
}

pub(super) fn infer_spelling(values: &[&str]) -> Option<TimeSpelling> {
    if values.iter().any(|value| value.bytes().all(|byte| byte.is_ascii_digit())) {
        return None;
    }

    let is_readable = |zone: Option<&Zone>| values.iter().all(|value| parse_timestamp(value, zone).is_some());
    if is_readable(None) {
        return Some(TimeSpelling::WithOffset);
    }
    if is_readable(Some(&Zone::utc())) {
        return Some(TimeSpelling::WithoutOffset);
    }

    let mut patterns = DATE_PATTERNS.iter().filter_map(|date| {
        let mut candidates = CLOCK_PATTERNS.iter().map(|clock| format!("{date}{clock}"));
        candidates.find(|pattern| values.iter().all(|value| matches_pattern(value, pattern)))
    });
    Some(match (patterns.next()?, patterns.next()) {
        (pattern, None) => TimeSpelling::Pattern(pattern),
        (first, Some(second)) => TimeSpelling::Ambiguous(first, second),
    })
}

fn matches_pattern(value: &str, pattern: &str) -> bool {
    // `%Y` also takes two digits, which could be the day.
    let date = jiff::fmt::strtime::parse(pattern, value).and_then(|parsed| parsed.to_date());
    date.is_ok_and(|date| date.year() >= 1000)
}

/// Returns the narrowest type for values that have this spelling.
pub(super) fn choose_time_type(spelling: &TimeSpelling, values: &[&str]) -> Type {
    let is_date = match spelling {
        TimeSpelling::WithOffset => false,
        TimeSpelling::WithoutOffset => {
            values.iter().all(|value| !value.contains(':') && Type::Date.parse(value).is_some())
        }
        TimeSpelling::Pattern(pattern) | TimeSpelling::Ambiguous(pattern, _) => !pattern.contains(':'),
    };

    if is_date {
        Type::Date
    } else if values.iter().any(|value| list_fraction_digits(value).count() > 3) {
        // Even if they are zeros here: their writer has the precision.
        Type::TimeMicros
    } else {
        Type::Time
    }
}

/// Returns whether a timestamp has digits that a `time_us` column drops.
pub(super) fn is_finer_than_us(value: &str) -> bool {
    list_fraction_digits(value).skip(6).any(|digit| digit != b'0')
}

fn list_fraction_digits(value: &str) -> impl Iterator<Item = u8> {
    let fraction = value.split_once(':').and_then(|(_, rest)| rest.split_once(['.', ',']));
    fraction.map_or("", |(_, digits)| digits).bytes().take_while(u8::is_ascii_digit)
}

/// Returns the `format` with which an integer column that is named like a time lies in the years 2001 to 2096.
pub(super) fn suggest_epoch_format(name: &str, values: &[&str]) -> Option<&'static str> {
    let name = name.to_lowercase();
    let is_named_as_time = ["time", "date", "epoch"].iter().any(|word| name.contains(word))
        || matches!(name.rsplit(['_', '.']).next(), Some("at" | "ts"));

    let has_digits =
        |count| values.iter().all(|value| value.len() == count && value.starts_with(['1', '2', '3']));
    let formats = [(10, "unix_s"), (13, "unix_ms"), (16, "unix_us"), (19, "unix_ns")];
    formats
        .into_iter()
        .find_map(|(digits, format)| (is_named_as_time && has_digits(digits)).then_some(format))
}
