//! Exact first and second moments, for variance and standard deviation.
//!
//! The sums of the values and of their squares are integers of any length. The textbook formula then cancels nothing,
//! and the result is independent of the order of the values.

use bigdecimal::ToPrimitive;
use bigdecimal::num_bigint::BigInt;
use serde::{Deserialize, Serialize};

use super::Overflow;
use crate::language::job::AggregateFunction;
use crate::language::value::Value;

const FRACTION_BITS: u32 = 52;
/// Number of bits to which a quotient is computed, so that its square root has more than a float.
const QUOTIENT_BITS: i64 = 130;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Moments {
    count: u64,
    /// Each value is multiplied by two to this power, which makes it an integer.
    shift: u16,
    #[serde(with = "signed_bytes")]
    sum: BigInt,
    #[serde(with = "signed_bytes")]
    squares: BigInt,
}

impl Moments {
    pub(super) fn add(&mut self, value: &Value) -> Result<(), Overflow> {
        let (significand, exponent) = match value {
            Value::Int(v) => (i128::from(*v), 0),
            Value::Decimal(v) | Value::ScaledDecimal { units: v, .. } => (*v, 0),
            Value::Float(v) => decompose(v.get()),
            _ => return Ok(()),
        };
        self.count = self.count.checked_add(1).ok_or(Overflow)?;
        self.raise_shift(u16::try_from(-exponent).unwrap_or_default());

        let term = BigInt::from(significand) << (exponent + i32::from(self.shift));
        self.squares += &term * &term;
        self.sum += term;
        Ok(())
    }

    pub(super) fn merge(&mut self, other: &Self) -> Result<(), Overflow> {
        self.count = self.count.checked_add(other.count).ok_or(Overflow)?;
        self.raise_shift(other.shift);

        let bits = u32::from(self.shift - other.shift);
        self.sum += &other.sum << bits;
        self.squares += &other.squares << (2 * bits);
        Ok(())
    }

    pub(super) fn memory_bytes(&self) -> usize {
        size_of::<Self>() + ((self.sum.bits() + self.squares.bits()) / 8) as usize
    }

    /// Returns a variance or a standard deviation. The values were added in units of `1 / scale`.
    pub(super) fn result(&self, function: AggregateFunction, scale: i128) -> Result<Value, Overflow> {
        let is_sample = matches!(function, AggregateFunction::VarSamp | AggregateFunction::StddevSamp);
        let degrees_of_freedom = self.count.saturating_sub(is_sample.into());
        if degrees_of_freedom == 0 {
            return Ok(Value::Null);
        }

        let dividend = &self.squares * self.count - &self.sum * &self.sum;
        let divisor = BigInt::from(self.count) * degrees_of_freedom * scale * scale;
        // An even number, so that the root can halve it.
        let extra_bits = (QUOTIENT_BITS + divisor.bits().cast_signed() - dividend.bits().cast_signed()) & !1;
        let quotient = (dividend << extra_bits.max(0)) / (divisor << (-extra_bits).max(0));
        let quotient = BigInt::from(quotient.magnitude().clone());
        let exponent = -extra_bits - 2 * i64::from(self.shift);

        let result = if matches!(function, AggregateFunction::VarSamp | AggregateFunction::VarPop) {
            compose(&quotient, exponent)
        } else {
            compose(&quotient.sqrt(), exponent / 2)
        };
        result.and_then(Value::float).ok_or(Overflow)
    }

    fn raise_shift(&mut self, shift: u16) {
        if shift > self.shift {
            let bits = u32::from(shift - self.shift);
            self.sum <<= bits;
            self.squares <<= 2 * bits;
            self.shift = shift;
        }
    }
}

/// Returns the odd `n` and the `e` for which a finite float is `n · 2^e`, or two zeros.
fn decompose(value: f64) -> (i128, i32) {
    if value == 0.0 {
        return (0, 0);
    }

    let bits = value.abs().to_bits();
    // Subnormal numbers have the scale of exponent 1, without the implicit leading bit.
    let scale = (bits >> FRACTION_BITS).saturating_sub(1);
    let significand = bits - (scale << FRACTION_BITS);
    let zeros = significand.trailing_zeros();
    let odd = i128::from(significand >> zeros);
    (if value < 0.0 { -odd } else { odd }, scale as i32 + zeros.cast_signed() - 1074)
}

/// Returns `significand · 2^exponent`. It scales in steps, since the power alone may be out of range.
fn compose(significand: &BigInt, exponent: i64) -> Option<f64> {
    let mut value = significand.to_f64()?;
    let mut rest = i32::try_from(exponent).ok()?;
    while rest != 0 {
        let step = rest.clamp(-1000, 1000);
        value *= f64::from_bits(u64::from((step + 1023).unsigned_abs()) << FRACTION_BITS);
        rest -= step;
    }
    Some(value)
}

/// Stores an integer as its two's complement, least significant byte first.
mod signed_bytes {
    use bigdecimal::num_bigint::BigInt;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(super) fn serialize<S: Serializer>(number: &BigInt, serializer: S) -> Result<S::Ok, S::Error> {
        number.to_signed_bytes_le().serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<BigInt, D::Error> {
        Ok(BigInt::from_signed_bytes_le(&Vec::<u8>::deserialize(deserializer)?))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn collect(values: impl IntoIterator<Item = Value>) -> Moments {
        let mut moments = Moments::default();
        values.into_iter().for_each(|value| moments.add(&value).unwrap());
        moments
    }

    fn compute(function: AggregateFunction, values: &[f64]) -> Result<Option<f64>, Overflow> {
        let moments = collect(values.iter().filter_map(|value| Value::float(*value)));
        moments.result(function, 1).map(|value| value.to_f64())
    }

    #[test]
    fn a_large_mean_cancels_no_digit() {
        let offset = 1 << 62;
        let moments = collect([4, 7, 13, 16].map(|n| Value::Int(offset + n)));
        assert_eq!(moments.result(AggregateFunction::VarSamp, 1).unwrap().to_f64(), Some(30.0));
        assert_eq!(moments.result(AggregateFunction::VarPop, 10).unwrap().to_f64(), Some(0.225));

        let floats = [1e15 + 0.25, 1e15 + 0.75];
        assert_eq!(compute(AggregateFunction::StddevPop, &floats), Ok(Some(0.25)));
        assert_eq!(compute(AggregateFunction::StddevSamp, &[0.1; 7]), Ok(Some(0.0)));
    }

    #[test]
    fn extreme_floats_and_too_few_values_are_handled() {
        assert_eq!(compute(AggregateFunction::StddevPop, &[f64::MAX, f64::MIN]), Ok(Some(f64::MAX)));
        assert_eq!(compute(AggregateFunction::VarPop, &[f64::MAX, f64::MIN]), Err(Overflow));
        assert_eq!(compute(AggregateFunction::StddevPop, &[5e-324, -5e-324]), Ok(Some(5e-324)));
        assert_eq!(compute(AggregateFunction::VarSamp, &[1.5]), Ok(None));
        assert_eq!(compute(AggregateFunction::VarPop, &[1.5]), Ok(Some(0.0)));
        assert_eq!(compute(AggregateFunction::VarPop, &[]), Ok(None));
    }

    proptest! {
        #[test]
        fn merged_moments_equal_those_of_all_values(
            values in prop::collection::vec(prop_oneof![-1e9..1e9, -1e-9..1e-9, Just(0.0)], 0..12),
            cut in 0usize..12,
        ) {
            let values: Vec<Value> = values.into_iter().filter_map(Value::float).collect();
            let (head, tail) = values.split_at(cut.min(values.len()));
            let stored = postcard::to_vec(&collect(head.to_vec())).unwrap();
            let mut merged = collect(tail.to_vec());
            merged.merge(&postcard::from_bytes(&stored).unwrap()).unwrap();
            prop_assert_eq!(merged, collect(values));
        }
    }
}
