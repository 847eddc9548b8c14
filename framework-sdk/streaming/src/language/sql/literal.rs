//! SQL literals and type names, and their spelling in a job file.

use std::fmt;

use sqlparser::ast::{self, DataType, ExactNumberInfo, Expr, UnaryOperator};

use super::unsupported;
use crate::language::job::JobError;
use crate::language::value::Type;

const MILLISECOND_NS: i128 = 1_000_000;
const SECOND_NS: i128 = 1000 * MILLISECOND_NS;
const DAY_NS: i128 = 86_400 * SECOND_NS;
/// With a larger exponent, a number can only be a float.
const MAX_EXACT_EXPONENT: usize = 38;

/// The value of an `INTERVAL` literal. It is displayed as a job file duration.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Interval {
    Milliseconds(i64),
    Months(i64),
}

impl Interval {
    pub(super) fn from_sql(interval: &ast::Interval) -> Result<Self, JobError> {
        let parsed = match interval {
            ast::Interval {
                value,
                leading_field,
                leading_precision: None,
                last_field: None,
                fractional_seconds_precision: None,
            } => read_amount(value).and_then(|amount| match leading_field {
                Some(unit) => Self::parse(&format!("{amount} {unit}")),
                None => Self::parse(&amount),
            }),
            _ => None,
        };
        let reason =
            "expected a whole number of either milliseconds or months, such as INTERVAL '10 minutes'";
        parsed.ok_or_else(|| unsupported(interval, reason))
    }

    /// Parses amounts with units, such as `1 day 1.5h`. The default unit is the second.
    fn parse(text: &str) -> Option<Self> {
        let mut months = 0_i128;
        let mut ns = 0_i128;
        let text = text.to_lowercase();
        let mut words = text.split_whitespace().peekable();
        words.peek()?;

        while let Some(word) = words.next() {
            let (amount, unit) = match word.find(char::is_alphabetic) {
                Some(index) => word.split_at(index),
                None => (word, words.next().unwrap_or("s")),
            };
            let (whole, fraction) = amount.split_once('.').unwrap_or((amount, ""));
            let scale = 10_i128.checked_pow(u32::try_from(fraction.len()).ok()?)?;
            let mut scaled: i128 = format!("{whole}{fraction}").parse().ok()?;

            let unit_ns = match unit {
                "y" | "yr" | "yrs" | "year" | "years" | "mon" | "mons" | "month" | "months" => {
                    scaled = scaled.checked_mul(if unit.starts_with('y') { 12 } else { 1 })?;
                    months = months.checked_add(scaled / scale)?;
                    // As in PostgreSQL, a fraction of a month is a fraction of 30 days.
                    scaled %= scale;
                    30 * DAY_NS
                }
                "w" | "week" | "weeks" => 7 * DAY_NS,
                "d" | "day" | "days" => DAY_NS,
                "h" | "hr" | "hrs" | "hour" | "hours" => 3600 * SECOND_NS,
                "m" | "min" | "mins" | "minute" | "minutes" => 60 * SECOND_NS,
                "s" | "sec" | "secs" | "second" | "seconds" => SECOND_NS,
                "ms" | "msec" | "msecs" | "msecond" | "mseconds" | "millisecond" | "milliseconds" => {
                    MILLISECOND_NS
                }
                "us" | "usec" | "usecs" | "usecond" | "useconds" | "microsecond" | "microseconds" => 1000,
                "nanosecond" | "nanoseconds" => 1,
                _ => return None,
            };
            ns = ns.checked_add(scaled.checked_mul(unit_ns)? / scale)?;
        }

        match (months, ns) {
            (0, _) if ns % MILLISECOND_NS == 0 => {
                i64::try_from(ns / MILLISECOND_NS).ok().map(Self::Milliseconds)
            }
            (_, 0) => i64::try_from(months).ok().map(Self::Months),
            _ => None,
        }
    }

    pub(super) fn negate(self) -> Self {
        match self {
            Self::Milliseconds(ms) => Self::Milliseconds(ms.saturating_neg()),
            Self::Months(months) => Self::Months(months.saturating_neg()),
        }
    }

    pub(super) fn is_positive(self) -> bool {
        matches!(self, Self::Milliseconds(1..) | Self::Months(1..))
    }
}

impl fmt::Display for Interval {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Months(months) => write!(f, "{months} months"),
            Self::Milliseconds(ms) => {
                let units = [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1000)];
                let (unit, length) =
                    units.into_iter().find(|(_, length)| ms % length == 0).unwrap_or(("ms", 1));
                write!(f, "{}{unit}", ms / length)
            }
        }
    }
}

fn read_amount(expr: &Expr) -> Option<String> {
    match expr {
        Expr::Value(value) => match &value.value {
            ast::Value::Number(number, _) => Some(number.clone()),
            other => read_string(other).map(str::to_owned),
        },
        Expr::UnaryOp { op: UnaryOperator::Plus, expr } => read_amount(expr),
        Expr::UnaryOp { op: UnaryOperator::Minus, expr } => Some(format!("-{}", read_amount(expr)?)),
        _ => None,
    }
}

pub(super) fn read_string(value: &ast::Value) -> Option<&str> {
    match value {
        ast::Value::SingleQuotedString(text)
        | ast::Value::DoubleQuotedString(text)
        | ast::Value::EscapedStringLiteral(text)
        | ast::Value::NationalStringLiteral(text)
        | ast::Value::UnicodeStringLiteral(text) => Some(text),
        ast::Value::DollarQuotedString(text) => Some(&text.value),
        _ => None,
    }
}

/// Spells a number without exponent and leading zeros, so that it is exact.
pub(super) fn to_plain_number(number: &str) -> Option<String> {
    let (mantissa, exponent) = number.split_once(['e', 'E']).unwrap_or((number, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let digits: i128 = format!("{whole}{fraction}").parse().ok()?;
    let exponent = exponent.parse::<isize>().ok()?.checked_sub_unsigned(fraction.len())?;
    let places = exponent.unsigned_abs();
    if places > MAX_EXACT_EXPONENT {
        return None;
    }

    if exponent >= 0 {
        return Some(format!("{digits}{}", "0".repeat(places)));
    }
    let padded = format!("{:0width$}", digits.unsigned_abs(), width = places + 1);
    let (whole, fraction) = padded.split_at(padded.len() - places);
    Some(format!("{}{whole}.{fraction}", if digits < 0 { "-" } else { "" }))
}

/// Adds midnight and the UTC offset to a timestamp that lacks them.
pub(super) fn to_utc_timestamp(text: &str) -> String {
    match text.get(10..) {
        None | Some("") => format!("{text} 00:00Z"),
        Some(time) if time.contains(['Z', 'z', '+', '-']) || time.ends_with("UTC") => text.to_owned(),
        Some(_) => format!("{text}Z"),
    }
}

pub(super) fn read_type(data_type: &DataType) -> Result<Type, JobError> {
    Ok(match data_type {
        DataType::Text
        | DataType::String(_)
        | DataType::Char(_)
        | DataType::Varchar(_)
        | DataType::Nvarchar(_)
        | DataType::CharVarying(_)
        | DataType::CharacterVarying(_)
        | DataType::JSON => Type::Text,
        DataType::Int(_)
        | DataType::Integer(_)
        | DataType::Int4(_)
        | DataType::BigInt(_)
        | DataType::Int8(_) => Type::Int,
        // Other scales would require rounding.
        DataType::Decimal(size) | DataType::Numeric(size)
            if matches!(
                size,
                ExactNumberInfo::None
                    | ExactNumberInfo::PrecisionAndScale(18, 6)
                    | ExactNumberInfo::PrecisionAndScale(38, 10)
            ) =>
        {
            Type::Decimal
        }
        DataType::Double(ExactNumberInfo::None)
        | DataType::Float(ExactNumberInfo::None)
        | DataType::DoublePrecision
        | DataType::Float8 => Type::Float,
        DataType::Boolean | DataType::Bool => Type::Bool,
        DataType::Timestamp(None | Some(3..=9), _) => Type::Time,
        other => {
            let reason = "supported types are TEXT, BIGINT, DECIMAL (without precision), DOUBLE, BOOLEAN and TIMESTAMP";
            return Err(unsupported(other, reason));
        }
    })
}
