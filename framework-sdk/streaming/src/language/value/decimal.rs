//! Decimals with a declared scale: their types, and exact parsing of up to 38 digits.

use super::number::split_digits;
use super::{DECIMAL_DIGITS, Type, Value};

/// The most that Parquet's and Avro's readers accept, and that 128 bits hold.
pub(crate) const MAX_PRECISION: u32 = 38;
pub(crate) const MAX_SCALE: u32 = 18;
/// Exclusive bound on the magnitude of a decimal, in units of its last place.
const UNITS_LIMIT: u128 = 10_u128.pow(MAX_PRECISION);

/// The pattern for every type with a declared scale.
macro_rules! scaled_decimal {
    () => {
        Type::Decimal0
            | Type::Decimal1
            | Type::Decimal2
            | Type::Decimal3
            | Type::Decimal4
            | Type::Decimal5
            | Type::Decimal6
            | Type::Decimal7
            | Type::Decimal8
            | Type::Decimal9
            | Type::Decimal10
            | Type::Decimal11
            | Type::Decimal12
            | Type::Decimal13
            | Type::Decimal14
            | Type::Decimal15
            | Type::Decimal16
            | Type::Decimal17
            | Type::Decimal18
    };
}
pub(crate) use scaled_decimal;

/// Indexed by scale.
const SCALED_TYPES: [Type; MAX_SCALE as usize + 1] = [
    Type::Decimal0,
    Type::Decimal1,
    Type::Decimal2,
    Type::Decimal3,
    Type::Decimal4,
    Type::Decimal5,
    Type::Decimal6,
    Type::Decimal7,
    Type::Decimal8,
    Type::Decimal9,
    Type::Decimal10,
    Type::Decimal11,
    Type::Decimal12,
    Type::Decimal13,
    Type::Decimal14,
    Type::Decimal15,
    Type::Decimal16,
    Type::Decimal17,
    Type::Decimal18,
];

impl Type {
    /// Returns the decimal with that many places, or with as many as there can be.
    pub(crate) fn with_scale(scale: u32) -> Self {
        SCALED_TYPES[scale.min(MAX_SCALE) as usize]
    }

    /// Returns the `s` of `decimal(p,s)`, and `None` for any other type.
    #[inline]
    pub fn declared_scale(self) -> Option<u8> {
        matches!(self, scaled_decimal!()).then(|| self as u8 - Self::Decimal0 as u8)
    }

    /// Returns whether this is `decimal`, with or without a declared scale.
    #[inline]
    pub fn is_decimal(self) -> bool {
        matches!(self, Self::Decimal | scaled_decimal!())
    }

    /// Returns the type that a column has within an expression, where a decimal has any number of places.
    #[inline]
    pub(crate) fn without_scale(self) -> Self {
        if self.is_decimal() { Self::Decimal } else { self }
    }

    /// Returns the places of a decimal, and 0 for any other type.
    #[inline]
    pub(crate) fn places(self) -> u32 {
        match self {
            Self::Decimal => DECIMAL_DIGITS.unsigned_abs(),
            _ => self.declared_scale().map_or(0, u32::from),
        }
    }

    /// Returns the value of this decimal type that has `units` of its last place, unless it has too many digits.
    pub(crate) fn to_decimal(self, units: i128) -> Option<Value> {
        (units.unsigned_abs() < UNITS_LIMIT).then(|| match self.declared_scale() {
            Some(scale) => Value::ScaledDecimal { scale, units },
            None => Value::Decimal(units),
        })
    }
}

impl Value {
    #[inline]
    pub(crate) fn is_decimal_zero(&self) -> bool {
        matches!(self, Self::Decimal(0) | Self::ScaledDecimal { units: 0, .. })
    }

    /// Returns whether this is a decimal or float 0, which may stand for a number that was too small.
    #[inline]
    pub(crate) fn is_fractional_zero(&self) -> bool {
        self.is_decimal_zero() || matches!(self, Self::Float(float) if float.get() == 0.0)
    }

    /// Returns the floor of an exact number, and the rest with the most places. A common scale could overflow.
    pub(super) fn split_at_point(&self) -> Option<(i128, i128)> {
        let (units, places) = match self {
            Self::ScaledDecimal { scale, units } => (*units, u32::from(*scale)),
            _ => (self.millionths()?, DECIMAL_DIGITS.unsigned_abs()),
        };

        let padding = 10_i128.pow(MAX_SCALE.checked_sub(places)?);
        let one = 10_i128.pow(places);
        Some((units.div_euclid(one), units.rem_euclid(one) * padding))
    }
}

/// Returns the precision and the scale of a column type such as `decimal(18,8)`, if a column can have them.
pub(crate) fn parse_size(name: &str) -> Option<(u8, u8)> {
    let size = name.strip_prefix("decimal(")?.strip_suffix(')')?;
    let (precision, scale) = size.split_once(',').unwrap_or((size, "0"));
    let precision: u8 = precision.trim().parse().ok()?;
    let scale: u8 = scale.trim().parse().ok()?;

    let is_valid = (1..=MAX_PRECISION).contains(&u32::from(precision)) && u32::from(scale) <= MAX_SCALE;
    (is_valid && scale <= precision).then_some((precision, scale))
}

/// Parses a number such as `-1.25e3` into units of `10^-places`. Returns `None` if a digit would be lost.
pub(crate) fn parse_units(text: &str, places: u32) -> Option<i128> {
    let (whole, rest) = split_digits(text.strip_prefix(['-', '+']).unwrap_or(text));
    let (fraction, rest) = rest.strip_prefix('.').map_or(("", rest), split_digits);
    let exponent: i16 = if rest.is_empty() { 0 } else { rest.strip_prefix(['e', 'E'])?.parse().ok()? };
    if whole.is_empty() && fraction.is_empty() {
        return None;
    }

    // The number of digits that are still to come up to the last place.
    let mut remaining = i64::try_from(whole.len()).ok()? + i64::from(exponent) + i64::from(places);
    let mut units = 0_i128;
    for digit in whole.bytes().chain(fraction.bytes()) {
        if remaining > 0 {
            units = units.checked_mul(10)?.checked_add((digit - b'0').into())?;
            remaining -= 1;
        } else if digit != b'0' {
            return None;
        }
    }
    if remaining > 0 && units != 0 {
        units = units.checked_mul(10_i128.checked_pow(remaining.try_into().ok()?)?)?;
    }

    (units.unsigned_abs() < UNITS_LIMIT).then_some(if text.starts_with('-') { -units } else { units })
}

#[cfg(test)]
mod tests {
    use bigdecimal::BigDecimal;
    use proptest::prelude::*;

    use super::*;

    fn decimals() -> impl Strategy<Value = (Type, Value)> {
        (0..=MAX_SCALE, any::<i128>(), 1..128_u32).prop_map(|(scale, bits, shift)| {
            let kind = Type::with_scale(scale);
            (kind, kind.to_decimal(bits >> shift).unwrap())
        })
    }

    #[test]
    fn a_type_has_one_name_everywhere() {
        for (kind, scale) in SCALED_TYPES.into_iter().zip(0..) {
            assert_eq!(kind.declared_scale(), Some(scale));
            assert_eq!(Type::from_name(&kind.to_string()), Some(kind));
            assert_eq!(serde_json::to_value(kind).unwrap(), kind.to_string());
        }
        for name in
            ["decimal(39,2)", "decimal(38,19)", "decimal(2,3)", "decimal(0)", "decimal(5,-1)", "decimal()"]
        {
            assert_eq!(Type::from_name(name), None, "{name}");
        }
    }

    #[test]
    fn parsing_never_rounds() {
        for (text, units) in
            [("1e-8", Some(1)), ("-.5000000000", Some(-50_000_000)), ("1e-9", None), ("1e30", None)]
        {
            assert_eq!(parse_units(text, 8), units, "{text}");
        }
    }

    proptest! {
        #[test]
        fn text_and_order_are_exact((kind, left) in decimals(), (_, right) in decimals()) {
            let exact = |value: &Value| value.to_text().parse::<BigDecimal>().unwrap();
            prop_assert_eq!(left.compare(&right), exact(&left).cmp(&exact(&right)));
            prop_assert_eq!(kind.parse(&left.to_text()), Some(left.clone()));
        }
    }
}
