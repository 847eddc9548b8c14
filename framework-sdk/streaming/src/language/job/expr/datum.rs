//! The result of a part of an expression: a value, or a number that no column could hold without loss.

use std::borrow::Cow;
use std::cmp::Ordering;

use super::exact::Exact;
use super::{EvalError, OUT_OF_RANGE};
use crate::language::value::decimal::MAX_PRECISION;
use crate::language::value::{Type, Value, scaled_decimal};

#[derive(Clone, Debug)]
pub(super) enum Datum<'a> {
    /// Unlike a column, it may be JSON's `null`.
    Value(Cow<'a, Value>),
    /// A number, and its type, which is `int` or a decimal. An `int` takes this form only beyond 64 bits.
    Exact(Exact, Type),
}

impl From<Value> for Datum<'_> {
    #[inline]
    fn from(value: Value) -> Self {
        Self::Value(Cow::Owned(value))
    }
}

impl<'a> Datum<'a> {
    pub(super) const NULL: Self = Self::Value(Cow::Borrowed(&Value::Null));

    /// Returns a number of the type `kind`. That of an `int` must be whole.
    #[inline]
    pub(super) fn number(number: Exact, kind: Type) -> Self {
        if kind == Type::Int
            && let Some(int) = number.to_i64()
        {
            return Value::Int(int).into();
        }
        Self::Exact(number, kind)
    }

    pub(super) fn float(float: f64) -> Result<Self, EvalError> {
        Value::float(float).map(Self::from).ok_or(OUT_OF_RANGE)
    }

    #[inline]
    pub(super) fn as_value(&self) -> Option<&Value> {
        if let Self::Value(value) = self { Some(value) } else { None }
    }

    #[inline]
    pub(super) fn is_null(&self) -> bool {
        self.as_value().is_some_and(Value::is_null)
    }

    pub(super) fn is_nonzero(&self) -> bool {
        match self.as_value() {
            Some(float @ Value::Float(_)) => !float.is_fractional_zero(),
            _ => self.to_exact().is_some_and(|number| number.sign() != 0),
        }
    }

    pub(super) fn is_float(&self) -> bool {
        matches!(self.as_value(), Some(Value::Float(_)))
    }

    /// Returns `None` for anything but a number.
    #[inline]
    pub(super) fn to_exact(&self) -> Option<Exact> {
        match self {
            Self::Value(value) => Exact::from_value(value),
            Self::Exact(number, _) => Some(number.clone()),
        }
    }

    /// Returns `None` for anything but a number.
    #[inline]
    pub(super) fn to_f64(&self) -> Option<f64> {
        match self {
            Self::Value(value) => value.to_f64(),
            Self::Exact(number, _) => Some(number.to_f64()),
        }
    }

    /// Returns the text form, which is empty for null.
    pub(super) fn to_text(&self) -> Cow<'_, str> {
        match self {
            Self::Value(value) => value.to_text(),
            Self::Exact(number, _) => Cow::Owned(number.to_text()),
        }
    }

    pub(super) fn write_text(&self, out: &mut String) {
        match self {
            Self::Value(value) => value.write_text(out),
            Self::Exact(number, _) => out.push_str(&number.to_text()),
        }
    }

    pub(super) fn write_json(&self, out: &mut String) {
        match self {
            Self::Value(value) => value.write_json(out),
            Self::Exact(..) => self.write_text(out),
        }
    }

    /// Returns `None` if one side is null.
    #[inline]
    pub(super) fn compare(&self, other: &Datum<'_>) -> Option<Ordering> {
        match (self, other) {
            (Self::Value(left), Datum::Value(right)) => {
                (!left.is_null() && !right.is_null()).then(|| left.compare(right))
            }
            _ if self.is_float() || other.is_float() => self.to_f64()?.partial_cmp(&other.to_f64()?),
            _ => Some(self.to_exact()?.compare(&other.to_exact()?)),
        }
    }

    /// Returns the value for a column. This is the only place where a decimal is rounded without being asked for. Its
    /// magnitude must be below `limit` millionths, unless it has a declared scale.
    #[inline]
    pub(super) fn store(self, limit: i128) -> Result<Cow<'a, Value>, EvalError> {
        match self {
            Self::Value(value) if matches!(&*value, Value::Json(json) if json == "null") => {
                Ok(Cow::Borrowed(&Value::Null))
            }
            Self::Value(value) => Ok(value),
            Self::Exact(_, Type::Int) => Err(OUT_OF_RANGE),
            Self::Exact(number, kind @ scaled_decimal!()) => {
                let scale = kind.places().cast_signed();
                let value = number.to_units(scale.into()).and_then(|units| kind.to_decimal(units));
                value.map(Cow::Owned).ok_or(EvalError::Precision { precision: MAX_PRECISION, scale })
            }
            Self::Exact(number, _) => {
                let millionths =
                    number.to_millionths().filter(|millionths| (1 - limit..limit).contains(millionths));
                Ok(Cow::Owned(Value::Decimal(millionths.ok_or(EvalError::DecimalTooLarge)?)))
            }
        }
    }
}
