//! A histogram with a bounded number of log-linear buckets, from which percentiles are estimated.
//!
//! Values share a bucket if their doubles differ only in the last `shift` bits, so the error is relative to the value.
//! `shift` is the least at which the buckets are few enough. Unlike that of a t-digest, the state therefore depends
//! neither on the order of the values nor on how batches and slots divide them. The keys are a stored format.

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};

use super::Overflow;
use super::histogram::locate_percentile;
use crate::language::job::AggregateParameters;
use crate::language::time::DAY_US;
use crate::language::value::{Interval, Type, Value};

/// Enough for 64 buckets in each of 31 powers of two, and one for zero.
const MAX_BUCKETS: usize = 2048;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct QuantileSketch {
    shift: u8,
    /// In ascending order of their keys.
    #[serde(deserialize_with = "read_buckets")]
    buckets: Vec<Bucket>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Bucket {
    key: i64,
    count: u64,
    /// The least value, as [`to_ticks`] returns it.
    low: i128,
    high: i128,
}

impl Bucket {
    fn absorb(&mut self, other: &Self) -> Result<(), Overflow> {
        self.count = self.count.checked_add(other.count).ok_or(Overflow)?;
        self.low = self.low.min(other.low);
        self.high = self.high.max(other.high);
        Ok(())
    }

    fn widen(self, bits: u8) -> Self {
        Self { key: self.key.unbounded_shr(bits.into()), ..self }
    }

    /// Returns the value at `index`, as if all were evenly spaced.
    fn interpolate(&self, index: u128) -> Option<i128> {
        let steps = u128::from(self.count - 1).max(1);
        let width = self.high.abs_diff(self.low);
        self.low.checked_add_unsigned(width / steps * index + (width % steps * index + steps / 2) / steps)
    }
}

impl QuantileSketch {
    pub(super) fn add(&mut self, value: &Value) -> Result<(), Overflow> {
        let ticks = to_ticks(value).ok_or(Overflow)?;
        let double = if let Value::Float(float) = value { float.get() } else { ticks as f64 };
        let bucket =
            Bucket { key: to_ordered_bits(double), count: 1, low: ticks, high: ticks }.widen(self.shift);

        match self.buckets.binary_search_by_key(&bucket.key, |own| own.key) {
            Ok(position) => self.buckets[position].absorb(&bucket),
            Err(position) => {
                self.buckets.insert(position, bucket);
                self.enforce_limit()
            }
        }
    }

    pub(super) fn merge(&mut self, other: &Self) -> Result<(), Overflow> {
        let shift = self.shift.max(other.shift);
        let own = self.buckets.iter().map(|bucket| bucket.widen(shift - self.shift));
        let others = other.buckets.iter().map(|bucket| bucket.widen(shift - other.shift));
        let mut all: Vec<Bucket> = own.chain(others).collect();
        all.sort_by_key(|bucket| bucket.key);

        *self = Self { shift, buckets: join_equal_keys(all.into_iter())? };
        self.enforce_limit()
    }

    /// Returns the percentile of values of type `kind`, or `None` if it is out of range.
    pub(super) fn result(&self, parameters: &AggregateParameters, kind: Type) -> Option<Value> {
        let count: u128 = self.buckets.iter().map(|bucket| u128::from(bucket.count)).sum();
        let mut index = locate_percentile(parameters.fraction, count)?;
        if parameters.descending {
            index = count.saturating_sub(index + 1);
        }

        for bucket in &self.buckets {
            match index.checked_sub(bucket.count.into()) {
                Some(rest) => index = rest,
                None => return from_ticks(bucket.interpolate(index)?, kind),
            }
        }
        Some(Value::Null)
    }

    pub(super) fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.buckets.capacity() * size_of::<Bucket>()
    }

    fn enforce_limit(&mut self) -> Result<(), Overflow> {
        while self.buckets.len() > MAX_BUCKETS {
            self.shift = self.shift.checked_add(1).ok_or(Overflow)?;
            self.buckets = join_equal_keys(self.buckets.iter().map(|bucket| bucket.widen(1)))?;
        }
        self.buckets.shrink_to(MAX_BUCKETS);
        Ok(())
    }
}

fn join_equal_keys(sorted: impl Iterator<Item = Bucket>) -> Result<Vec<Bucket>, Overflow> {
    let mut joined: Vec<Bucket> = Vec::new();
    for bucket in sorted {
        match joined.last_mut() {
            Some(last) if last.key == bucket.key => last.absorb(&bucket)?,
            _ => joined.push(bucket),
        }
    }
    Ok(joined)
}

/// Returns an integer that is ordered as the double is.
fn to_ordered_bits(double: f64) -> i64 {
    let magnitude = double.abs().to_bits().cast_signed();
    if double < 0.0 { -magnitude } else { magnitude }
}

/// Returns a value as an integer with the same order.
fn to_ticks(value: &Value) -> Option<i128> {
    Some(match value {
        Value::Int(number) | Value::Time(number) | Value::TimeMicros(number) => (*number).into(),
        Value::Decimal(units) | Value::ScaledDecimal { units, .. } => *units,
        Value::Float(float) => to_ordered_bits(float.get()).into(),
        Value::Date(days) => (*days).into(),
        Value::Interval(interval) => interval.span_micros(),
        Value::Null | Value::Bool(_) | Value::Text(_) | Value::Json(_) => return None,
    })
}

fn from_ticks(ticks: i128, kind: Type) -> Option<Value> {
    let narrow = i64::try_from(ticks).ok();
    match kind {
        Type::Int => narrow.map(Value::Int),
        Type::Time => narrow.map(Value::Time),
        Type::TimeMicros => narrow.map(Value::TimeMicros),
        Type::Date => i32::try_from(ticks).ok().map(Value::Date),
        Type::Float => Value::float(f64::from_bits(narrow?.unsigned_abs()).copysign(ticks as f64)),
        Type::Interval => {
            let days = i32::try_from(ticks / i128::from(DAY_US)).ok()?;
            Some(Value::Interval(Interval::new(0, days, (ticks % i128::from(DAY_US)) as i64)))
        }
        Type::Decimal => Some(Value::Decimal(ticks)),
        _ => Some(Value::ScaledDecimal { scale: kind.declared_scale()?, units: ticks }),
    }
}

fn read_buckets<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Bucket>, D::Error> {
    let buckets = Vec::<Bucket>::deserialize(deserializer)?;
    let is_valid = buckets.len() <= MAX_BUCKETS
        && buckets.is_sorted_by(|left, right| left.key < right.key)
        && buckets.iter().all(|bucket| bucket.count > 0 && bucket.low <= bucket.high);
    if is_valid { Ok(buckets) } else { Err(D::Error::custom("a sketch has invalid buckets")) }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    fn build(values: &[Value]) -> QuantileSketch {
        let mut sketch = QuantileSketch::default();
        values.iter().for_each(|value| sketch.add(value).unwrap());
        sketch
    }

    fn find(sketch: &QuantileSketch, fraction: f64, kind: Type) -> Value {
        sketch.result(&AggregateParameters { fraction, ..AggregateParameters::default() }, kind).unwrap()
    }

    #[test]
    fn few_values_of_any_type_are_exact() {
        for (kind, texts) in [
            (Type::Int, ["-9223372036854775808", "0", "9223372036854775807"]),
            (Type::Float, ["-1.7e308", "-5e-324", "0.1"]),
            (Type::Decimal, ["-0.5", "0.000001", "7"]),
            (Type::Decimal2, ["1.01", "1.02", "1.03"]),
            (Type::Date, ["1960-01-01", "1970-01-01", "2024-02-29"]),
            (Type::Interval, ["-1 hour", "1 second", "2 days 3 hours"]),
        ] {
            let values = texts.map(|text| kind.parse(text).unwrap());
            assert_eq!([0.0, 0.5, 1.0].map(|fraction| find(&build(&values), fraction, kind)), values);
            assert_eq!(find(&build(&[]), 0.5, kind), Value::Null);
        }
    }

    #[test]
    fn the_error_and_the_size_are_bounded_however_the_values_are_divided() {
        for seed in 0..tepui_testkit::scale(2_u64, 50) {
            let mut rng = SmallRng::seed_from_u64(seed);
            let sign = if seed.is_multiple_of(2) { 1.0 } else { -1.0 };
            let draw = |_| Value::float(sign * 10_f64.powf(rng.random_range(-3.0..6.0))).unwrap();
            let mut values: Vec<Value> = (0..10_000).map(draw).collect();
            let whole = build(&values);

            values.sort();
            let mut merged = QuantileSketch::default();
            for part in values.chunks(rng.random_range(500..5000)).rev() {
                merged.merge(&build(part)).unwrap();
            }
            assert!(merged == whole, "seed {seed}");
            assert!(whole.memory_bytes().max(merged.memory_bytes()) < 97 << 10);

            for percent in 1..=100_u8 {
                let exact = values[usize::from(percent) * 100 - 1].to_f64().unwrap();
                let found = find(&whole, f64::from(percent) / 100.0, Type::Float).to_f64().unwrap();
                assert!((found / exact - 1.0).abs() <= 1.0 / 64.0, "seed {seed}: {found} for {exact}");
            }
        }
    }
}
