//! Declared timestamp formats: epoch numbers and `strftime` patterns.

use std::ops::Range;

use jiff::Timestamp;
use jiff::fmt::strtime::{self, BrokenDownTime};
use serde::Serialize;

use super::spelling::parse_offset_ms;
use super::{DAY_MS, Zone, days_of_civil, parse_rfc3339_ms, parse_timestamp};
use crate::language::job::TimeFormat;
use crate::language::value::Value;
use crate::language::value::number::ScaledNumber;

/// The named formats. An epoch format has the power of ten that converts its unit to milliseconds.
const FORMATS: [(&str, TimeFormat, Option<i32>); 6] = [
    ("rfc3339", TimeFormat::Rfc3339, None),
    ("date_time_utc", TimeFormat::DateTimeUtc, None),
    ("unix_ms", TimeFormat::UnixMs, Some(0)),
    ("unix_s", TimeFormat::UnixS, Some(3)),
    ("unix_us", TimeFormat::UnixUs, Some(-3)),
    ("unix_ns", TimeFormat::UnixNs, Some(-6)),
];
/// The years 2000 to 2049. In any other unit, these numbers are in January 1970 or after the year 30000.
const RECENT_MS: Range<f64> = 946_684_800_000.0..2_524_608_000_000.0;
/// The time that patterns are tested with: 2024-11-23T14:35:46Z.
const SAMPLE_MS: i64 = 1_732_372_546_000;

/// Why a format is invalid.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TimeFormatError {
    #[error(
        "unknown value `{0}`, expected one of `rfc3339`, `date_time_utc`, `unix_ms`, `unix_s`, `unix_us`, `unix_ns`, \
         or a strftime pattern such as `%d.%m.%Y %H:%M:%S`"
    )]
    Unknown(String),
    #[error("invalid strftime pattern: {0}")]
    Syntax(#[from] jiff::Error),
    #[error(
        "pattern `{0}` does not determine a time: it needs one year (%Y) and one month (%m); minutes are %M"
    )]
    Incomplete(String),
}

/// Parses timestamps in one format.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct TimeParser {
    /// The format's name, or the pattern.
    pub(crate) name: String,
    /// The zone of times without an offset.
    pub(crate) zone: Option<Zone>,
    #[serde(skip)]
    pub(crate) format: TimeFormat,
    #[serde(skip)]
    epoch_scale: Option<i32>,
}

impl Default for TimeParser {
    fn default() -> Self {
        let (name, format, epoch_scale) = FORMATS[0];
        Self { name: name.to_owned(), zone: None, format, epoch_scale }
    }
}

impl TimeParser {
    /// Returns the parser for a named format or a pattern.
    pub(crate) fn new(name: &str) -> Result<Self, TimeFormatError> {
        let (format, epoch_scale) = match FORMATS.iter().find(|(known, ..)| *known == name) {
            Some((_, format, scale)) => (*format, *scale),
            None if !name.contains('%') => return Err(TimeFormatError::Unknown(name.to_owned())),
            None => {
                let sample = format_with_pattern(SAMPLE_MS, name, &Zone::utc())?;
                if parse_with_pattern(&sample, name, Some(&Zone::utc())).is_none()
                    || name.matches("%m").count() > 1
                {
                    BrokenDownTime::parse(name, &sample)?;
                    return Err(TimeFormatError::Incomplete(name.to_owned()));
                }
                (TimeFormat::Pattern, None)
            }
        };

        let zone = (format == TimeFormat::DateTimeUtc).then(Zone::utc);
        Ok(Self { name: name.to_owned(), zone, format, epoch_scale })
    }

    /// Sets the zone, unless there is one.
    pub(crate) fn with_default_zone(self, zone: Option<Zone>) -> Self {
        Self { zone: self.zone.or(zone), ..self }
    }

    pub(crate) fn is_epoch(&self) -> bool {
        self.epoch_scale.is_some()
    }

    /// Parses `text`, rounded down to milliseconds. Every format accepts RFC 3339, in which typed input arrives.
    pub(crate) fn parse(&self, text: &str) -> Option<i64> {
        let parsed = match (self.epoch_scale, self.format) {
            (Some(scale), _) => {
                ScaledNumber::parse(text.trim(), scale).and_then(|ms| ms.floor().try_into().ok())
            }
            (None, TimeFormat::Pattern) => parse_with_pattern(text.trim(), &self.name, self.zone.as_ref()),
            (None, _) => return parse_timestamp(text, self.zone.as_ref()),
        };
        parsed.or_else(|| parse_rfc3339_ms(text))
    }

    /// Converts a value of any type to a time.
    pub(crate) fn convert(&self, value: &Value) -> Option<i64> {
        match (value, self.format) {
            (Value::Time(ms), _) | (Value::Int(ms), TimeFormat::UnixMs) => Some(*ms),
            (Value::Int(seconds), TimeFormat::UnixS) => seconds.checked_mul(1000),
            (Value::Int(number), _) => self.parse(itoa::Buffer::new().format(*number)),
            _ => self.parse(&value.to_text()),
        }
    }

    /// Returns another epoch format in which the number that was read as `ms` would be a recent date.
    pub(crate) fn suggest_other_unit(&self, ms: i64) -> Option<&'static str> {
        if RECENT_MS.contains(&(ms as f64)) {
            return None;
        }

        let scale = self.epoch_scale?;
        infer_epoch_format(ms as f64 / 10f64.powi(scale)).filter(|name| *name != self.name)
    }
}

/// Returns the name of the epoch format in which `number` is a recent date.
pub(crate) fn infer_epoch_format(number: f64) -> Option<&'static str> {
    FORMATS
        .iter()
        .find_map(|&(name, _, scale)| RECENT_MS.contains(&(number * 10f64.powi(scale?))).then_some(name))
}

/// Formats a time with a `strftime` pattern.
pub(crate) fn format_with_pattern(ms: i64, pattern: &str, zone: &Zone) -> Result<String, jiff::Error> {
    strtime::format(
        pattern,
        &jiff::ZonedDateTime::new(Timestamp::from_millisecond(ms)?, zone.time_zone().clone()),
    )
}

fn parse_with_pattern(text: &str, pattern: &str, zone: Option<&Zone>) -> Option<i64> {
    // C and Python read every form of offset with `%z`, but jiff reads only one.
    let (fields, offset_ms) = match ["%z", "%:z", "%Z"].iter().find_map(|end| pattern.strip_suffix(end)) {
        Some(start) => {
            let (fields, length) = BrokenDownTime::parse_prefix(start, text).ok()?;
            (fields, Some(parse_offset_ms(text.get(length..)?)?))
        }
        None => {
            let fields = BrokenDownTime::parse(pattern, text).ok()?;
            let offset_ms = fields.offset().map(|offset| i64::from(offset.seconds()) * 1000);
            (fields, offset_ms.or(pattern.ends_with('Z').then_some(0)))
        }
    };

    let milli = i64::from(fields.subsec_nanosecond().unwrap_or(0) / 1_000_000);
    if let Some(instant) = fields.timestamp() {
        return Some(instant.as_second() * 1000 + if text.starts_with('-') { -milli } else { milli });
    }

    let (year, month, day) = match (fields.year(), fields.month(), fields.day(), fields.day_of_year()) {
        (Some(year), Some(month), None, None) => (year, month, 1),
        _ => fields.to_date().ok().map(|date| (date.year(), date.month(), date.day()))?,
    };
    // `%Y` would read `24` as the year 24.
    if year < 1000 && !text.contains(&format!("{year:04}")) {
        return None;
    }

    let time = fields.to_time().ok()?;
    let seconds = (i64::from(time.hour()) * 60 + i64::from(time.minute())) * 60 + i64::from(time.second());
    let local = days_of_civil(year.into(), month.into(), day.into())? * DAY_MS + seconds * 1000 + milli;
    Some(match (offset_ms, fields.iana_time_zone()) {
        (Some(offset_ms), _) => local - offset_ms,
        (None, Some(name)) => Zone::from_name(name)?.to_utc_ms(local),
        (None, None) => zone?.to_utc_ms(local),
    })
}
