//! The fast path of exact arithmetic: fractions of two 64-bit integers, which stay in registers.
//!
//! It gives up at anything else, such as a null, a function, an overflow or a division by zero. The general path then
//! computes the term, so only that one reports errors.

use std::num::NonZeroI64;

use super::datum::Datum;
use super::exact::Exact;
use super::term::{Arithmetic, Term};
use crate::language::value::{COMPUTED_LIMIT, DECIMAL_LIMIT, Type, Value};

const MILLION: u64 = 1_000_000;

/// A number whose denominator is positive. It is not reduced.
#[derive(Clone, Copy)]
pub(super) struct Fraction {
    numerator: i64,
    denominator: NonZeroI64,
}

impl Fraction {
    #[inline]
    fn new(numerator: i64, denominator: i64) -> Option<Self> {
        Some(Self { numerator, denominator: NonZeroI64::new(denominator)? })
    }

    #[inline]
    fn from_value(value: &Value) -> Option<Self> {
        match value {
            Value::Int(number) => Self::new(*number, 1),
            Value::Decimal(millionths) => Self::new((*millionths).try_into().ok()?, MILLION.cast_signed()),
            Value::ScaledDecimal { scale, units } => {
                Self::new((*units).try_into().ok()?, 10_i64.pow((*scale).into()))
            }
            _ => None,
        }
    }

    /// Returns the fraction that [`Self::carry`] has packed into `value`, if it has.
    #[inline]
    pub(super) fn unpack(value: &Value) -> Option<Self> {
        match value {
            Value::Decimal(bits) if *bits > 0 => Self::new(*bits as i64, (bits >> 64) as i64),
            _ => None,
        }
    }

    /// Returns the value for [`Term::Carried`]: a decimal if a column can hold it. Otherwise the denominator is packed
    /// above the numerator, which is beyond the range of every column.
    #[inline]
    pub(super) fn carry(self) -> Value {
        let denominator = i128::from(self.denominator.get());
        let millionths = self.to_units(MILLION);
        let is_whole = millionths.abs() < DECIMAL_LIMIT
            && millionths * denominator == i128::from(self.numerator) * i128::from(MILLION);
        let packed = (denominator << 64) | i128::from(self.numerator.cast_unsigned());
        Value::Decimal(if is_whole { millionths } else { packed })
    }

    /// Returns the value for a column of the type `kind`, if it fits.
    #[inline]
    pub(super) fn store(self, kind: Type) -> Option<Value> {
        if kind == Type::Int {
            return Some(Value::Int(self.numerator));
        }
        let millionths = self.to_units(MILLION);
        (millionths.abs() < COMPUTED_LIMIT).then_some(Value::Decimal(millionths))
    }

    #[inline]
    pub(super) fn to_datum(self, kind: Type) -> Datum<'static> {
        if kind == Type::Int {
            return Value::Int(self.numerator).into();
        }
        Datum::Exact(Exact::from_ratio(self.numerator.into(), self.denominator.get().into()), kind)
    }

    /// Returns the number in units of `1 / scale`, rounded half away from zero. `scale` must be at most 10^18.
    #[inline]
    pub(super) fn to_units(self, scale: u64) -> i128 {
        let denominator = self.denominator.get().cast_unsigned();
        if denominator == scale {
            return self.numerator.into();
        }

        let dividend =
            u128::from(self.numerator.unsigned_abs()) * u128::from(scale) + u128::from(denominator / 2);
        let units = (dividend / u128::from(denominator)).cast_signed();
        if self.numerator < 0 { -units } else { units }
    }

    #[inline]
    fn apply(self, operation: Arithmetic, other: Self) -> Option<Self> {
        let own = self.denominator.get();
        let theirs = other.denominator.get();
        if operation == Arithmetic::Multiply {
            return Self::new(self.numerator.checked_mul(other.numerator)?, own.checked_mul(theirs)?);
        }

        let is_aligned = own == theirs;
        let factor = if is_aligned { 1 } else { theirs };
        let left = self.numerator.checked_mul(factor)?;
        let right = other.numerator.checked_mul(if is_aligned { 1 } else { own })?;
        let numerator = match operation {
            Arithmetic::Divide => return Self::new(left.checked_mul(right.signum())?, right.checked_abs()?),
            Arithmetic::Add => left.checked_add(right)?,
            Arithmetic::Subtract => left.checked_sub(right)?,
            _ => left.checked_rem(right)?,
        };
        Self::new(numerator, own.checked_mul(factor)?)
    }
}

impl Term {
    /// Returns the value of an `int` or `decimal` term, if the fast path can compute it.
    #[inline]
    pub(super) fn compute_fraction(&self, row: &[Value]) -> Option<Fraction> {
        match self {
            Self::Column(index) => Fraction::from_value(row.get(*index)?),
            Self::Literal(value) => Fraction::from_value(value),
            _ => self.compute_fraction_of_branch(row),
        }
    }

    fn compute_fraction_of_branch(&self, row: &[Value]) -> Option<Fraction> {
        match self {
            Self::Exact { function, left, right, kind: kind @ (Type::Int | Type::Decimal) } => {
                let left = left.compute_fraction(row)?;
                let right = right.compute_fraction(row)?;
                match kind {
                    Type::Decimal => left.apply(*function, right),
                    _ if left.denominator.get() != 1 || right.denominator.get() != 1 => None,
                    _ => Fraction::new(function.apply_int(left.numerator, right.numerator).ok()?, 1),
                }
            }
            Self::Carried(index) => {
                let value = row.get(*index)?;
                Fraction::unpack(value).or_else(|| Fraction::from_value(value))
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn numbers() -> impl Strategy<Value = Value> {
        let number = (any::<i64>(), 0..64_u32).prop_map(|(bits, shift)| bits >> shift);
        (number, any::<bool>()).prop_map(|(number, is_int)| {
            if is_int { Value::Int(number) } else { Value::Decimal(i128::from(number) % DECIMAL_LIMIT) }
        })
    }

    fn operations() -> impl Strategy<Value = Arithmetic> {
        prop::sample::select(
            ["+", "-", "*", "/", "%"].map(|symbol| Arithmetic::from_symbol(symbol).unwrap()).to_vec(),
        )
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(5000))]

        #[test]
        fn the_fast_path_agrees_with_the_general_one(
            first in numbers(),
            steps in prop::collection::vec((operations(), numbers()), 1..4),
        ) {
            let mut is_int = matches!(first, Value::Int(_));
            let mut expected = Ok(Datum::from(first.clone()));
            let mut term = Term::Literal(first);
            for (function, operand) in steps {
                is_int &= matches!(operand, Value::Int(_));
                let kind = if is_int { Type::Int } else { Type::Decimal };
                expected = expected.and_then(|left| function.apply_exactly(&left, &operand.clone().into(), kind));
                term = Term::Exact { function, left: term.into(), right: Term::Literal(operand).into(), kind };
            }

            let stored = expected.clone().and_then(|datum| datum.store(COMPUTED_LIMIT));
            prop_assert_eq!(term.evaluate(&[]), stored.clone());
            if let (Ok(expected), false) = (expected, is_int) {
                let row = [term.carry(&[]).unwrap()];
                let precise = expected.to_exact().unwrap().to_units(18).map(Value::Decimal);
                prop_assert_eq!(Term::Carried(0).evaluate(&row), stored);
                prop_assert_eq!(Term::Carried(0).evaluate_precisely(&row).ok(), precise);
                prop_assert!(Term::Carried(0).compute(&row).unwrap().compare(&expected).unwrap().is_eq());
            }
        }
    }
}
