//! Accumulators for the aggregate functions. They are exact, and independent of the order of merging, except that
//! `first` and `last` break ties in time by that order.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::float_sum::FloatSum;
use crate::language::job::{AggregateFunction, AggregateValue};
use crate::language::value::{self, Type, Value};

/// A sum overflowed 128 bits, or the range of a float.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("a sum is out of range")]
pub struct Overflow;

/// The partial result of one aggregate function. State files store the index of the variant.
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
    /// The sum or average of floats.
    Floats(Box<FloatSum>),
    Distinct(BTreeSet<Value>),
    /// A time and a value. They are boxed so that the other variants do not grow.
    First(Option<Box<(i64, Value)>>),
    Last(Option<Box<(i64, Value)>>),
}

impl Accumulator {
    /// Returns the accumulator for no values.
    pub(crate) fn empty(spec: &AggregateValue) -> Self {
        match spec.function {
            AggregateFunction::Sum | AggregateFunction::Avg if spec.output == Type::Float => {
                Self::Floats(Box::default())
            }
            AggregateFunction::Count => Self::Count(0),
            AggregateFunction::Sum => Self::Sum(0),
            AggregateFunction::Min => Self::Min(Value::Null),
            AggregateFunction::Max => Self::Max(Value::Null),
            AggregateFunction::Avg => Self::Avg { sum: 0, count: 0 },
            AggregateFunction::CountDistinct => Self::Distinct(BTreeSet::new()),
            AggregateFunction::First => Self::First(None),
            AggregateFunction::Last => Self::Last(None),
        }
    }

    /// Adds one value; nulls are ignored. `None` stands for the record itself, as in a plain count.
    pub(crate) fn add(&mut self, value: Option<&Value>, time_ms: i64) -> Result<(), Overflow> {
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
            Self::Floats(sum) => sum.add(value.and_then(Value::to_f64).unwrap_or_default())?,
            Self::Distinct(values) => {
                if let Some(value) = value {
                    insert_distinct(values, value);
                }
            }
            Self::First(first) if first.as_ref().is_none_or(|first| time_ms < first.0) => {
                assign_timed(first, time_ms, value)
            }
            Self::Last(last) if last.as_ref().is_none_or(|last| time_ms >= last.0) => {
                assign_timed(last, time_ms, value)
            }
            Self::First(_) | Self::Last(_) => {}
        }
        Ok(())
    }

    /// Merges an accumulator of the same function, whose records come later in the input.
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
            (Self::Floats(a), Self::Floats(b)) => a.merge(b)?,
            (Self::Distinct(a), Self::Distinct(b)) => {
                for value in b.iter() {
                    insert_distinct(a, value);
                }
            }
            (a @ Self::First(_), Self::First(b)) | (a @ Self::Last(_), Self::Last(b)) => {
                if let Some((time_ms, value)) = b.as_deref() {
                    a.add(Some(value), *time_ms)?;
                }
            }
            // The topology hash rules out state from a different aggregation. If some gets through, fail rather than
            // ignore it.
            _ => return Err(Overflow),
        }
        Ok(())
    }

    /// Returns an estimate of the memory that the accumulator points to.
    pub(super) fn heap_bytes(&self) -> usize {
        let text = |value: &Value| if let Value::Text(text) = value { text.len() } else { 0 };
        match self {
            Self::Min(value) | Self::Max(value) => text(value),
            Self::Floats(sum) => sum.memory_bytes(),
            // A B-tree node has room for 11 values, and all but the root are at least half full.
            Self::Distinct(values) => {
                (2 * values.len()).max(11) * size_of::<Value>() + values.iter().map(text).sum::<usize>()
            }
            Self::First(Some(timed)) | Self::Last(Some(timed)) => size_of_val(&**timed) + text(&timed.1),
            _ => 0,
        }
    }

    /// Returns the final result.
    pub(crate) fn result(&self, spec: &AggregateValue) -> Result<Value, Overflow> {
        let kind = spec.column.as_ref().map_or(Type::Int, |c| c.kind);
        Ok(match self {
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
            Self::Floats(sum) if spec.function == AggregateFunction::Sum => {
                Value::float(sum.sum()).ok_or(Overflow)?
            }
            Self::Floats(sum) => sum.mean().and_then(Value::float).unwrap_or(Value::Null),
            Self::Distinct(values) => Value::Int(i64::try_from(values.len()).unwrap_or(i64::MAX)),
            Self::First(timed) | Self::Last(timed) => {
                timed.as_ref().map_or(Value::Null, |timed| timed.1.clone())
            }
        })
    }
}

fn insert_distinct(values: &mut BTreeSet<Value>, value: &Value) {
    if !values.contains(value) {
        values.insert(value.clone());
    }
}

fn assign_timed(timed: &mut Option<Box<(i64, Value)>>, time_ms: i64, value: Option<&Value>) {
    let Some(value) = value else { return };
    let timed = timed.get_or_insert_with(|| Box::new((time_ms, Value::Null)));
    timed.0 = time_ms;
    timed.1.assign(value);
}

fn update_min(min: &mut Value, value: Option<&Value>) {
    if let Some(value) = value
        && !value.is_null()
        && (min.is_null() || value < min)
    {
        min.assign(value);
    }
}

fn update_max(max: &mut Value, value: Option<&Value>) {
    if let Some(value) = value
        && !value.is_null()
        && (max.is_null() || value > max)
    {
        max.assign(value);
    }
}
