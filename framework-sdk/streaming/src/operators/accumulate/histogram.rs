//! Exact histograms: how often each value occurred. Percentiles and the mode are read from them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Overflow;
use crate::language::job::{AggregateFunction, AggregateParameters};
use crate::language::time::DAY_US;
use crate::language::value::{Interval, Value, divide_rounded};

/// Fractions are computed in these parts, so that 0.07 of 100 values is exactly seven of them.
const FRACTION_PARTS: u128 = 1_000_000_000_000_000;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Histogram(BTreeMap<Value, u64>);

impl Histogram {
    pub(super) fn add(&mut self, value: &Value, count: u64) -> Result<(), Overflow> {
        match self.0.get_mut(value) {
            Some(total) => *total = total.checked_add(count).ok_or(Overflow)?,
            None => _ = self.0.insert(value.clone(), count),
        }
        Ok(())
    }

    pub(super) fn merge(&mut self, other: &Self) -> Result<(), Overflow> {
        other.0.iter().try_for_each(|(value, count)| self.add(value, *count))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn values(&self) -> impl ExactSizeIterator<Item = &Value> {
        self.0.keys()
    }

    /// Returns a percentile or the mode. Exact numbers were added in units of `1 / scale`.
    pub(super) fn result(
        &self,
        function: AggregateFunction,
        parameters: &AggregateParameters,
        scale: i128,
    ) -> Option<Value> {
        let mut entries: Vec<(&Value, u64)> = self.0.iter().map(|(value, count)| (value, *count)).collect();
        if function == AggregateFunction::Mode {
            join_equal(&mut entries);
        }
        if parameters.descending {
            entries.reverse();
        }

        let count: u128 = entries.iter().map(|(_, count)| u128::from(*count)).sum();
        match function {
            AggregateFunction::PercentileCont => {
                let position = to_parts(parameters.fraction).checked_mul(count.checked_sub(1)?)?;
                let low = find_nth(&entries, position / FRACTION_PARTS)?;
                let high = find_nth(&entries, position.div_ceil(FRACTION_PARTS))?;
                interpolate(low, high, (position % FRACTION_PARTS).cast_signed(), scale)
            }
            AggregateFunction::PercentileDisc => {
                find_nth(&entries, locate_percentile(parameters.fraction, count)?).cloned()
            }
            // Of equal maxima, `max_by_key` returns the last.
            _ => entries.iter().rev().max_by_key(|(_, count)| *count).map(|(value, _)| (*value).clone()),
        }
    }
}

/// Returns the index of the first of `count` values whose position reaches `fraction`.
pub(super) fn locate_percentile(fraction: f64, count: u128) -> Option<u128> {
    Some(to_parts(fraction).checked_mul(count)?.div_ceil(FRACTION_PARTS).saturating_sub(1))
}

fn to_parts(fraction: f64) -> u128 {
    (fraction * FRACTION_PARTS as f64).round() as u128
}

/// Counts the spellings of one value, such as `1 day` and `24:00:00`, under the first of them.
fn join_equal(entries: &mut Vec<(&Value, u64)>) {
    if !matches!(entries.first(), Some((Value::Interval(_) | Value::Json(_), _))) {
        return;
    }

    let mut joined = BTreeMap::new();
    for (value, count) in entries.drain(..) {
        let entry = joined.entry(value.to_match_key()).or_insert((value, 0_u64));
        entry.1 = entry.1.saturating_add(count);
    }
    entries.extend(joined.into_values());
}

/// Returns the value at `index`, counted from 0 and with repetitions.
fn find_nth<'a>(entries: &[(&'a Value, u64)], mut index: u128) -> Option<&'a Value> {
    for (value, count) in entries {
        match index.checked_sub((*count).into()) {
            Some(rest) => index = rest,
            None => return Some(value),
        }
    }
    None
}

/// Returns the value that is `parts` of [`FRACTION_PARTS`] on the way from `low` to `high`.
fn interpolate(low: &Value, high: &Value, parts: i128, scale: i128) -> Option<Value> {
    let whole = FRACTION_PARTS.cast_signed();
    let fraction = parts as f64 / whole as f64;
    let between =
        |low: i128, high: i128| Some(low + divide_rounded((high - low).checked_mul(parts)?, whole)?);
    let exact = |low: i128, high: i128| {
        let step = high.checked_sub(low)? as f64 * parts as f64 / whole as f64;
        Value::float((low as f64 + step) / scale as f64)
    };

    match (low, high) {
        (Value::Int(low), Value::Int(high)) => exact((*low).into(), (*high).into()),
        (Value::Decimal(low), Value::Decimal(high))
        | (Value::ScaledDecimal { units: low, .. }, Value::ScaledDecimal { units: high, .. }) => {
            exact(*low, *high)
        }
        (Value::Float(low), Value::Float(high)) => {
            let step = high.get() - low.get();
            // The difference of two floats may be out of range.
            Value::float(low.get() + step * fraction)
                .or_else(|| Value::float(low.get() * (1.0 - fraction) + high.get() * fraction))
        }
        (Value::Interval(_), _) if low == high => Some(low.clone()),
        (Value::Interval(low), Value::Interval(high)) => {
            let micros = between(low.span_micros(), high.span_micros())?;
            let days = i32::try_from(micros / i128::from(DAY_US)).ok()?;
            Some(Value::Interval(Interval::new(0, days, (micros % i128::from(DAY_US)) as i64)))
        }
        _ => between(low.epoch_micros()?, high.epoch_micros()?)?.try_into().ok().map(Value::TimeMicros),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn compute(function: AggregateFunction, fraction: f64, descending: bool, values: &[i64]) -> String {
        let mut histogram = Histogram::default();
        values.iter().for_each(|value| histogram.add(&Value::Int(*value), 1).unwrap());
        let parameters = AggregateParameters { fraction, descending, ..AggregateParameters::default() };
        histogram.result(function, &parameters, 1).map_or("none".to_owned(), |value| value.to_text().into())
    }

    #[test]
    fn percentiles_count_repeated_values() {
        use AggregateFunction::{Mode, PercentileCont, PercentileDisc};
        let hundred: Vec<i64> = (1..=100).collect();
        for (function, fraction, descending, values, expected) in [
            (PercentileCont, 0.5, false, &[4, 1, 1, 10][..], "2.5"),
            (PercentileCont, 0.0, false, &[4, 1, 1, 10], "1.0"),
            (PercentileCont, 1.0, false, &[4, 1, 1, 10], "10.0"),
            (PercentileCont, 0.25, true, &[4, 1, 1, 10], "5.5"),
            (PercentileCont, 0.5, false, &[], "none"),
            (PercentileDisc, 0.5, false, &[4, 1, 1, 10], "1"),
            (PercentileDisc, 0.5, true, &[4, 1, 1, 10], "4"),
            (PercentileDisc, 0.0, false, &[4, 1], "1"),
            (PercentileDisc, 0.07, false, &hundred, "7"),
            (PercentileDisc, 0.5, false, &[], "none"),
            (Mode, 0.0, false, &[3, 2, 2, 3, 1], "2"),
            (Mode, 0.0, true, &[3, 2, 2, 3, 1], "3"),
        ] {
            assert_eq!(compute(function, fraction, descending, values), expected, "{function:?} {fraction}");
        }
    }
}
