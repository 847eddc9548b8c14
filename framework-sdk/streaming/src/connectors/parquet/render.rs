//! Rendering of Parquet values as JSON.
//!
//! Stored offsets and fingerprints count these bytes, so they must never change. That is why nothing here is shared
//! with the sinks or left to a JSON library. No digit is dropped: the declared column type decides what is accepted.

use std::io::{self, Write};

use parquet::data_type::{ByteArray, FixedLenByteArray, Int96};

use super::schema::{Annotation, Calendar};
use super::{corrupt, invalid_data};
use crate::language::time::{civil_of_days, days_of_civil};

const DAY_SECONDS: i128 = 86_400;
const JULIAN_DAY_OF_EPOCH: i128 = 2_440_588;
/// 1582-10-15, the first day of the Gregorian calendar, in days since 1970.
const FIRST_GREGORIAN_DAY: i64 = -141_427;
/// 1900-01-01, from which Spark's calendars agree in every zone.
const FIRST_AGREED_DAY: i64 = -25_567;
/// Follows a time whose meaning is unknown, so that it is no valid time.
pub(crate) const HYBRID_CALENDAR_MARK: &str = " in Spark's legacy calendar";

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
            Annotation::Plain | Annotation::Uuid | Annotation::Float16 | Annotation::Interval => {
                out.write_all(itoa::Buffer::new().format(*self).as_bytes())
            }
            Annotation::Unsigned => write!(out, "{}", self.cast_unsigned()),
            Annotation::Decimal { scale } => write_decimal(value, scale, out),
            Annotation::Timestamp { digits, is_utc } => write_timestamp(value, digits, is_utc, out),
            Annotation::SparkTimestamp { digits, calendar } => {
                write_spark_timestamp(value, digits, calendar, out)
            }
            Annotation::HybridDate => rebase_day(*self).render(Annotation::Date, out),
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
    fn render(&self, annotation: Annotation, out: &mut Vec<u8>) -> io::Result<()> {
        let words = self.data();
        let nanos = i128::from(words[1].cast_signed()) << 32 | i128::from(words[0]);
        let days = i128::from(words[2].cast_signed()) - JULIAN_DAY_OF_EPOCH;
        let nanos = days * DAY_SECONDS * 1_000_000_000 + nanos;
        let Annotation::SparkTimestamp { calendar, .. } = annotation else {
            return write_timestamp(nanos, 9, true, out);
        };

        // Spark counts in 64 bits of microseconds, which wrap around when it adds the Julian day to its latest years.
        let micros = nanos.div_euclid(1000) as i64;
        write_spark_timestamp(i128::from(micros) * 1000 + nanos.rem_euclid(1000), 9, calendar, out)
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
            Annotation::Float16 => write_float(read_float16(self.data().try_into().map_err(corrupt)?), out),
            Annotation::Interval => write_interval(self.data(), out),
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

fn read_float16(bytes: [u8; 2]) -> f64 {
    let bits = u16::from_le_bytes(bytes);
    let fraction = f64::from(bits & 0x3ff);
    let magnitude = match (bits >> 10) & 0x1f {
        0 => fraction / f64::from(1 << 24),
        0x1f if fraction == 0.0 => f64::INFINITY,
        0x1f => f64::NAN,
        exponent => (1024.0 + fraction) * f64::from(1_u32 << exponent) / f64::from(1 << 25),
    };
    if bits >> 15 == 1 { -magnitude } else { magnitude }
}

/// Writes months, days and milliseconds in the form of ISO 8601.
fn write_interval(bytes: &[u8], out: &mut Vec<u8>) -> io::Result<()> {
    let (&[months, days, ms], []) = bytes.as_chunks::<4>() else {
        return Err(corrupt("an interval does not have 12 bytes"));
    };
    let [months, days, ms] = [months, days, ms].map(u32::from_le_bytes);
    write!(out, "\"P{months}M{days}DT{}.{:03}S\"", ms / 1000, ms % 1000)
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

fn write_spark_timestamp(ticks: i128, digits: u32, calendar: Calendar, out: &mut Vec<u8>) -> io::Result<()> {
    let day_ticks = DAY_SECONDS * 10_i128.pow(digits);
    let day = i64::try_from(ticks.div_euclid(day_ticks)).map_err(corrupt)?;
    if calendar == Calendar::Gregorian || day >= FIRST_AGREED_DAY {
        return write_timestamp(ticks, digits, true, out);
    }

    write_timestamp(ticks + i128::from(rebase_day(day) - day) * day_ticks, digits, true, out)?;
    if calendar == Calendar::Hybrid {
        out.pop();
        write!(out, "{HYBRID_CALENDAR_MARK}\"")?;
    }
    Ok(())
}

/// Returns the Gregorian day with the year, month and day that `day` has in the hybrid calendar. As in Spark, a leap
/// day that only the Julian calendar has becomes March 1.
fn rebase_day(day: i64) -> i64 {
    if day >= FIRST_GREGORIAN_DAY {
        return day;
    }

    // Years are counted from March 1 of the Julian year 0, so that the leap day ends a cycle of 1,461 days.
    let since_origin = day + 719_470;
    let year = (4 * since_origin + 3).div_euclid(1461);
    let day_of_year = since_origin - (1461 * year).div_euclid(4);
    // The calendar repeats after 400 years.
    let march_first =
        days_of_civil(year.rem_euclid(400), 3, 1).unwrap_or_default() + year.div_euclid(400) * 146_097;
    march_first + day_of_year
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
