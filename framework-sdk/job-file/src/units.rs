//! Parsers for the durations in job files.

use std::time::Duration;

/// Parses an unsigned duration in the syntax of flags. Jobs store milliseconds, so a finer duration is invalid.
pub fn parse_duration(text: &str) -> Option<Duration> {
    if text.contains(['+', '-']) {
        return None;
    }

    let duration = tepui_proto::duration::parse_human(text).ok()?;
    duration.subsec_nanos().is_multiple_of(1_000_000).then_some(duration)
}

/// Parses a duration with an optional sign, which applies to all of it.
pub fn parse_signed_duration_ms(text: &str) -> Option<i64> {
    let text = text.trim();
    let ms =
        i64::try_from(parse_duration(text.strip_prefix(['-', '+']).unwrap_or(text))?.as_millis()).ok()?;
    Some(if text.starts_with('-') { -ms } else { ms })
}

/// Parses a number of calendar months, such as `1 month` or `2 years`.
pub fn parse_months(text: &str) -> Option<u64> {
    sum_quantities(text, |unit| match unit {
        "mo" | "month" | "months" => Some(1),
        "quarter" | "quarters" => Some(3),
        "y" | "year" | "years" => Some(12),
        _ => None,
    })
}

/// Sums one or more whole numbers, each multiplied by the size of the unit that follows it.
fn sum_quantities(text: &str, unit_size: impl Fn(&str) -> Option<u64>) -> Option<u64> {
    let mut rest = text.trim();
    let mut total = 0u64;
    loop {
        let (number, after) = rest.split_at(rest.bytes().take_while(u8::is_ascii_digit).count());
        let (unit, after) = after.split_at(after.find(|c: char| c.is_ascii_digit()).unwrap_or(after.len()));
        let size = unit_size(&unit.trim().to_ascii_lowercase())?;
        total = total.checked_add(number.parse::<u64>().ok()?.checked_mul(size)?)?;

        if after.is_empty() {
            return Some(total);
        }
        rest = after;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_whole_milliseconds() {
        assert_eq!(parse_duration("500ms"), Some(Duration::from_millis(500)));
        assert_eq!(parse_duration("1 d"), Some(Duration::from_secs(86_400)));
        for text in ["", "10", "s", "1.5ms", "-1s", "99999999999999999999s", "18446744073709551615d"] {
            assert_eq!(parse_duration(text), None, "{text}");
        }
        assert_eq!(parse_duration("1.5secs"), Some(Duration::from_millis(1500)));
    }

    #[test]
    fn durations_have_words_signs_and_sums() {
        for (text, minutes) in
            [("1 day", 1440), ("2 Hours", 120), ("-8h", -480), ("-5h 30m", -330), ("+1w", 10_080)]
        {
            assert_eq!(parse_signed_duration_ms(text), Some(minutes * 60_000), "{text}");
        }
        for text in ["1M", "1 month", "1h30", "--1h", "1h-5m"] {
            assert_eq!(parse_signed_duration_ms(text), None, "{text}");
        }
        assert_eq!(
            ["1 month", "1 quarter", "2y", "1m"].map(parse_months),
            [Some(1), Some(3), Some(24), None]
        );
    }
}
