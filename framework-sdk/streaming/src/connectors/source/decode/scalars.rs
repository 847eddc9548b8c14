//! Decoding of Parquet values. Each gets the value that parsing its rendering would give.

use super::{DecodeError, FieldParser};
use crate::connectors::parquet::{OrdinaryTime, Scalar};
use crate::connectors::source::format::JsonDecoder;
use crate::language::job::TimeFormat;
use crate::language::time::PreciseTime;
use crate::language::value::{DECIMAL_DIGITS, DECIMAL_LIMIT, Type, Value};

impl FieldParser<'_> {
    /// Returns whether column `index` can take scalars other than strings. It cannot if their spelling matters.
    pub(crate) fn ignores_spelling(&self, index: usize) -> bool {
        let may_be_rendered = |null: &String| {
            null == "true" || null == "false" || null.bytes().any(|byte| byte.is_ascii_digit())
        };
        matches!(self.time_parsers[index].format, TimeFormat::Rfc3339 | TimeFormat::DateTimeUtc)
            && !self.source.null_values.iter().any(may_be_rendered)
    }

    /// Overwrites `value` with `scalar` as the value of column `index`. Returns `false` if only its rendering can
    /// decide that value or, for a rendering, if it is invalid.
    #[inline(always)]
    pub(crate) fn convert_into(
        &self,
        index: usize,
        scalar: Scalar<'_>,
        ignores_spelling: bool,
        value: &mut Value,
    ) -> bool {
        // The usual values are written in place, which spares dropping the old one and moving the new one.
        match (scalar, self.columns()[index].kind, &mut *value) {
            (Scalar::Int(number), Type::Int, Value::Int(old)) if ignores_spelling => *old = number,
            (Scalar::Time(time), Type::Time, Value::Time(old))
                if ignores_spelling && time.is_utc && time.nanos.is_multiple_of(1_000_000) =>
            {
                *old = time.seconds * 1000 + i64::from(time.nanos / 1_000_000);
            }
            (Scalar::Entry(entry), Type::Text, Value::Text(old)) if !self.is_null(&entry.text) => {
                old.clear();
                old.push_str(&entry.text);
            }
            (Scalar::Text(bytes), Type::Text, Value::Text(old)) => match str::from_utf8(bytes) {
                Ok(text) if !self.is_null(text) => {
                    old.clear();
                    old.push_str(text);
                }
                _ => return self.replace_value(index, scalar, ignores_spelling, value),
            },
            _ => return self.replace_value(index, scalar, ignores_spelling, value),
        }
        true
    }

    #[inline(never)]
    fn replace_value(
        &self,
        index: usize,
        scalar: Scalar<'_>,
        ignores_spelling: bool,
        value: &mut Value,
    ) -> bool {
        let converted = match (scalar, self.columns()[index].kind) {
            (Scalar::Null, _) => Some(Value::Null),
            (Scalar::Text(bytes), _) => {
                str::from_utf8(bytes).ok().and_then(|text| self.parse_parquet_text(index, text).ok())
            }
            (Scalar::Entry(entry), _) => self.parse_parquet_text(index, &entry.text).ok(),
            (Scalar::Rendered(json), _) => self.parse_rendering(index, json),
            _ if !ignores_spelling => None,
            (Scalar::Bool(flag), Type::Bool) => Some(Value::Bool(flag)),
            (Scalar::Int(number), Type::Int) => Some(Value::Int(number)),
            (Scalar::Float(number), Type::Float) => Value::float(number),
            (Scalar::Decimal { unscaled, scale }, Type::Decimal) => convert_decimal(unscaled, scale),
            (Scalar::Decimal { unscaled, scale }, kind)
                if kind.declared_scale().map(usize::from) == Some(scale) =>
            {
                kind.to_decimal(unscaled).filter(|value| self.fits_precision(index, value))
            }
            (Scalar::Date(days), Type::Date) => Some(Value::Date(days)),
            (Scalar::Time(time), Type::Time | Type::TimeMicros) => self.convert_ordinary_time(index, time),
            _ => None,
        };
        converted.map(|converted| *value = converted).is_some()
    }

    /// Parses a string of a Parquet file, or the rendering of another value.
    pub(crate) fn parse_parquet_text(&self, index: usize, text: &str) -> Result<Value, Box<DecodeError>> {
        // Unlike CSV, Parquet distinguishes an empty string from null.
        if text.is_empty() && self.columns()[index].kind == Type::Text {
            return Ok(Value::Text(String::new()));
        }
        self.parse_plain(index, text)
    }

    fn parse_rendering(&self, index: usize, json: &[u8]) -> Option<Value> {
        match JsonDecoder::unquote(str::from_utf8(json).ok()?).ok()? {
            Some(text) => self.parse_parquet_text(index, &text).ok(),
            None => Some(Value::Null),
        }
    }

    #[inline]
    fn convert_ordinary_time(&self, index: usize, time: OrdinaryTime) -> Option<Value> {
        let mut ms = time.seconds * 1000 + i64::from(time.nanos / 1_000_000);
        if !time.is_utc {
            ms = self.time_parsers[index].zone.as_ref()?.to_utc_ms(ms);
            self.note_local_time(index, ms, |_| false);
        }
        self.cut_time(index, PreciseTime { ms, nanos: time.nanos % 1_000_000 })
    }
}

fn convert_decimal(unscaled: i128, scale: usize) -> Option<Value> {
    let missing_digits = DECIMAL_DIGITS.unsigned_abs().checked_sub(scale.try_into().ok()?)?;
    let millionths = unscaled.checked_mul(10_i128.pow(missing_digits))?;
    (millionths.unsigned_abs() < DECIMAL_LIMIT.unsigned_abs()).then_some(Value::Decimal(millionths))
}
