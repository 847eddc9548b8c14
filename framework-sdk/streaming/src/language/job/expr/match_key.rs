//! Match keys: stand-ins that are identical for values which `=` finds equal. They are stored, and never written out.

use std::borrow::Cow;

use super::json::Comparer;
use crate::language::value::Value;

/// Bounds the work for one key, and so its length: an exponent can stand for many digits.
const MAX_NORMALIZED_BYTES: usize = 32 << 20;

impl Value {
    /// Returns the value itself, borrowed, unless its type has several spellings. JSON that is too deep or too large
    /// to compare matches only its own text.
    #[inline]
    pub(crate) fn to_match_key(&self) -> Cow<'_, Self> {
        match self {
            Self::Interval(interval) => Cow::Owned(Self::Decimal(interval.span_micros())),
            Self::Json(json) => Cow::Owned(Self::Json(normalize(json))),
            _ => Cow::Borrowed(self),
        }
    }
}

fn normalize(json: &str) -> String {
    Comparer::with_limit(MAX_NORMALIZED_BYTES).normalize(json, 0).unwrap_or_else(|_| json.to_owned())
}
