//! Parsers for the durations and byte sizes in job files.

use std::time::Duration;

/// Parses `500ms`, `1 day`, sums such as `1h30m`, and the Mesos units that flags use: `10secs` to `2weeks`.
pub fn parse_duration(text: &str) -> Option<Duration> {
    let total = sum_quantities(text, |unit| {
        Some(match unit {
            "ms" | "millis" | "millisecond" | "milliseconds" => 1,
            "s" | "sec" | "secs" | "second" | "seconds" => 1000,
            "m" | "min" | "mins" | "minute" | "minutes" => 60_000,
            "h" | "hr" | "hrs" | "hour" | "hours" => 3_600_000,
            "d" | "day" | "days" => 86_400_000,
            "w" | "week" | "weeks" => 604_800_000,
            _ => return None,
        })
    });
    total.map(Duration::from_millis)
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
    let (mut rest, mut total) = (text.trim(), 0u64);
    loop {
        let (number, after) = rest.split_at(rest.bytes().take_while(u8::is_ascii_digit).count());
        let (unit, after) = after.split_at(after.find(|c: char| c.is_ascii_digit()).unwrap_or(after.len()));
        // `M` is a month in some tools and a minute in others.
        let size = unit_size(&unit.trim().to_ascii_lowercase()).filter(|_| unit.trim() != "M")?;
        total = total.checked_add(number.parse::<u64>().ok()?.checked_mul(size)?)?;
        if after.is_empty() {
            return Some(total);
        }
        rest = after;
    }
}

/// Parses `65536`, `64KiB`, `8MiB`, `1GiB`.
pub fn parse_bytes(text: &str) -> Option<u64> {
    let text = text.trim();
    let digits = text.bytes().take_while(u8::is_ascii_digit).count();
    let number: u64 = text.get(..digits)?.parse().ok()?;
    let unit: u64 = match text.get(digits..)?.trim() {
        "" | "B" => 1,
        "KiB" => 1 << 10,
        "MiB" => 1 << 20,
        "GiB" => 1 << 30,
        _ => return None,
    };
    number.checked_mul(unit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_and_sizes() {
        assert_eq!(parse_duration("500ms"), Some(Duration::from_millis(500)));
        assert_eq!(parse_duration("1 d"), Some(Duration::from_secs(86_400)));
        for text in ["", "10", "s", "1.5s", "-1s", "99999999999999999999s", "18446744073709551615d"] {
            assert_eq!(parse_duration(text), None, "{text}");
        }
        assert_eq!(parse_bytes("8MiB"), Some(8 << 20));
        assert_eq!(parse_bytes("12"), Some(12));
        assert_eq!(parse_bytes("8MB"), None);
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
