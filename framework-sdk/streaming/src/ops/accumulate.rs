//! Accumulators for the aggregate functions. They are exact, and independent of the order of merging.

use serde::{Deserialize, Serialize};

use crate::job::{AggregateFunction, AggregateValue};
use crate::value::{self, Type, Value};

/// A sum overflowed 128 bits.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("a sum is out of range")]
pub struct Overflow;

/// The partial result of one aggregate function.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Accumulator {
    Count(u64),
    /// In the column's unit: ones for integers, millionths for decimals.
    Sum(i128),
    Min(Value),
    Max(Value),
    Avg {
        sum: i128,
        count: u64,
    },
}

impl Accumulator {
    /// Returns the accumulator for no values.
    pub(crate) fn empty(function: AggregateFunction) -> Self {
        match function {
            AggregateFunction::Count => Self::Count(0),
            AggregateFunction::Sum => Self::Sum(0),
            AggregateFunction::Min => Self::Min(Value::Null),
            AggregateFunction::Max => Self::Max(Value::Null),
            AggregateFunction::Avg => Self::Avg { sum: 0, count: 0 },
        }
    }

    /// Adds one value; nulls are ignored. `None` stands for the record itself, as in a plain count.
    pub(crate) fn add(&mut self, value: Option<&Value>) -> Result<(), Overflow> {
        if value.is_some_and(Value::is_null) {
            return Ok(());
        }
        let addend = match value {
            Some(Value::Int(v)) => i128::from(*v),
            Some(Value::Decimal(v)) => *v,
            _ => 0,
        };
        match self {
            Self::Count(count) => *count = count.checked_add(1).ok_or(Overflow)?,
            Self::Sum(sum) => *sum = sum.checked_add(addend).ok_or(Overflow)?,
            Self::Avg { sum, count } => {
                *sum = sum.checked_add(addend).ok_or(Overflow)?;
                *count = count.checked_add(1).ok_or(Overflow)?;
            }
            Self::Min(min) => update_min(min, value),
            Self::Max(max) => update_max(max, value),
        }
        Ok(())
    }

    /// Merges another accumulator of the same function.
    pub(crate) fn merge(&mut self, other: &Self) -> Result<(), Overflow> {
        match (self, other) {
            (Self::Count(a), Self::Count(b)) => *a = a.checked_add(*b).ok_or(Overflow)?,
            (Self::Sum(a), Self::Sum(b)) => *a = a.checked_add(*b).ok_or(Overflow)?,
            (Self::Avg { sum, count }, Self::Avg { sum: b, count: n }) => {
                *sum = sum.checked_add(*b).ok_or(Overflow)?;
                *count = count.checked_add(*n).ok_or(Overflow)?;
            }
            (Self::Min(a), Self::Min(b)) => update_min(a, Some(b)),
            (Self::Max(a), Self::Max(b)) => update_max(a, Some(b)),
            // The topology hash rules out state from a different aggregation. If some gets through, fail rather than
            // ignore it.
            _ => return Err(Overflow),
        }
        Ok(())
    }

    /// Returns the final result.
    pub(crate) fn result(&self, spec: &AggregateValue) -> Value {
        let kind = spec.column.as_ref().map_or(Type::Int, |c| c.kind);
        match self {
            Self::Count(count) => Value::Int(i64::try_from(*count).unwrap_or(i64::MAX)),
            Self::Sum(sum) if kind == Type::Decimal => Value::Decimal(*sum),
            Self::Sum(sum) => match i64::try_from(*sum) {
                Ok(sum) => Value::Int(sum),
                // A sum beyond 64 bits is returned as a decimal, which prints the same digits.
                Err(_) => sum.checked_mul(value::scale_of(Type::Decimal)).map_or(Value::Null, Value::Decimal),
            },
            Self::Min(value) | Self::Max(value) => value.clone(),
            Self::Avg { sum, count } => value::average_millionths(*sum, value::scale_of(kind), *count)
                .map_or(Value::Null, Value::Decimal),
        }
    }
}

fn update_min(min: &mut Value, value: Option<&Value>) {
    if let Some(value) = value
        && !value.is_null()
        && (min.is_null() || value < min)
    {
        *min = value.clone();
    }
}

fn update_max(max: &mut Value, value: Option<&Value>) {
    if let Some(value) = value
        && !value.is_null()
        && (max.is_null() || value > max)
    {
        *max = value.clone();
    }
}
