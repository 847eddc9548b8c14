//! Exact summation of floats in a sparse superaccumulator.
//!
//! Every finite float is an integer multiple of 2^-1074, so a sum is one long integer. It is rounded once, when the
//! result is read, and is therefore independent of the order of its terms.

use serde::{Deserialize, Serialize};

use super::accumulate::Overflow;

/// Distance between the weights of adjacent limbs. A term takes at most 68 bits, so a limb has room for 2^59 terms.
const LIMB_BITS: u32 = 16;
const LIMB_MASK: i128 = (1 << LIMB_BITS) - 1;
/// Enough digits for the carries out of any limb.
const DIGITS: usize = 256 + 8;
const FRACTION_BITS: u32 = 52;

/// The exact sum of finite floats.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FloatSum {
    /// Pairs `(index, n)` that stand for `n · 2^(16·index - 1074)`, sorted. Carries are not propagated.
    limbs: Vec<(u8, i128)>,
    count: u64,
}

impl FloatSum {
    pub(super) fn add(&mut self, value: f64) -> Result<(), Overflow> {
        let bits = value.abs().to_bits();
        // Subnormal numbers have the scale of exponent 1, without the implicit leading bit.
        let scale = (bits >> FRACTION_BITS).saturating_sub(1);
        let significand = i128::from(bits - (scale << FRACTION_BITS));
        let term = significand << (scale % u64::from(LIMB_BITS));
        self.count = self.count.checked_add(1).ok_or(Overflow)?;
        self.add_limb((scale / u64::from(LIMB_BITS)) as u8, if value < 0.0 { -term } else { term })
    }

    pub(super) fn merge(&mut self, other: &Self) -> Result<(), Overflow> {
        self.count = self.count.checked_add(other.count).ok_or(Overflow)?;
        other.limbs.iter().try_for_each(|(index, term)| self.add_limb(*index, *term))
    }

    /// Returns the float nearest to the sum, which is infinite if the sum is out of range.
    pub(super) fn sum(&self) -> f64 {
        self.divide(1)
    }

    /// Returns the float nearest to the mean, or `None` if there are no terms.
    pub(super) fn mean(&self) -> Option<f64> {
        (self.count > 0).then(|| self.divide(self.count))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.count == 0
    }

    pub(super) fn memory_bytes(&self) -> usize {
        size_of::<Self>() + size_of_val(self.limbs.as_slice())
    }

    fn add_limb(&mut self, index: u8, term: i128) -> Result<(), Overflow> {
        match self.limbs.binary_search_by_key(&index, |limb| limb.0) {
            Ok(at) => self.limbs[at].1 = self.limbs[at].1.checked_add(term).ok_or(Overflow)?,
            Err(at) => {
                self.limbs.reserve_exact(1);
                self.limbs.insert(at, (index, term));
            }
        }
        Ok(())
    }

    fn divide(&self, divisor: u64) -> f64 {
        match self.digits(1) {
            Some(digits) => round_quotient(&digits, divisor),
            None => self.digits(-1).map_or(0.0, |digits| -round_quotient(&digits, divisor)),
        }
    }

    /// Returns the sum times `sign` in base 2^16, least significant digit first, or `None` if that is negative.
    fn digits(&self, sign: i128) -> Option<[u16; DIGITS]> {
        let mut digits = [0; DIGITS];
        let mut carry = 0;
        let mut limbs = self.limbs.iter().peekable();
        for (index, digit) in digits.iter_mut().enumerate() {
            carry += limbs.next_if(|limb| usize::from(limb.0) == index).map_or(0, |limb| limb.1 * sign);
            *digit = (carry & LIMB_MASK) as u16;
            carry >>= LIMB_BITS;
        }
        (carry == 0).then_some(digits)
    }
}

/// Returns `digits · 2^-1074 / divisor`, rounded to the nearest float, ties to even.
fn round_quotient(digits: &[u16], divisor: u64) -> f64 {
    let divisor = u128::from(divisor);
    let mut quotient = 0u128;
    let mut remainder = 0u128;
    // Long division, until the quotient has more bits than a float.
    let mut unread = digits.iter().rposition(|digit| *digit != 0).map_or(0, |top| top + 1);
    while unread > 0 && quotient >> 64 == 0 {
        unread -= 1;
        remainder = (remainder << LIMB_BITS) | u128::from(digits[unread]);
        quotient = (quotient << LIMB_BITS) | (remainder / divisor);
        remainder %= divisor;
    }

    let excess_bits = (u128::BITS - quotient.leading_zeros()).saturating_sub(FRACTION_BITS + 1);
    let significand = quotient >> excess_bits;
    // The part that is cut off is `rest / unit` of the last place, plus the unread digits.
    let rest = (quotient - (significand << excess_bits)) * divisor + remainder;
    let unit = divisor << excess_bits;
    let breaks_tie = significand & 1 == 1 || digits[..unread].iter().any(|digit| *digit != 0);
    let rounds_up = 2 * rest > unit || (2 * rest == unit && breaks_tie);

    // The significand's leading bit, and a carry from rounding, add to the exponent field.
    let scale = unread as u128 * u128::from(LIMB_BITS) + u128::from(excess_bits);
    let bits = (scale << FRACTION_BITS) + significand + u128::from(rounds_up);
    f64::from_bits(bits.min(f64::INFINITY.to_bits().into()) as u64)
}

#[cfg(test)]
mod tests {
    use proptest::num::f64::{NEGATIVE, NORMAL, POSITIVE, SUBNORMAL, ZERO};
    use proptest::prelude::*;

    use super::*;

    fn total(terms: &[f64]) -> FloatSum {
        let mut sum = FloatSum::default();
        terms.iter().for_each(|term| sum.add(*term).unwrap());
        sum
    }

    fn floats() -> impl Strategy<Value = f64> {
        prop_oneof![POSITIVE | NEGATIVE | NORMAL | SUBNORMAL | ZERO, -9.0..9.0]
    }

    #[test]
    fn a_sum_is_rounded_only_once() {
        let half_ulp = f64::EPSILON / 2.0;
        assert_eq!(total(&[0.1; 10]).sum(), 1.0);
        assert_eq!(total(&[1e100, -1.0, -1e100]).sum(), -1.0);
        assert_eq!(total(&[1.0, half_ulp]).sum(), 1.0);
        assert_eq!(total(&[1.0, half_ulp, 5e-324]).sum(), 1.0 + f64::EPSILON);
        assert_eq!(total(&[f64::MAX, f64::MAX, f64::MIN]).sum(), f64::MAX);
        assert_eq!(total(&[f64::MAX; 3]).sum(), f64::INFINITY);
        assert_eq!(total(&[f64::MAX; 3]).mean(), Some(f64::MAX));
        assert_eq!((total(&[]).sum(), total(&[]).mean()), (0.0, None));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(1000))]
        /// A single IEEE 754 operation is correctly rounded, so the CPU is the reference.
        #[test]
        fn results_match_single_operations_despite_terms_that_cancel(
            (a, b) in (floats(), floats()),
            noise in prop::collection::vec(floats(), 0..6),
            divisor in prop_oneof![1u32..9, 1u32..],
        ) {
            let mut sum = total(&noise);
            sum.add(a).unwrap();
            sum.merge(&total(&noise.iter().rev().map(|term| -term).collect::<Vec<_>>())).unwrap();
            prop_assert_eq!(sum.divide(divisor.into()), a / f64::from(divisor));
            sum.add(b).unwrap();
            prop_assert_eq!(sum.sum(), a + b);
        }
    }
}
