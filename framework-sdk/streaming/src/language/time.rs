//! Parsing and formatting of timestamps, represented as milliseconds since the Unix epoch. Never reads a clock.
//!
//! `jiff` provides the calendar, time zones and `strftime` patterns. RFC 3339 text is handled here, because timestamps
//! cover more years than its types, and the accepted spellings must not change with the library.

pub(crate) mod fields;
mod format;
pub(crate) mod repeated_hour;
mod spelling;
mod zone;

use std::fmt::Write as _;
use std::ops::RangeInclusive;

use jiff::SignedDuration;
use jiff::civil::Date;

pub(crate) use self::format::{TimeParser, format_with_pattern, infer_epoch_format};
pub(crate) use self::spelling::{parse_date, parse_date_of_timestamp, parse_precise, parse_timestamp};
pub(crate) use self::zone::Zone;

pub(crate) const HOUR_MS: i64 = 3_600_000;
pub(crate) const DAY_MS: i64 = 86_400_000;
pub(crate) const DAY_US: i64 = DAY_MS * 1000;
/// Returns the wall-clock time from which windows of this length are counted in a zone: the Unix epoch, or for whole
/// weeks the last Monday before it.
pub(crate) fn find_first_step(step_ms: i64) -> i64 {
    if step_ms % (7 * DAY_MS) == 0 { -3 * DAY_MS } else { 0 }
}

/// The wall-clock time at which the steps of `time_bucket` begin by default: Monday, 2000-01-03.
pub(crate) const BUCKET_ORIGIN_MS: i64 = 10_959 * DAY_MS;
const EPOCH: Date = Date::constant(1970, 1, 1);
/// The years that date arithmetic accepts.
const CALENDAR_YEARS: RangeInclusive<i64> = -262_143..=262_142;
/// The Gregorian calendar repeats after an era of 400 years.
const ERA_DAYS: i64 = 146_097;

/// A parsed time with the digits that milliseconds cannot hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PreciseTime {
    /// Milliseconds since the Unix epoch, rounded down.
    pub(crate) ms: i64,
    /// Nanoseconds after `ms`, below one million.
    pub(crate) nanos: u32,
}

impl PreciseTime {
    fn from_ms(ms: i64) -> Self {
        Self { ms, nanos: 0 }
    }

    fn from_nanos(nanos: i128) -> Option<Self> {
        Some(Self {
            ms: nanos.div_euclid(1_000_000).try_into().ok()?,
            nanos: nanos.rem_euclid(1_000_000).try_into().ok()?,
        })
    }

    /// Returns the time that is the fraction of a second with these `digits` after `ms`.
    #[inline]
    fn with_fraction(ms: i64, digits: &[u8]) -> Self {
        let digit = |index| digits.get(index).map_or(0, |digit: &u8| u32::from(digit - b'0'));
        let nanos = (0..9).fold(0, |sum, index| sum * 10 + digit(index));
        Self { ms: ms + i64::from(nanos / 1_000_000), nanos: nanos % 1_000_000 }
    }

    /// Returns the microseconds since the Unix epoch, rounded down, or `None` if they overflow.
    pub(crate) fn micros(self) -> Option<i64> {
        (i128::from(self.ms) * 1000 + i128::from(self.nanos / 1000)).try_into().ok()
    }
}

/// Parses `2013-01-01T10:00:00Z`, with an optional fraction, a `Z` or `±HH:MM` offset, and `T`, `t` or a space between
/// date and time. Returns `None` for anything else. A leap second maps to the following second.
pub(crate) fn parse_rfc3339_ms(text: &str) -> Option<i64> {
    parse_rfc3339(text).map(|time| time.ms)
}

fn parse_rfc3339(text: &str) -> Option<PreciseTime> {
    let (local, rest) = parse_date_time(text)?;
    let offset_minutes = match rest {
        "Z" | "z" => 0,
        _ => parse_offset(rest)?,
    };
    Some(PreciseTime { ms: local.ms - i64::from(offset_minutes) * 60_000, ..local })
}

/// Adds midnight and the UTC offset to the text of a timestamp that lacks them.
pub(crate) fn to_utc_timestamp(text: &str) -> String {
    match text.get(10..) {
        None | Some("") => format!("{text} 00:00Z"),
        Some(time) if time.contains(['Z', 'z', '+', '-']) || time.ends_with("UTC") => text.to_owned(),
        Some(_) => format!("{text}Z"),
    }
}

/// Formats as `2013-01-01T10:00:00Z`, with milliseconds only if they are nonzero.
pub(crate) fn format_rfc3339_ms(ms: i64) -> String {
    let mut text = String::new();
    write_rfc3339_ms(ms, &mut text);
    text
}

/// Appends the text of `format_rfc3339_ms` to `out`.
pub(crate) fn write_rfc3339_ms(ms: i64, out: &mut String) {
    write_rfc3339(ms, 0, out);
}

/// Like `write_rfc3339_ms`, with six digits after the point if the last three are not zeros.
pub(crate) fn write_rfc3339_us(us: i64, out: &mut String) {
    write_rfc3339(us.div_euclid(1000), us.rem_euclid(1000), out);
}

/// Appends a day since 1970 as `2013-01-01`.
pub(crate) fn write_date(days: i64, out: &mut String) {
    let (year, month, day) = civil_of_days(days);
    if year >= 1000 {
        out.push_str(itoa::Buffer::new().format(year));
    } else {
        // Writing to a String cannot fail.
        let _ = write!(out, "{year:04}");
    }
    write_pairs(&mut { *b"-00-00" }, &[month, day], out);
}

fn write_rfc3339(ms: i64, micros: i64, out: &mut String) {
    let in_day = ms.rem_euclid(DAY_MS);
    write_date(ms.div_euclid(DAY_MS), out);
    write_pairs(&mut { *b"T00:00:00" }, &[in_day / 3_600_000, in_day / 60_000 % 60, in_day / 1000 % 60], out);

    let milli = in_day % 1000;
    if milli != 0 || micros != 0 {
        // The leading 1 preserves leading zeros.
        let padded = if micros == 0 { 1000 + milli } else { 1_000_000 + milli * 1000 + micros };
        out.push('.');
        out.push_str(&itoa::Buffer::new().format(padded)[1..]);
    }
    out.push('Z');
}

/// Appends `template`, in which each separator is followed by two places for the digits of one of `parts`.
#[inline(always)]
fn write_pairs(template: &mut [u8], parts: &[i64], out: &mut String) {
    for (digits, part) in template.chunks_exact_mut(3).zip(parts) {
        let part = u8::try_from(*part).unwrap_or_default();
        digits[1] = b'0' + part / 10;
        digits[2] = b'0' + part % 10;
    }
    out.push_str(str::from_utf8(template).unwrap_or_default());
}

fn parse_date_time(text: &str) -> Option<(PreciseTime, &str)> {
    let bytes = text.as_bytes();
    if bytes.len() < 16 || bytes[4] != b'-' || bytes[7] != b'-' || !matches!(bytes[10], b'T' | b't' | b' ') {
        return None;
    }

    let year = parse_digits(bytes, 0, 4)?;
    let month = parse_digits(bytes, 5, 2)?;
    let day = parse_digits(bytes, 8, 2)?;
    if bytes[13] != b':' {
        return None;
    }
    let hour = parse_digits(bytes, 11, 2)?;
    let minute = parse_digits(bytes, 14, 2)?;

    let mut end = 16;
    let mut second = 0;
    let mut fraction: &[u8] = &[];
    if bytes.get(end) == Some(&b':') {
        second = parse_digits(bytes, end + 1, 2)?;
        end += 3;
        if bytes.get(end) == Some(&b'.') {
            let digits = bytes[end + 1..].iter().take_while(|b| b.is_ascii_digit()).count();
            if digits == 0 || digits > 9 {
                return None;
            }
            fraction = &bytes[end + 1..][..digits];
            end += 1 + digits;
        }
    }

    if hour > 23 || minute > 59 || second > 60 {
        return None;
    }
    let days = days_of_civil(year, month, day)?;
    let ms = days * 86_400_000 + hour * 3_600_000 + minute * 60_000 + second * 1000;
    let time =
        if fraction.is_empty() { PreciseTime::from_ms(ms) } else { PreciseTime::with_fraction(ms, fraction) };
    Some((time, text.get(end..)?))
}

fn parse_offset(text: &str) -> Option<i32> {
    let bytes = text.as_bytes();
    if bytes.len() != 6 || bytes[3] != b':' {
        return None;
    }

    let minutes = parse_digits(bytes, 1, 2)? * 60 + parse_digits(bytes, 4, 2)?;
    let minutes = i32::try_from(minutes).ok().filter(|m| *m < 24 * 60)?;
    match bytes[0] {
        b'+' => Some(minutes),
        b'-' => Some(-minutes),
        _ => None,
    }
}

fn parse_digits(bytes: &[u8], at: usize, digits: usize) -> Option<i64> {
    let slice = bytes.get(at..at + digits)?;
    slice.iter().try_fold(0i64, |sum, b| b.is_ascii_digit().then(|| sum * 10 + i64::from(b - b'0')))
}

/// Returns the days since 1970 of a date, or `None` if there is no such date.
pub(crate) fn days_of_civil(year: i64, month: i64, day: i64) -> Option<i64> {
    if !CALENDAR_YEARS.contains(&year) {
        return None;
    }

    let year_of_era = year.rem_euclid(400).try_into().ok()?;
    let date = Date::new(year_of_era, month.try_into().ok()?, day.try_into().ok()?).ok()?;
    Some(date.duration_since(EPOCH).as_hours() / 24 + year.div_euclid(400) * ERA_DAYS)
}

/// Returns the year, month and day of a day since 1970. `Date` covers only a part of the range of timestamps, so
/// whole eras are counted separately.
pub(crate) fn civil_of_days(days: i64) -> (i64, i64, i64) {
    let into_era = SignedDuration::from_hours(days.rem_euclid(ERA_DAYS) * 24);
    let date = EPOCH.saturating_add(into_era);
    (i64::from(date.year()) + days.div_euclid(ERA_DAYS) * 400, date.month().into(), date.day().into())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn reads_the_usual_forms() {
        for (text, ms) in [
            ("1970-01-01T00:00:00Z", 0),
            ("2013-01-01T10:00:00Z", 1_357_034_400_000),
            ("2013-01-01 05:00:00-05:00", 1_357_034_400_000),
            ("2000-02-29T23:59:59.5Z", 951_868_799_500),
            ("1969-12-31T23:59:59.999Z", -1),
            ("2013-01-01T10:00Z", 1_357_034_400_000),
        ] {
            assert_eq!(parse_rfc3339_ms(text), Some(ms), "{text}");
        }
        for text in [
            "",
            "2013-01-01",
            "2013-02-29T00:00:00Z",
            "2013-13-01T00:00:00Z",
            "2013-01-01T24:00:00Z",
            "2013-01-01T10:00:00",
            "2013-01-01T10:00:00+5:00",
            "2013-01-01T10:00:00Zx",
            "2013-01-01T10:00:00.Z",
        ] {
            assert_eq!(parse_rfc3339_ms(text), None, "{text}");
        }
    }

    /// Reference implementation of the calendar. Years start in March, so that the leap day comes last.
    fn reference_date(days: i64) -> (i64, i64, i64) {
        let shifted = days + 719_468;
        let (era, day_of_era) = (shifted.div_euclid(146_097), shifted.rem_euclid(146_097));
        let year_of_era = (day_of_era - day_of_era / 1460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
        let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
        let from_march = (5 * day_of_year + 2) / 153;
        let day = day_of_year - (153 * from_march + 2) / 5 + 1;
        let month = if from_march < 10 { from_march + 3 } else { from_march - 9 };
        let year = year_of_era + era * 400 + i64::from(month <= 2);
        (year, month, day)
    }

    /// Reference implementation of the format.
    fn reference_format(ms: i64) -> String {
        let (days, in_day) = (ms.div_euclid(86_400_000), ms.rem_euclid(86_400_000));
        let (year, month, day) = reference_date(days);
        let (hour, minute, second) = (in_day / 3_600_000, in_day / 60_000 % 60, in_day / 1000 % 60);
        let milli = if in_day % 1000 == 0 { String::new() } else { format!(".{:03}", in_day % 1000) };
        format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}{milli}Z")
    }

    proptest! {
        #[test]
        fn formatting_matches_the_reference_implementation(
            ms in prop_oneof![any::<i64>(), -63_000_000_000_000i64..254_000_000_000_000],
            whole in any::<bool>(),
        ) {
            let ms = if whole { ms / 1000 * 1000 } else { ms };
            prop_assert_eq!(format_rfc3339_ms(ms), reference_format(ms));
        }

        #[test]
        fn formatting_round_trips(ms in -62_135_596_800_000i64..253_402_300_799_999) {
            prop_assert_eq!(parse_rfc3339_ms(&format_rfc3339_ms(ms)), Some(ms));
        }

        #[test]
        fn parsing_never_panics(text in "\\PC{0,40}") {
            let _ = parse_rfc3339_ms(&text);
            let _ = parse_date(&text);
        }
    }
}
