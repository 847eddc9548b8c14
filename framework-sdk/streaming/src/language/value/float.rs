//! The `float` type: finite IEEE 754 doubles with a total order.

use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};

/// A finite `f64` other than negative zero. Equal numbers have equal bits, so a float can be a key.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Float(f64);

impl Float {
    /// Returns `None` for NaN and the infinities.
    pub fn new(value: f64) -> Option<Self> {
        value.is_finite().then_some(Self(if value == 0.0 { 0.0 } else { value }))
    }

    /// Returns `None` also for a number that is too small to differ from 0.
    #[inline]
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let value: f64 = text.parse().ok()?;
        let mut significand = text.bytes().take_while(|byte| !matches!(byte, b'e' | b'E'));
        if value == 0.0 && significand.any(|byte| matches!(byte, b'1'..=b'9')) {
            return None;
        }
        Self::new(value)
    }

    /// Returns the number.
    pub fn get(self) -> f64 {
        self.0
    }
}

impl Eq for Float {}

impl Ord for Float {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.total_cmp(&other.0)
    }
}

impl PartialOrd for Float {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Hash for Float {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.0.to_bits().hash(state);
    }
}

impl<'de> Deserialize<'de> for Float {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::new(f64::deserialize(deserializer)?).ok_or_else(|| D::Error::custom("a float is not finite"))
    }
}

/// Writes the fewest digits that read back as the same number. There is always a point or an exponent, so that readers
/// infer a float.
impl fmt::Display for Float {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            value if value != 0.0 && !(1e-4..1e16).contains(&value.abs()) => write!(f, "{value:e}"),
            value if value.fract() == 0.0 => write!(f, "{value}.0"),
            value => write!(f, "{value}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::language::value::{Type, Value};

    #[test]
    fn floats_are_finite_and_have_one_zero() {
        for text in ["NaN", "inf", "-Infinity", "1e999", "-1e-999", "", "1,5", "0x10"] {
            assert_eq!(Type::Float.parse(text), None, "{text}");
        }
        for (text, written) in
            [("-0", "0.0"), ("0E-18", "0.0"), ("-2.5e3", "-2500.0"), ("1E-7", "1e-7"), (" .1 ", "0.1")]
        {
            assert_eq!(Type::Float.parse(text).unwrap().to_text(), written);
        }
    }

    #[test]
    fn the_stored_encoding_is_stable() {
        let (value, bytes) = (Value::float(1.5).unwrap(), [6, 0, 0, 0, 0, 0, 0, 0xf8, 0x3f]);
        assert_eq!(postcard::to_slice(&value, &mut [0; 16]).unwrap(), bytes);
        assert_eq!(postcard::from_bytes::<Value>(&bytes).unwrap(), value);
        assert!(postcard::from_bytes::<Value>(&[6, 0, 0, 0, 0, 0, 0, 0xf8, 0x7f]).is_err());
    }

    proptest! {
        #[test]
        fn text_round_trips(value in prop_oneof![any::<f64>(), -1e17..1e17, -1.0..1.0]) {
            if let Some(float) = Float::new(value) {
                prop_assert_eq!(Type::Float.parse(&float.to_string()), Some(Value::Float(float)));
            }
        }
    }
}
