//! Rendering of Parquet values as JSON.
//!
//! Stored offsets and fingerprints count these bytes, so they must never change. That is why nothing here is shared
//! with the sinks or left to a JSON library. No digit is dropped: the declared column type decides what is accepted.

use std::io::{self, Write};

use parquet::data_type::{ByteArray, FixedLenByteArray, Int96};

use super::schema::Annotation;
use super::{corrupt, invalid_data};
use crate::language::time::civil_of_days;

const DAY_SECONDS: i128 = 86_400;
const JULIAN_DAY_OF_EPOCH: i128 = 2_440_588;

/// A value of one of Parquet's physical types.
pub(super) trait PhysicalValue {
    fn render(&self, annotation: Annotation, out: &mut Vec<u8>) -> io::Result<()>;
}

impl PhysicalValue for bool {
    fn render(&self, _: Annotation, out: &mut Vec<u8>) -> io::Result<()> {
        write!(out, "{self}")
    }
}

impl PhysicalValue for i32 {
    fn render(&self, annotation: Annotation, out: &mut Vec<u8>) -> io::Result<()> {
        let is_unsigned = annotation == Annotation::Unsigned;
        let value = if is_unsigned { i64::from(self.cast_unsigned()) } else { i64::from(*self) };
        value.render(annotation, out)
    }
}

impl PhysicalValue for i64 {
    fn render(&self, annotation: Annotation, out: &mut Vec<u8>) -> io::Result<()> {
        let value = i128::from(*self);
        match annotation {
            Annotation::Plain | Annotation::Uuid => {
                out.write_all(itoa::Buffer::new().format(*self).as_bytes())
            }
            Annotation::Unsigned => write!(out, "{}", self.cast_unsigned()),
            Annotation::Decimal { scale } => write_decimal(value, scale, out),
            Annotation::Timestamp { digits, is_utc } => write_timestamp(value, digits, is_utc, out),
            Annotation::Date => {
                out.push(b'"');
                write_date(*self, out)?;
                out.write_all(b"\"")
            }
            Annotation::TimeOfDay { digits } => {
                out.push(b'"');
                write_time_of_day(value, digits, out)?;
                out.write_all(b"\"")
            }
        }
    }
}

/// The timestamp of Spark, Hive and Impala: nanoseconds of the day, then the Julian day.
impl PhysicalValue for Int96 {
    fn render(&self, _: Annotation, out: &mut Vec<u8>) -> io::Result<()> {
        let words = self.data();
        let nanos = i128::from(words[1].cast_signed()) << 32 | i128::from(words[0]);
        let days = i128::from(words[2].cast_signed()) - JULIAN_DAY_OF_EPOCH;
        write_timestamp(days * DAY_SECONDS * 1_000_000_000 + nanos, 9, true, out)
    }
}

impl PhysicalValue for f32 {
    fn render(&self, _: Annotation, out: &mut Vec<u8>) -> io::Result<()> {
        write_float(*self, out)
    }
}

impl PhysicalValue for f64 {
    fn render(&self, _: Annotation, out: &mut Vec<u8>) -> io::Result<()> {
        write_float(*self, out)
    }
}

impl PhysicalValue for ByteArray {
    fn render(&self, annotation: Annotation, out: &mut Vec<u8>) -> io::Result<()> {
        match annotation {
            Annotation::Decimal { scale } => write_decimal(read_big_endian(self.data())?, scale, out),
            Annotation::Uuid => write!(out, "\"{}\"", uuid::Uuid::from_slice(self.data()).map_err(corrupt)?),
            _ => write_string(self.data(), out),
        }
    }
}

impl PhysicalValue for FixedLenByteArray {
    fn render(&self, annotation: Annotation, out: &mut Vec<u8>) -> io::Result<()> {
        ByteArray::render(self, annotation, out)
    }
}

/// Writes a JSON string. Invalid UTF-8 is passed on, which makes its row a bad record.
pub(super) fn write_string(bytes: &[u8], out: &mut Vec<u8>) -> io::Result<()> {
    out.push(b'"');
    for &byte in bytes {
        match byte {
            b'"' | b'\\' => out.extend([b'\\', byte]),
            ..b' ' => write!(out, "\\u{byte:04x}")?,
            _ => out.push(byte),
        }
    }
    out.write_all(b"\"")
}

/// Writes the shortest digits that identify the value at its own width.
fn write_float<F>(value: F, out: &mut Vec<u8>) -> io::Result<()>
where
    F: Copy + Into<f64> + std::fmt::Display + std::fmt::LowerExp,
{
    let wide: f64 = value.into();
    if wide.is_nan() {
        out.write_all(b"\"NaN\"")
    } else if wide.is_infinite() {
        write!(out, "\"{}Infinity\"", if wide < 0.0 { "-" } else { "" })
    } else if wide == 0.0 || (1e-7..1e16).contains(&wide.abs()) {
        write!(out, "{value}")
    } else {
        write!(out, "{value:e}")
    }
}

/// Reads an integer in two's complement.
fn read_big_endian(bytes: &[u8]) -> io::Result<i128> {
    let (first, rest) = bytes.split_first().ok_or_else(|| corrupt("a decimal is empty"))?;
    let append = |value: i128, byte: &u8| Some(value.checked_mul(256)? | i128::from(*byte));
    rest.iter().try_fold(i128::from(first.cast_signed()), append).ok_or_else(|| {
        invalid_data("a decimal has more than 38 digits; remove its column from `source.columns`".to_owned())
    })
}

fn write_decimal(unscaled: i128, scale: usize, out: &mut Vec<u8>) -> io::Result<()> {
    let sign = if unscaled < 0 { "-" } else { "" };
    write!(out, "{sign}{:0width$}", unscaled.unsigned_abs(), width = scale + 1)?;
    if scale > 0 {
        out.insert(out.len() - scale, b'.');
    }
    Ok(())
}

fn write_timestamp(ticks: i128, digits: u32, is_utc: bool, out: &mut Vec<u8>) -> io::Result<()> {
    let day_ticks = DAY_SECONDS * 10_i128.pow(digits);
    out.push(b'"');
    write_date(i64::try_from(ticks.div_euclid(day_ticks)).map_err(corrupt)?, out)?;
    out.push(b'T');
    write_time_of_day(ticks.rem_euclid(day_ticks), digits, out)?;
    out.write_all(if is_utc { b"Z\"" } else { b"\"" })
}

fn write_date(days: i64, out: &mut Vec<u8>) -> io::Result<()> {
    let (year, month, day) = civil_of_days(days);
    write!(out, "{year:04}-{month:02}-{day:02}")
}

fn write_time_of_day(ticks: i128, digits: u32, out: &mut Vec<u8>) -> io::Result<()> {
    let ticks = u64::try_from(ticks).map_err(corrupt)?;
    let second_ticks = 10_u64.pow(digits);
    let seconds = ticks / second_ticks;
    let fraction = ticks % second_ticks;

    write!(out, "{:02}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60)?;
    if fraction > 0 {
        write!(out, ".{fraction:0width$}", width = digits as usize)?;
    }
    Ok(())
}
