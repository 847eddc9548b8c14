//! The postcard encoding of integers and values, written and read without allocation. Keys stay in this form in memory.

use crate::language::value::decimal::MAX_SCALE;
use crate::language::value::{Float, Interval, Value};

const TIME_TAG: u8 = 4;
const TEXT_TAG: u8 = 5;

/// A [`Value`] that borrows its text, which is not yet checked to be UTF-8.
#[derive(Clone, Copy)]
pub(crate) enum PackedValue<'a> {
    Null,
    Bool(bool),
    Int(i64),
    Decimal(i128),
    Time(i64),
    Text(&'a [u8]),
    Float(Float),
    Date(i32),
    TimeMicros(i64),
    Interval(Interval),
    Json(&'a [u8]),
    ScaledDecimal { scale: u8, units: i128 },
}

impl PackedValue<'_> {
    /// Overwrites `value`, reusing the allocation of a text.
    pub(crate) fn assign_to(self, value: &mut Value) {
        *value = match self {
            Self::Null => Value::Null,
            Self::Bool(v) => Value::Bool(v),
            Self::Int(v) => Value::Int(v),
            Self::Decimal(v) => Value::Decimal(v),
            Self::ScaledDecimal { scale, units } => Value::ScaledDecimal { scale, units },
            Self::Time(v) => Value::Time(v),
            Self::Float(v) => Value::Float(v),
            Self::Date(v) => Value::Date(v),
            Self::TimeMicros(v) => Value::TimeMicros(v),
            Self::Interval(v) => Value::Interval(v),
            Self::Json(bytes) => {
                Value::Json(str::from_utf8(bytes).expect("keys are checked when they are read").to_owned())
            }
            Self::Text(bytes) => {
                let mut text =
                    if let Value::Text(text) = value { std::mem::take(text) } else { String::new() };
                str::from_utf8(bytes).expect("keys are checked when they are read").clone_into(&mut text);
                Value::Text(text)
            }
        };
    }
}

#[inline]
pub(crate) fn write_unsigned(mut number: u64, out: &mut Vec<u8>) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

/// Writes a signed integer. The encoding does not depend on its width.
#[inline]
pub(crate) fn write_signed(number: i128, out: &mut Vec<u8>) {
    let mut zigzag = ((number << 1) ^ (number >> 127)).cast_unsigned();
    while zigzag > u64::MAX.into() {
        out.push(zigzag as u8 | 0x80);
        zigzag >>= 7;
    }
    write_unsigned(zigzag as u64, out);
}

#[inline]
pub(crate) fn write_value(value: &Value, out: &mut Vec<u8>) {
    let (tag, number) = match value {
        Value::Null => return out.push(0),
        Value::Bool(v) => return out.extend([1, u8::from(*v)]),
        Value::Int(v) => (2, i128::from(*v)),
        Value::Decimal(v) => (3, *v),
        Value::Time(v) => (TIME_TAG, i128::from(*v)),
        Value::Text(text) => {
            out.push(TEXT_TAG);
            write_unsigned(text.len() as u64, out);
            return out.extend_from_slice(text.as_bytes());
        }
        Value::Float(v) => {
            out.push(6);
            return out.extend(v.get().to_le_bytes());
        }
        Value::Date(v) => (7, i128::from(*v)),
        Value::TimeMicros(v) => (8, i128::from(*v)),
        Value::Interval(v) => {
            out.push(9);
            write_signed(v.months.into(), out);
            write_signed(v.days.into(), out);
            return write_signed(v.micros.into(), out);
        }
        Value::ScaledDecimal { scale, units } => {
            out.extend([11, *scale]);
            return write_signed(*units, out);
        }
        Value::Json(text) => {
            out.push(10);
            write_unsigned(text.len() as u64, out);
            return out.extend_from_slice(text.as_bytes());
        }
    };

    out.push(tag);
    write_signed(number, out);
}

/// The unread bytes. Each method returns `None` if they are truncated or invalid.
#[derive(Clone, Copy)]
pub(crate) struct Reader<'a>(pub(crate) &'a [u8]);

impl<'a> Reader<'a> {
    #[inline]
    pub(crate) fn read_byte(&mut self) -> Option<u8> {
        self.0.split_off_first().copied()
    }

    #[inline(always)]
    pub(crate) fn read_unsigned(&mut self) -> Option<u64> {
        self.read_varint()?.try_into().ok()
    }

    #[inline(always)]
    pub(crate) fn read_signed(&mut self) -> Option<i128> {
        let zigzag = self.read_varint()?;
        Some((zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed())
    }

    #[inline(always)]
    pub(crate) fn read_i64(&mut self) -> Option<i64> {
        self.read_signed()?.try_into().ok()
    }

    /// Reads a length or a tag that must be `expected`.
    #[inline(always)]
    pub(crate) fn require(&mut self, expected: usize) -> Option<()> {
        (self.read_unsigned()? == expected as u64).then_some(())
    }

    #[inline]
    pub(crate) fn read_value(&mut self) -> Option<PackedValue<'a>> {
        Some(match self.read_byte()? {
            0 => PackedValue::Null,
            1 => PackedValue::Bool(self.read_bool()?),
            2 => PackedValue::Int(self.read_i64()?),
            3 => PackedValue::Decimal(self.read_signed()?),
            TIME_TAG => PackedValue::Time(self.read_i64()?),
            TEXT_TAG => {
                let length = usize::try_from(self.read_unsigned()?).ok()?;
                PackedValue::Text(self.0.split_off(..length)?)
            }
            6 => PackedValue::Float(Float::new(f64::from_le_bytes(self.0.split_off(..8)?.try_into().ok()?))?),
            7 => PackedValue::Date(self.read_i32()?),
            8 => PackedValue::TimeMicros(self.read_i64()?),
            9 => PackedValue::Interval(Interval::new(self.read_i32()?, self.read_i32()?, self.read_i64()?)),
            10 => {
                let length = usize::try_from(self.read_unsigned()?).ok()?;
                PackedValue::Json(self.0.split_off(..length)?)
            }
            11 => {
                let scale = self.read_byte().filter(|scale| u32::from(*scale) <= MAX_SCALE)?;
                PackedValue::ScaledDecimal { scale, units: self.read_signed()? }
            }
            _ => return None,
        })
    }

    fn read_i32(&mut self) -> Option<i32> {
        self.read_signed()?.try_into().ok()
    }

    pub(crate) fn read_bool(&mut self) -> Option<bool> {
        self.read_byte().filter(|byte| *byte <= 1).map(|byte| byte == 1)
    }

    #[inline(always)]
    pub(crate) fn read_time(&mut self) -> Option<i64> {
        if self.read_byte()? == TIME_TAG { self.read_i64() } else { None }
    }

    #[inline(always)]
    pub(crate) fn skip_value(&mut self) -> Option<()> {
        // Most keys are short ASCII texts.
        if let [TEXT_TAG, length @ ..0x80, rest @ ..] = self.0
            && let Some((text, after)) = rest.split_at_checked(usize::from(*length))
            && text.is_ascii()
        {
            self.0 = after;
            return Some(());
        }

        let mut reader = *self;
        reader.skip_any_value()?;
        *self = reader;
        Some(())
    }

    fn skip_any_value(&mut self) -> Option<()> {
        match self.read_value()? {
            PackedValue::Text(text) | PackedValue::Json(text) if !text.is_ascii() => {
                str::from_utf8(text).ok().map(drop)
            }
            _ => Some(()),
        }
    }

    /// Returns the bytes that were read since `earlier` was copied from this reader.
    #[inline]
    pub(crate) fn since(self, earlier: Self) -> &'a [u8] {
        &earlier.0[..earlier.0.len() - self.0.len()]
    }

    #[inline(always)]
    fn read_varint(&mut self) -> Option<u128> {
        let mut number = 0;
        let mut shift = 0;
        while shift < 63 {
            let byte = self.read_byte()?;
            number |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(number.into());
            }
            shift += 7;
        }

        // A call that borrowed `self` would keep it out of the registers on the usual path too.
        let mut reader = *self;
        let number = reader.read_high_bits(number.into())?;
        *self = reader;
        Some(number)
    }

    #[cold]
    fn read_high_bits(&mut self, mut number: u128) -> Option<u128> {
        for shift in (63..u128::BITS).step_by(7) {
            let byte = self.read_byte()?;
            number |= u128::from(byte & 0x7f).checked_mul(1 << shift)?;
            if byte < 0x80 {
                return Some(number);
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_encoding_is_postcards_and_keeps_its_tags() {
        for (tag, value) in [
            (7, Value::Date(i32::MIN)),
            (8, Value::TimeMicros(i64::MAX)),
            (9, Value::Interval(Interval::new(-1, i32::MAX, i64::MIN))),
            (11, Value::ScaledDecimal { scale: 18, units: i128::MIN }),
            (10, Value::Json("[\"é\"]".to_owned())),
        ] {
            let mut bytes = Vec::new();
            write_value(&value, &mut bytes);
            assert_eq!((bytes[0], &bytes), (tag, &postcard::to_vec(&value).unwrap()));

            let mut read = Value::Null;
            Reader(&bytes).read_value().unwrap().assign_to(&mut read);
            assert_eq!(read, value);
        }
        assert_eq!(size_of::<Value>(), 32);
    }
}
