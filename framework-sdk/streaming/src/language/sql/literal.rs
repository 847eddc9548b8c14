//! SQL literals and type names, and their spelling in a job file.

use std::fmt;

use sqlparser::ast::{self, CharacterLength, DataType, ExactNumberInfo, Expr, UnaryOperator};

use super::bound_expr::Node;
use super::unsupported;
use crate::language::job::expr::cast::CastTarget;
use crate::language::job::{JobError, Rules};
use crate::language::value::{self, Type};

const MILLISECOND_NS: i128 = 1_000_000;
const SECOND_NS: i128 = 1000 * MILLISECOND_NS;
const DAY_NS: i128 = 86_400 * SECOND_NS;
/// With a larger exponent, a number can only be a float.
const MAX_EXACT_EXPONENT: usize = 38;

/// An `INTERVAL` literal that can be the length of a window. It is displayed as a job file duration.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Interval {
    Milliseconds(i64),
    Months(i64),
}

impl Interval {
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

/// Spells a duration so that it keeps its days apart from its hours, which differ in a zone.
pub(super) fn spell_days_apart(span: value::Interval) -> Option<String> {
    let days = i64::from(span.days);
    let ms = span.micros / 1000;
    if days.signum() * ms.signum() < 0 || span.months != 0 {
        return None;
    }

    let sign = if days < 0 || ms < 0 { "-" } else { "" };
    let rest = match ms.abs() {
        ms if ms % 3_600_000 == 0 => format!("{}h", ms / 3_600_000),
        ms => Interval::Milliseconds(ms).to_string(),
    };
    Some(match (days.abs(), ms) {
        (0, _) => format!("{sign}{rest}"),
        (days, 0) => format!("{sign}{days}d"),
        (days, _) => format!("{sign}{days}d{rest}"),
    })
}

pub(super) fn bind_interval(interval: &ast::Interval) -> Result<Node, JobError> {
    let parsed = match interval {
        ast::Interval {
            value,
            leading_field,
            leading_precision: None,
            last_field: None,
            fractional_seconds_precision: None,
        } => read_amount(value).and_then(|amount| match leading_field {
            Some(unit) => parse_interval(&format!("{amount} {unit}")),
            None => parse_interval(&amount),
        }),
        _ => None,
    };
    let reason = "expected amounts with units, such as INTERVAL '10 minutes'; for a column, write n * INTERVAL '1 day'";
    parsed.ok_or_else(|| unsupported(interval, reason))
}

pub(super) fn parse_interval(text: &str) -> Option<Node> {
    let mut fixed = Interval::parse(text);
    let value = value::Interval::parse(text).or_else(|| value::Interval::parse(&fixed?.to_string()))?;

    let micros = value.span_micros();
    if fixed.is_none() && value.months == 0 && micros % 1000 == 0 {
        fixed = i64::try_from(micros / 1000).ok().map(Interval::Milliseconds);
    }
    Some(Node::Span { value, fixed })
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

/// Returns the type of a column that a function returns.
pub(super) fn read_type(data_type: &DataType) -> Result<Type, JobError> {
    let target = read_cast_target(data_type)?;
    Ok(target.find_finer_type().or(target.to_released(None, Rules::V2)).unwrap_or(target.kind))
}

pub(super) fn read_cast_target(data_type: &DataType) -> Result<CastTarget, JobError> {
    let name = match data_type {
        DataType::Char(size)
        | DataType::Character(size)
        | DataType::Varchar(size)
        | DataType::Nvarchar(size)
        | DataType::CharVarying(size)
        | DataType::CharacterVarying(size) => match size {
            Some(CharacterLength::IntegerLength { length, .. }) if i32::try_from(*length).is_ok() => {
                format!("varchar({length})")
            }
            _ => return Ok(Type::Text.into()),
        },
        DataType::Decimal(size) | DataType::Numeric(size) | DataType::Dec(size) => format!("decimal{size}"),
        DataType::Timestamp(Some(digits), _) => format!("timestamp({digits})"),
        DataType::JSON => "json".to_owned(),
        other => return read_plain_type(other).map(CastTarget::from),
    };
    CastTarget::parse(&name).map_err(|_| unsupported(data_type, "this size is not supported"))
}

fn read_plain_type(data_type: &DataType) -> Result<Type, JobError> {
    Ok(match data_type {
        DataType::Text | DataType::String(_) => Type::Text,
        DataType::SmallInt(_)
        | DataType::Int2(_)
        | DataType::Int(_)
        | DataType::Integer(_)
        | DataType::Int4(_)
        | DataType::BigInt(_)
        | DataType::Int8(_) => Type::Int,
        DataType::Double(ExactNumberInfo::None)
        | DataType::Float(ExactNumberInfo::None | ExactNumberInfo::Precision(_))
        | DataType::DoublePrecision
        | DataType::Real
        | DataType::Float4
        | DataType::Float8 => Type::Float,
        DataType::Boolean | DataType::Bool => Type::Bool,
        DataType::Timestamp(..) => Type::Time,
        DataType::Date => Type::Date,
        DataType::Interval { fields: None, precision: None } => Type::Interval,
        DataType::JSONB => Type::Json,
        other => {
            let types =
                "TEXT, VARCHAR(n), BIGINT, DECIMAL(p,s), DOUBLE, BOOLEAN, DATE, TIMESTAMP, INTERVAL and JSON";
            return Err(unsupported(other, format!("supported types are {types}")));
        }
    })
}
