//! Rendering of decoded values as text and JSON. No digit is dropped: the column's type decides what is accepted.

use std::borrow::Cow;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bigdecimal::BigDecimal;
use bigdecimal::num_bigint::{BigInt, BigUint};
use serde::de::IgnoredAny;

use super::datum::{ByteReader, Datum, MAX_TEXT_BYTES};
use super::error::PayloadError;
use crate::language::job::{BytesEncoding, SemanticType};
use crate::language::time::civil_of_days;
use crate::language::value::{Interval, Value};

/// About 2,400 digits. Converting them takes quadratic time.
const MAX_DECIMAL_BYTES: usize = 1000;
const MAX_DECIMAL_SCALE: u64 = 2400;
const DAY_SECONDS: i128 = 86_400;
/// What PostgreSQL's driver has for an infinite timestamp. Debezium takes it for microseconds or milliseconds, or
/// sends the limit of a 64-bit integer.
const INFINITE_MICROS: i128 = 9_223_372_036_825_200_000;
/// Debezium's infinite dates: 5877611-06-21, or in older versions -5877611-06-21, and -5877611-06-22.
const INFINITE_DAYS: [(i64, &str); 3] =
    [(2_146_033_979, "infinity"), (-2_147_472_692, "infinity"), (-2_147_472_691, "-infinity")];
/// A longer length is that of a `varbit` without a limit.
const MAX_PADDED_BITS: u32 = 65_535;
const WRONG_ENCODING: PayloadError =
    PayloadError::Invalid("the value is not encoded as its semantic type requires");

/// A value as text.
pub(super) enum Rendered<'d> {
    Null,
    /// JSON would quote it.
    Text(Cow<'d, str>),
    /// A number, a boolean or a nested value, as JSON.
    Json(Cow<'d, str>),
}

impl<'d> Rendered<'d> {
    pub(super) fn into_text(self) -> Option<Cow<'d, str>> {
        match self {
            Self::Null => None,
            Self::Text(text) | Self::Json(text) => Some(text),
        }
    }
}

pub(super) fn render<'d>(
    datum: &'d Datum<'_>,
    encoding: BytesEncoding,
) -> Result<Rendered<'d>, PayloadError> {
    Ok(match datum {
        Datum::Null => Rendered::Null,
        Datum::Bool(value) => Rendered::Json(if *value { "true" } else { "false" }.into()),
        Datum::Int(value) => Rendered::Json(value.to_string().into()),
        Datum::Number(text) => Rendered::Json(Cow::Borrowed(text)),
        Datum::Text(text) => Rendered::Text(Cow::Borrowed(text)),
        Datum::Symbol(_, name) => Rendered::Text(Cow::Borrowed(name)),
        Datum::Bytes(bytes) => Rendered::Text(encode_bytes(bytes, encoding)?.into()),
        Datum::Semantic(semantic_type, encoded) => render_as(*semantic_type, encoded, encoding)?,
        Datum::List(_) | Datum::Record(_) | Datum::Object(_) | Datum::Map(_) => {
            let mut text = String::new();
            write_json(datum, &mut text)?;
            Rendered::Json(text.into())
        }
    })
}

/// Appends a value as JSON, in which bytes are Base64.
fn write_json(datum: &Datum<'_>, out: &mut String) -> Result<(), PayloadError> {
    if let Some(members) = datum.members() {
        out.push('{');
        for (index, member) in members.iter().enumerate() {
            out.push_str(if index > 0 { "," } else { "" });
            out.push_str(&serde_json::to_string(&member.name)?);
            out.push(':');
            write_json(&member.value, out)?;
        }
        out.push('}');
    } else if let Datum::List(items) = datum {
        out.push('[');
        for (index, item) in items.iter().enumerate() {
            out.push_str(if index > 0 { "," } else { "" });
            write_json(item, out)?;
        }
        out.push(']');
    } else {
        match render(datum, BytesEncoding::Base64)? {
            Rendered::Null => out.push_str("null"),
            Rendered::Text(text) => out.push_str(&serde_json::to_string(&text)?),
            Rendered::Json(text) => out.push_str(&text),
        }
    }

    // Names come from the schema, so a short message can be long as JSON.
    if out.len() > MAX_TEXT_BYTES { Err(PayloadError::TooLong) } else { Ok(()) }
}

/// Renders a value by what it stands for.
pub(super) fn render_as<'d>(
    semantic_type: SemanticType,
    encoded: &'d Datum<'_>,
    encoding: BytesEncoding,
) -> Result<Rendered<'d>, PayloadError> {
    let text = match (semantic_type, encoded) {
        (_, Datum::Null) => return Ok(Rendered::Null),
        (SemanticType::Date, Datum::Int(days)) => {
            match INFINITE_DAYS.iter().find(|(infinite, _)| infinite == days) {
                Some((_, name)) => (*name).to_owned(),
                None => format_date(i128::from(*days))?,
            }
        }
        (SemanticType::Bits(length), _) => format_bits(&read_bytes(encoded)?, length),
        (SemanticType::IsoDate, Datum::Text(text)) => text.trim_end_matches('Z').to_owned(),
        (SemanticType::TimeOfDay(digits), _) => format_time_of_day(read_ticks(encoded)?, digits),
        (SemanticType::Timestamp(digits), _) => format_timestamp(read_ticks(encoded)?, digits, "Z")?,
        (SemanticType::LocalTimestamp(digits), _) => format_timestamp(read_ticks(encoded)?, digits, "")?,
        (SemanticType::Duration(digits), _) => format_ticks_as_interval(read_ticks(encoded)?, digits),
        (SemanticType::CalendarDuration, Datum::Bytes(bytes)) => format_calendar_duration(bytes)?,
        (SemanticType::Uuid, Datum::Bytes(bytes)) => {
            uuid::Uuid::from_slice(bytes).map_err(|_| WRONG_ENCODING)?.to_string()
        }
        (SemanticType::Bytes, _) => encode_bytes(&read_bytes(encoded)?, encoding)?,
        (SemanticType::Decimal(scale), Datum::Text(_) | Datum::Bytes(_)) => {
            return render_decimal(&read_bytes(encoded)?, i64::from(scale));
        }
        (SemanticType::VariableDecimal, _) => {
            let value = encoded.get("value").ok_or(WRONG_ENCODING)?;
            let Some(Datum::Int(scale)) = encoded.get("scale") else { return Err(WRONG_ENCODING) };
            return render_decimal(&read_bytes(value.without_meaning())?, *scale);
        }
        (SemanticType::BigDecimal, Datum::Bytes(bytes)) => {
            let mut reader = ByteReader(bytes);
            return render_decimal(reader.read_sized()?, reader.read_zigzag()?);
        }
        (SemanticType::Json, Datum::Text(text)) => {
            serde_json::from_str::<IgnoredAny>(text)?;
            return Ok(Rendered::Json(Cow::Borrowed(text)));
        }
        (SemanticType::Date | SemanticType::CalendarDuration | SemanticType::BigDecimal, _) => {
            return Err(WRONG_ENCODING);
        }
        // Kafka Connect can also write decimals as JSON numbers.
        _ => return render(encoded, encoding),
    };
    Ok(Rendered::Text(text.into()))
}

pub(super) fn read_ticks(encoded: &Datum<'_>) -> Result<i128, PayloadError> {
    match encoded {
        Datum::Int(ticks) => Ok(i128::from(*ticks)),
        Datum::Number(text) => text.parse().map_err(|_| WRONG_ENCODING),
        _ => Err(WRONG_ENCODING),
    }
}

fn read_bytes<'d>(encoded: &'d Datum<'_>) -> Result<Cow<'d, [u8]>, PayloadError> {
    match encoded {
        Datum::Bytes(bytes) => Ok(Cow::Borrowed(bytes)),
        Datum::Text(text) => BASE64
            .decode(&**text)
            .map(Cow::Owned)
            .map_err(|_| PayloadError::Invalid("the value is not Base64")),
        _ => Err(WRONG_ENCODING),
    }
}

pub(crate) fn encode_bytes(bytes: &[u8], encoding: BytesEncoding) -> Result<String, PayloadError> {
    match encoding {
        BytesEncoding::Utf8 => str::from_utf8(bytes).map(str::to_owned).map_err(|_| {
            PayloadError::Invalid("the bytes are not UTF-8; set the column's `encoding` to `base64` or `hex`")
        }),
        BytesEncoding::Base64 => Ok(BASE64.encode(bytes)),
        BytesEncoding::Hex => Ok(format!("\\x{}", hex::encode(bytes))),
    }
}

/// Reverses [`encode_bytes`]. Hex may lack its prefix.
pub(crate) fn decode_bytes(text: String, encoding: BytesEncoding) -> Option<Vec<u8>> {
    match encoding {
        BytesEncoding::Utf8 => Some(text.into_bytes()),
        BytesEncoding::Base64 => BASE64.decode(text).ok(),
        BytesEncoding::Hex => hex::decode(text.strip_prefix("\\x").unwrap_or(&text)).ok(),
    }
}

fn render_decimal(unscaled: &[u8], scale: i64) -> Result<Rendered<'static>, PayloadError> {
    if unscaled.len() > MAX_DECIMAL_BYTES || scale.unsigned_abs() > MAX_DECIMAL_SCALE {
        return Err(PayloadError::Invalid("a decimal has more than 2,400 digits"));
    }

    let decimal = BigDecimal::new(BigInt::from_signed_bytes_be(unscaled), scale);
    // With a negative scale, zero would get leading zeros.
    Ok(Rendered::Json(decimal.with_scale(scale.max(0)).to_plain_string().into()))
}

/// Returns bits as PostgreSQL writes them. Debezium sends the lowest byte first, and may omit leading zeros.
fn format_bits(bytes: &[u8], length: u32) -> String {
    let digits = format!("{:b}", BigUint::from_bytes_le(bytes));
    let width = if length <= MAX_PADDED_BITS { length as usize } else { 0 };
    format!("{digits:0>width$}")
}

fn format_date(days: i128) -> Result<String, PayloadError> {
    let days = i32::try_from(days).map_err(|_| PayloadError::Invalid("a date is out of range"))?;
    let (year, month, day) = civil_of_days(i64::from(days));
    Ok(format!("{year:04}-{month:02}-{day:02}"))
}

/// MySQL's `TIME` can be negative and exceed a day.
fn format_time_of_day(ticks: i128, digits: u32) -> String {
    let sign = if ticks < 0 { "-" } else { "" };
    let seconds = ticks.unsigned_abs() / 10_u128.pow(digits);
    let fraction = format_fraction(ticks, digits);
    format!("{sign}{:02}:{:02}:{:02}{fraction}", seconds / 3600, seconds / 60 % 60, seconds % 60)
}

fn format_fraction(ticks: i128, digits: u32) -> String {
    let fraction = ticks.unsigned_abs() % 10_u128.pow(digits);
    let text = format!(".{fraction:0width$}", width = digits as usize);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

fn format_timestamp(ticks: i128, digits: u32, suffix: &str) -> Result<String, PayloadError> {
    let is_infinite = match digits {
        ..=6 => ticks.saturating_abs() >= INFINITE_MICROS / 10_i128.pow(6 - digits),
        _ => ticks == i128::from(i64::MAX) || ticks == i128::from(i64::MIN),
    };
    if is_infinite {
        return Ok(if ticks < 0 { "-infinity" } else { "infinity" }.to_owned());
    }

    let day_ticks = DAY_SECONDS * 10_i128.pow(digits);
    let date = format_date(ticks.div_euclid(day_ticks))?;
    Ok(format!("{date}T{}{suffix}", format_time_of_day(ticks.rem_euclid(day_ticks), digits)))
}

fn format_ticks_as_interval(ticks: i128, digits: u32) -> String {
    let microsecond = 10_i128.pow(digits.saturating_sub(6));
    match i64::try_from(ticks / microsecond) {
        Ok(micros) if ticks % microsecond == 0 => format_interval(Interval::new(0, 0, micros)),
        _ => format_time_of_day(ticks, digits),
    }
}

fn format_calendar_duration(bytes: &[u8]) -> Result<String, PayloadError> {
    let mut reader = ByteReader(bytes);
    let mut read = || reader.read_array().map(u32::from_le_bytes);
    let narrow =
        |count| i32::try_from(count).map_err(|_| PayloadError::Invalid("a duration is out of range"));
    Ok(format_interval(Interval::new(narrow(read()?)?, narrow(read()?)?, i64::from(read()?) * 1000)))
}

fn format_interval(interval: Interval) -> String {
    Value::Interval(interval).to_text().into_owned()
}
