//! Column types and values: a closed set of exact types, with parsing from text into a [`Value`] and formatting.
//!
//! There is no floating point, because a float sum depends on the order of its terms, and a batch that is rerun on
//! other executors must give the same bytes.

use std::cmp::Ordering;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::time;

/// Number of decimal places in a decimal.
pub(crate) const DECIMAL_DIGITS: u32 = 6;
const DECIMAL_ONE: i128 = 1_000_000;
/// Bound on the magnitude of a decimal's integer part. It leaves room to sum 2^60 decimals in an `i128`.
const DECIMAL_WHOLE_LIMIT: i128 = 1_000_000_000_000;
/// Exclusive bound on the magnitude of a decimal, in millionths.
pub(crate) const DECIMAL_LIMIT: i128 = DECIMAL_WHOLE_LIMIT * DECIMAL_ONE;

/// The type of a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Type {
    Text,
    Int,
    Decimal,
    Bool,
    /// Milliseconds since the Unix epoch, formatted as RFC 3339.
    Time,
}

impl Type {
    /// The type names that a job file may use.
    pub const NAMES: [&'static str; 5] = ["text", "int", "decimal", "bool", "time"];

    /// Returns the type with this name in a job file.
    pub fn from_name(name: &str) -> Option<Self> {
        Some(match name {
            "text" => Self::Text,
            "int" => Self::Int,
            "decimal" => Self::Decimal,
            "bool" => Self::Bool,
            "time" => Self::Time,
            _ => return None,
        })
    }

    /// Parses one field. Returns `None` if the text is not a valid value of this type.
    pub(crate) fn parse(self, text: &str) -> Option<Value> {
        match self {
            Self::Text => Some(Value::Text(text.to_owned())),
            Self::Int => text.trim().parse().ok().map(Value::Int),
            Self::Decimal => parse_decimal(text.trim()).map(Value::Decimal),
            Self::Bool => match text.trim() {
                "true" | "TRUE" | "True" | "1" => Some(Value::Bool(true)),
                "false" | "FALSE" | "False" | "0" => Some(Value::Bool(false)),
                _ => None,
            },
            Self::Time => time::parse_rfc3339_ms(text.trim()).map(Value::Time),
        }
    }
}

impl fmt::Display for Type {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Text => "text",
            Self::Int => "int",
            Self::Decimal => "decimal",
            Self::Bool => "bool",
            Self::Time => "time",
        })
    }
}

/// One value. Its ordering, with nulls first, determines the row order in output files and state.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Value {
    Null,
    Bool(bool),
    Int(i64),
    /// In millionths.
    Decimal(i128),
    /// Milliseconds since the Unix epoch.
    Time(i64),
    Text(String),
}

impl Value {
    pub(crate) fn is_null(&self) -> bool {
        matches!(self, Self::Null)
    }

    /// Returns a number in millionths, `None` for anything else.
    pub(crate) fn millionths(&self) -> Option<i128> {
        match self {
            Self::Int(v) => Some(i128::from(*v) * DECIMAL_ONE),
            Self::Decimal(v) => Some(*v),
            _ => None,
        }
    }

    /// Compares two values. Unlike `Ord`, it compares integers and decimals numerically with each other.
    pub(crate) fn compare(&self, other: &Self) -> Ordering {
        match (self, other) {
            (Self::Int(_), Self::Decimal(_)) | (Self::Decimal(_), Self::Int(_)) => {
                self.millionths().cmp(&other.millionths())
            }
            _ => self.cmp(other),
        }
    }

    /// Appends the text form, which is empty for null.
    pub(crate) fn write_text(&self, out: &mut String) {
        match self {
            Self::Null => {}
            Self::Bool(v) => out.push_str(if *v { "true" } else { "false" }),
            Self::Int(v) => out.push_str(itoa::Buffer::new().format(*v)),
            Self::Decimal(v) => write_decimal(*v, out),
            Self::Time(v) => time::write_rfc3339_ms(*v, out),
            Self::Text(v) => out.push_str(v),
        }
    }

    /// Copies `other` into `self`, reusing the allocation of a text if it is large enough.
    pub(crate) fn assign(&mut self, other: &Self) {
        match (self, other) {
            (Self::Text(text), Self::Text(other)) => text.clone_from(other),
            (value, other) => *value = other.clone(),
        }
    }

    /// Converts to `to`, through the text form if there is no direct conversion. Returns `None` if the value does not
    /// fit.
    pub(crate) fn cast(&self, to: Type) -> Option<Self> {
        Some(match (self, to) {
            (Self::Null, _) => Self::Null,
            (Self::Bool(v), Type::Bool) => Self::Bool(*v),
            (Self::Int(v), Type::Int) => Self::Int(*v),
            (Self::Int(v), Type::Decimal) => {
                let whole = i128::from(*v);
                if whole.abs() >= DECIMAL_WHOLE_LIMIT {
                    return None;
                }
                Self::Decimal(whole * DECIMAL_ONE)
            }
            (Self::Int(v), Type::Time) => Self::Time(*v),
            (Self::Decimal(v), Type::Decimal) => Self::Decimal(*v),
            (Self::Decimal(v), Type::Int) if v % DECIMAL_ONE == 0 => {
                Self::Int(i64::try_from(v / DECIMAL_ONE).ok()?)
            }
            (Self::Decimal(_), Type::Int) => return None,
            (Self::Time(v), Type::Time) => Self::Time(*v),
            (Self::Time(v), Type::Int) => Self::Int(*v),
            (Self::Text(v), Type::Text) => Self::Text(v.clone()),
            (other, to) => {
                let mut text = String::new();
                other.write_text(&mut text);
                return to.parse(&text);
            }
        })
    }
}

/// Parses a decimal with at most [`DECIMAL_DIGITS`] digits after the point, into millionths.
pub(crate) fn parse_decimal(text: &str) -> Option<i128> {
    let (negative, digits) = match text.strip_prefix('-') {
        Some(rest) => (true, rest),
        None => (false, text.strip_prefix('+').unwrap_or(text)),
    };
    let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
    let all_digits = |s: &str| s.bytes().all(|b| b.is_ascii_digit());
    if (whole.is_empty() && fraction.is_empty())
        || !all_digits(whole)
        || !all_digits(fraction)
        || fraction.len() > DECIMAL_DIGITS as usize
    {
        return None;
    }
    let whole: i128 = if whole.is_empty() { 0 } else { whole.parse().ok()? };
    if whole >= DECIMAL_WHOLE_LIMIT {
        return None;
    }
    let mut millionths = 0;
    for index in 0..DECIMAL_DIGITS as usize {
        let digit = fraction.as_bytes().get(index).map_or(0, |b| i128::from(b - b'0'));
        millionths = millionths * 10 + digit;
    }
    let value = whole * DECIMAL_ONE + millionths;
    Some(if negative { -value } else { value })
}

fn write_decimal(value: i128, out: &mut String) {
    if value < 0 {
        out.push('-');
    }
    let magnitude = value.unsigned_abs();
    let one = DECIMAL_ONE.unsigned_abs();
    let mut digits = itoa::Buffer::new();
    // Only a sum needs the slower 128-bit formatting.
    out.push_str(match u64::try_from(magnitude / one) {
        Ok(whole) => digits.format(whole),
        Err(_) => digits.format(magnitude / one),
    });
    if !magnitude.is_multiple_of(one) {
        // The leading 1 preserves the fraction's leading zeros.
        let padded = u64::try_from(one + magnitude % one).unwrap_or_default();
        out.push('.');
        out.push_str(digits.format(padded)[1..].trim_end_matches('0'));
    }
}

/// Returns `sum / count` in millionths, rounded half away from zero. `sum` is in units of `1 / scale`.
pub(crate) fn average_millionths(sum: i128, scale: i128, count: u64) -> Option<i128> {
    divide_rounded(sum.checked_mul(DECIMAL_ONE)?, i128::from(count).checked_mul(scale)?)
}

/// Returns `dividend / divisor`, rounded half away from zero. Returns `None` on division by zero or overflow.
pub(crate) fn divide_rounded(dividend: i128, divisor: i128) -> Option<i128> {
    let quotient = dividend.checked_div(divisor)?;
    let remainder = (dividend % divisor).unsigned_abs();
    if remainder < divisor.unsigned_abs().div_ceil(2) {
        return Some(quotient);
    }
    quotient.checked_add(if (dividend < 0) == (divisor < 0) { 1 } else { -1 })
}

/// Returns the scale of a type's integer representation: one million for decimals, otherwise one.
pub(crate) fn scale_of(kind: Type) -> i128 {
    if kind == Type::Decimal { DECIMAL_ONE } else { 1 }
}

/// A named, typed column.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Column {
    pub name: String,
    #[serde(rename = "type")]
    pub kind: Type,
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn text_of(value: &Value) -> String {
        let mut out = String::new();
        value.write_text(&mut out);
        out
    }

    #[test]
    fn decimals_keep_six_digits_and_reject_more() {
        for (text, value, back) in [
            ("0", 0, "0"),
            ("-0.5", -500_000, "-0.5"),
            ("12.345678", 12_345_678, "12.345678"),
            (".25", 250_000, "0.25"),
            ("+7.", 7_000_000, "7"),
            ("1.000001", 1_000_001, "1.000001"),
        ] {
            assert_eq!(parse_decimal(text), Some(value), "{text}");
            assert_eq!(text_of(&Value::Decimal(value)), back);
        }
        for text in ["", ".", "-", "1.2345678", "1e3", "NaN", "1 2", "--1", "1000000000000"] {
            assert_eq!(parse_decimal(text), None, "{text}");
        }
    }

    #[test]
    fn averages_round_half_away_from_zero() {
        assert_eq!(average_millionths(1, 1, 3), Some(333_333));
        assert_eq!(average_millionths(2, 1, 3), Some(666_667));
        assert_eq!(average_millionths(-2, 1, 3), Some(-666_667));
        assert_eq!(average_millionths(1, 1, 2_000_000), Some(1));
        assert_eq!(average_millionths(-1, 1, 2_000_000), Some(-1));
        assert_eq!(average_millionths(5, 1, 0), None);
    }

    #[test]
    fn casts_reject_values_that_do_not_fit() {
        assert_eq!(Value::Text("17".into()).cast(Type::Int), Some(Value::Int(17)));
        assert_eq!(Value::Text("x".into()).cast(Type::Int), None);
        assert_eq!(Value::Decimal(1_500_000).cast(Type::Int), None);
        assert_eq!(Value::Int(3).cast(Type::Decimal), Some(Value::Decimal(3_000_000)));
        assert_eq!(Value::Int(i64::MAX).cast(Type::Decimal), None);
        assert_eq!(Value::Null.cast(Type::Time), Some(Value::Null));
        assert_eq!(Value::Int(0).cast(Type::Text), Some(Value::Text("0".into())));
    }

    proptest! {
        #[test]
        fn number_formatting_matches_std(whole in any::<i64>(), large in any::<i128>(), bits in 0u32..128) {
            prop_assert_eq!(text_of(&Value::Int(whole)), whole.to_string());
            let value = large >> bits;
            let (sign, magnitude) = (if value < 0 { "-" } else { "" }, value.unsigned_abs());
            let padded = format!("{sign}{}.{:06}", magnitude / 1_000_000, magnitude % 1_000_000);
            let expected = padded.trim_end_matches('0').trim_end_matches('.');
            prop_assert_eq!(text_of(&Value::Decimal(value)), expected);
        }

        #[test]
        fn decimal_text_round_trips(value in -999_999_999_999_999_999i128..999_999_999_999_999_999) {
            prop_assert_eq!(parse_decimal(&text_of(&Value::Decimal(value))), Some(value));
        }

        #[test]
        fn parsing_never_panics(text in "\\PC{0,30}") {
            for name in Type::NAMES {
                let kind = Type::from_name(name).expect("listed");
                let _ = kind.parse(&text);
            }
        }
    }
}
