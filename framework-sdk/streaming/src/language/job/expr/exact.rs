//! Numbers between the steps of an expression, which are neither rounded nor limited as a column's values are.
//!
//! A number is a ratio of two 128-bit integers for as long as it fits, which is exact and needs no allocation. Beyond
//! that it is a decimal of [`MAX_DIGITS`] significant digits, with an exponent of at most [`MAX_EXPONENT`].

use std::cmp::Ordering;

use bigdecimal::{BigDecimal, RoundingMode, ToPrimitive, Zero};

use super::term::{Arithmetic, Uncomputable};
use crate::language::value::{self, DECIMAL_DIGITS, Value};

const MAX_DIGITS: i64 = 100;
const MAX_EXPONENT: i64 = 1000;
/// The significant digits in the text of a quotient that does not end.
const QUOTIENT_TEXT_DIGITS: i64 = 20;
/// The digits of a float that a conversion keeps, as in PostgreSQL. Further ones are mostly binary rounding errors.
const FLOAT_DIGITS: usize = 15;
const MAX_TEXT_BYTES: usize = 4096;
const MILLION: i128 = 1_000_000;
/// From here on, those digits would not reach the sixth place.
const LARGE_FLOAT: f64 = 1e9;

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Exact {
    Ratio(Ratio),
    Wide(Box<BigDecimal>),
}

/// A fraction with a positive denominator. It is reduced only if it would otherwise overflow.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Ratio {
    numerator: i128,
    denominator: i128,
}

#[derive(Clone, Copy)]
pub(super) enum Rounding {
    HalfAwayFromZero,
    TowardZero,
    Floor,
    Ceiling,
}

impl Ratio {
    #[inline]
    fn apply(self, operation: Arithmetic, other: Self) -> Option<Self> {
        if operation == Arithmetic::Multiply {
            let numerator = self.numerator.checked_mul(other.numerator)?;
            return Some(Self { numerator, denominator: self.denominator.checked_mul(other.denominator)? });
        }

        let (left, right) = self.align(other)?;
        if operation == Arithmetic::Divide {
            return Some(Self {
                numerator: left.checked_mul(right.signum())?,
                denominator: right.checked_abs()?,
            });
        }

        let is_aligned = self.denominator == other.denominator;
        let denominator = self.denominator.checked_mul(if is_aligned { 1 } else { other.denominator })?;
        let numerator = match operation {
            Arithmetic::Add => left.checked_add(right)?,
            Arithmetic::Subtract => left.checked_sub(right)?,
            _ => left.checked_rem(right)?,
        };
        Some(Self { numerator, denominator })
    }

    /// Returns both numerators over a common denominator.
    #[inline]
    fn align(self, other: Self) -> Option<(i128, i128)> {
        if self.denominator == other.denominator {
            return Some((self.numerator, other.numerator));
        }
        Some((self.numerator.checked_mul(other.denominator)?, other.numerator.checked_mul(self.denominator)?))
    }

    fn reduce(self) -> Self {
        let divisor = find_gcd(self.numerator.unsigned_abs(), self.denominator.unsigned_abs());
        let divisor = i128::try_from(divisor).unwrap_or(1);
        Self { numerator: self.numerator / divisor, denominator: self.denominator / divisor }
    }

    fn round(self, digits: i64, rounding: Rounding) -> Option<Self> {
        let unit = 10_i128.checked_pow(digits.unsigned_abs().try_into().ok()?)?;
        let divide = |dividend: i128, divisor: i128| match rounding {
            Rounding::HalfAwayFromZero => value::divide_rounded(dividend, divisor),
            Rounding::TowardZero => Some(dividend / divisor),
            Rounding::Floor => Some(dividend.div_euclid(divisor)),
            Rounding::Ceiling => Some(-dividend.checked_neg()?.div_euclid(divisor)),
        };

        if digits < 0 {
            let units = divide(self.numerator, self.denominator.checked_mul(unit)?)?;
            return Some(Self { numerator: units.checked_mul(unit)?, denominator: 1 });
        }

        let numerator = match self.numerator.checked_mul(unit) {
            Some(scaled) => divide(scaled, self.denominator)?,
            // A product of several decimals has such a denominator.
            None if self.denominator % unit == 0 => divide(self.numerator, self.denominator / unit)?,
            None => return None,
        };
        Some(Self { numerator, denominator: unit })
    }
}

impl Exact {
    pub(super) const fn whole(numerator: i128) -> Self {
        Self::Ratio(Ratio { numerator, denominator: 1 })
    }

    pub(super) const fn from_millionths(numerator: i128) -> Self {
        Self::Ratio(Ratio { numerator, denominator: MILLION })
    }

    /// `denominator` must be positive.
    pub(super) const fn from_ratio(numerator: i128, denominator: i128) -> Self {
        Self::Ratio(Ratio { numerator, denominator })
    }

    /// Converts a number. Returns `None` for any other value.
    #[inline]
    pub(super) fn from_value(value: &Value) -> Option<Self> {
        match value {
            Value::Int(number) => Some(Self::whole((*number).into())),
            Value::Decimal(millionths) => Some(Self::from_millionths(*millionths)),
            Value::ScaledDecimal { scale, units } => {
                Some(Self::from_ratio(*units, 10_i128.pow((*scale).into())))
            }
            Value::Float(float) if float.get().abs() >= LARGE_FLOAT => Self::parse(&value.to_text()),
            Value::Float(float) => Self::from_small_float(float.get()),
            _ => None,
        }
    }

    fn from_small_float(float: f64) -> Option<Self> {
        let text = format!("{float:.*e}", FLOAT_DIGITS - 1);
        let (mantissa, exponent) = text.split_once('e')?;
        let places = (FLOAT_DIGITS - 1).checked_add_signed(-exponent.parse::<isize>().ok()?)?;
        let Some(denominator) = 10_i128.checked_pow(places.try_into().ok()?) else {
            return Self::parse(&text);
        };
        Some(Self::Ratio(Ratio { numerator: mantissa.replacen('.', "", 1).parse().ok()?, denominator }))
    }

    pub(super) fn power_of_ten(exponent: i32) -> Result<Self, Uncomputable> {
        match u32::try_from(exponent).ok().and_then(|exponent| 10_i128.checked_pow(exponent)) {
            Some(power) => Ok(Self::whole(power)),
            None => Self::whole(10).raise(exponent),
        }
    }

    /// Parses a number such as `-1.25e3`.
    pub(super) fn parse(text: &str) -> Option<Self> {
        if let Some(millionths) = value::parse_decimal(text) {
            return Some(Self::from_millionths(millionths));
        }

        let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
        let digits = mantissa.strip_prefix(['-', '+']).unwrap_or(mantissa).replacen('.', "", 1);
        let is_valid = (1..=MAX_TEXT_BYTES).contains(&digits.len())
            && digits.bytes().all(|byte| byte.is_ascii_digit())
            && exponent.parse::<i16>().is_ok();
        if !is_valid {
            return None;
        }
        Self::from_wide(text.parse().ok()?).ok()
    }

    /// Returns a text from which [`Self::decode`] restores the same number.
    pub(super) fn encode(&self) -> String {
        match self {
            Self::Ratio(Ratio { numerator, denominator }) => format!("{numerator}/{denominator}"),
            Self::Wide(wide) => wide.to_scientific_notation(),
        }
    }

    pub(super) fn decode(text: &str) -> Option<Self> {
        let Some((numerator, denominator)) = text.split_once('/') else { return Self::parse(text) };
        Some(Self::Ratio(Ratio {
            numerator: numerator.parse().ok()?,
            denominator: denominator.parse().ok()?,
        }))
    }

    /// Applies the bounds, and returns to a ratio where that is possible.
    fn from_wide(mut wide: BigDecimal) -> Result<Self, Uncomputable> {
        let exponent = wide.order_of_magnitude();
        if wide.is_zero() || exponent < -MAX_EXPONENT {
            return Ok(Self::whole(0));
        }
        if exponent > MAX_EXPONENT {
            return Err(Uncomputable::OutOfRange);
        }

        let max_places = MAX_DIGITS - 1 - exponent;
        if wide.fractional_digit_count() > max_places {
            wide = wide.with_scale_round(max_places, RoundingMode::HalfUp);
        }

        let (digits, places) = wide.as_bigint_and_scale();
        let unit = u32::try_from(places).ok().and_then(|places| 10_i128.checked_pow(places));
        Ok(match digits.to_i128().zip(unit) {
            Some((numerator, denominator)) => Self::Ratio(Ratio { numerator, denominator }),
            None => Self::Wide(Box::new(wide)),
        })
    }

    fn to_wide(&self) -> BigDecimal {
        match self {
            Self::Ratio(ratio) => BigDecimal::from(ratio.numerator) / BigDecimal::from(ratio.denominator),
            Self::Wide(wide) => (**wide).clone(),
        }
    }

    /// Returns -1, 0 or 1.
    pub(super) fn sign(&self) -> i128 {
        match self {
            Self::Ratio(ratio) => ratio.numerator.signum(),
            Self::Wide(wide) => (**wide).cmp(&BigDecimal::zero()) as i128,
        }
    }

    pub(super) fn abs(&self) -> Result<Self, Uncomputable> {
        self.apply(Arithmetic::Multiply, &Self::whole(self.sign()))
    }

    #[inline]
    pub(super) fn apply(&self, operation: Arithmetic, other: &Self) -> Result<Self, Uncomputable> {
        if matches!(operation, Arithmetic::Divide | Arithmetic::Remainder) && other.sign() == 0 {
            return Err(Uncomputable::DivisionByZero);
        }
        if let (Self::Ratio(left), Self::Ratio(right)) = (self, other)
            && let Some(result) = left.apply(operation, *right)
        {
            return Ok(Self::Ratio(result));
        }
        self.apply_after_overflow(operation, other)
    }

    #[cold]
    fn apply_after_overflow(&self, operation: Arithmetic, other: &Self) -> Result<Self, Uncomputable> {
        if let (Self::Ratio(left), Self::Ratio(right)) = (self, other)
            && let Some(result) = left.reduce().apply(operation, right.reduce())
        {
            return Ok(Self::Ratio(result));
        }

        let left = self.to_wide();
        let right = other.to_wide();
        Self::from_wide(match operation {
            Arithmetic::Add => left + right,
            Arithmetic::Subtract => left - right,
            Arithmetic::Multiply => left * right,
            Arithmetic::Divide => left / right,
            Arithmetic::Remainder => left % right,
        })
    }

    /// Raises the number to a whole power, by repeated squaring.
    pub(super) fn raise(&self, exponent: i32) -> Result<Self, Uncomputable> {
        let base = if exponent < 0 { Self::whole(1).apply(Arithmetic::Divide, self)? } else { self.clone() };
        let exponent = exponent.unsigned_abs();

        let mut result = Self::whole(1);
        for bit in (0..u32::BITS - exponent.leading_zeros()).rev() {
            result = result.apply(Arithmetic::Multiply, &result)?;
            if (exponent >> bit) & 1 == 1 {
                result = result.apply(Arithmetic::Multiply, &base)?;
            }
        }
        Ok(result)
    }

    pub(super) fn compare(&self, other: &Self) -> Ordering {
        if let (Self::Ratio(left), Self::Ratio(right)) = (self, other)
            && let Some((left, right)) = left.align(*right)
        {
            return left.cmp(&right);
        }
        self.to_wide().cmp(&other.to_wide())
    }

    /// Rounds to `digits` places after the point, or before it if they are negative.
    pub(super) fn round(&self, digits: i64, rounding: Rounding) -> Result<Self, Uncomputable> {
        if let Self::Ratio(ratio) = self
            && let Some(rounded) =
                ratio.round(digits, rounding).or_else(|| ratio.reduce().round(digits, rounding))
        {
            return Ok(Self::Ratio(rounded));
        }

        let mode = match rounding {
            Rounding::HalfAwayFromZero => RoundingMode::HalfUp,
            Rounding::TowardZero => RoundingMode::Down,
            Rounding::Floor => RoundingMode::Floor,
            Rounding::Ceiling => RoundingMode::Ceiling,
        };
        let limit = MAX_EXPONENT + MAX_DIGITS;
        Self::from_wide(self.to_wide().with_scale_round(digits.clamp(-limit, limit), mode))
    }

    /// Returns the number in millionths, rounded half away from zero.
    #[inline]
    pub(super) fn to_millionths(&self) -> Option<i128> {
        match self {
            Self::Ratio(Ratio { numerator, denominator: MILLION }) => Some(*numerator),
            _ => self.to_units(DECIMAL_DIGITS.into()),
        }
    }

    /// Returns the number in millionths, if that needs neither rounding nor wide arithmetic.
    pub(super) fn to_whole_millionths(&self) -> Option<i128> {
        let Self::Ratio(ratio) = self else { return None };
        if ratio.denominator == MILLION {
            return Some(ratio.numerator);
        }

        // A product of several decimals has large terms, whatever its value.
        let ratio = if ratio.numerator.checked_mul(MILLION).is_some() { *ratio } else { ratio.reduce() };
        let scaled = ratio.numerator.checked_mul(MILLION)?;
        let millionths = scaled / ratio.denominator;
        (millionths * ratio.denominator == scaled).then_some(millionths)
    }

    /// Returns the nearest integer.
    pub(super) fn to_i64(&self) -> Option<i64> {
        match self {
            Self::Ratio(Ratio { numerator, denominator: 1 }) => (*numerator).try_into().ok(),
            _ => self.to_units(0)?.try_into().ok(),
        }
    }

    /// Returns the number in units of its last place, rounded half away from zero.
    pub(super) fn to_units(&self, places: i64) -> Option<i128> {
        if let Self::Ratio(ratio) = self
            && let Some(rounded) = ratio.round(places, Rounding::HalfAwayFromZero)
        {
            return Some(rounded.numerator);
        }
        self.to_wide().with_scale_round(places, RoundingMode::HalfUp).into_bigint_and_scale().0.to_i128()
    }

    /// Returns the number if it is an integer.
    pub(super) fn to_whole(&self) -> Option<i64> {
        self.to_i64().filter(|whole| self.compare(&Self::whole((*whole).into())).is_eq())
    }

    /// Returns the nearest double, which may be infinite.
    pub(super) fn to_f64(&self) -> f64 {
        let is_exact = |number: i128| number.unsigned_abs() < 1 << f64::MANTISSA_DIGITS;
        if let Self::Ratio(ratio) = self {
            let is_small = |ratio: &Ratio| is_exact(ratio.numerator) && is_exact(ratio.denominator);
            let in_millionths =
                || self.to_whole_millionths().map(|numerator| Ratio { numerator, denominator: MILLION });
            let small = Some(*ratio)
                .filter(is_small)
                .or_else(|| in_millionths().filter(is_small))
                .or_else(|| Some(ratio.reduce()).filter(is_small));
            if let Some(small) = small {
                return small.numerator as f64 / small.denominator as f64;
            }
        }
        self.to_wide().to_scientific_notation().parse().unwrap_or(f64::NAN)
    }

    /// Returns the digits without an exponent, and without zeros at the end of a fraction.
    pub(super) fn to_text(&self) -> String {
        if let Some(millionths) = self.to_whole_millionths() {
            return Value::Decimal(millionths).to_text().into_owned();
        }

        let mut wide = self.to_wide().normalized();
        let exponent = wide.order_of_magnitude();
        if wide.fractional_digit_count() + exponent > MAX_DIGITS - QUOTIENT_TEXT_DIGITS {
            let places = (QUOTIENT_TEXT_DIGITS - 1 - exponent).max(DECIMAL_DIGITS.into());
            wide = wide.with_scale_round(places, RoundingMode::HalfUp).normalized();
        }
        wide.to_plain_string()
    }
}

/// Returns the greatest common divisor.
pub(super) fn find_gcd(mut left: u128, mut right: u128) -> u128 {
    while right != 0 {
        left %= right;
        std::mem::swap(&mut left, &mut right);
    }
    left
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const OPERATIONS: [Arithmetic; 5] = [
        Arithmetic::Add,
        Arithmetic::Subtract,
        Arithmetic::Multiply,
        Arithmetic::Divide,
        Arithmetic::Remainder,
    ];

    #[test]
    fn digits_and_exponents_are_bounded() {
        let third = Exact::decode("1/3").unwrap();
        assert_eq!(third.to_text(), "0.33333333333333333333");
        assert_eq!(third.raise(i32::MAX).unwrap().sign(), 0);
        assert_eq!(third.raise(i32::MIN), Err(Uncomputable::OutOfRange));

        let Ok(Exact::Wide(long)) = Exact::parse("1.000001").unwrap().raise(1000) else { panic!() };
        assert_eq!(long.digits(), 100);
        for text in ["", ".", "1e99999", "1e1001", "1_0", "NaN", "1.2.3", "--1"] {
            assert_eq!(Exact::parse(text), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn ratios_agree_with_wide_decimals(numbers in any::<[i128; 2]>(), shifts in any::<[u8; 2]>(), digits in -45i64..45) {
            let [left, right] = [0, 1].map(|at| Exact::from_millionths(numbers[at] >> (shifts[at] % 128)));
            let widen = |number: &Exact| Exact::Wide(Box::new(number.to_wide()));
            prop_assert_eq!(left.compare(&right), widen(&left).compare(&right));
            prop_assert!(Exact::decode(&widen(&left).encode()).unwrap().compare(&left).is_eq());

            for operation in OPERATIONS {
                for rounding in [Rounding::HalfAwayFromZero, Rounding::TowardZero, Rounding::Floor, Rounding::Ceiling] {
                    let compute = |left: &Exact| left.apply(operation, &right)?.round(digits, rounding);
                    prop_assert_eq!(compute(&left).map(|n| n.to_text()), compute(&widen(&left)).map(|n| n.to_text()));
                }
            }
        }
    }
}
