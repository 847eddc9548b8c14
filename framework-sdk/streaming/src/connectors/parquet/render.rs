//! Rendering of Parquet values as JSON.
//!
//! Stored offsets and fingerprints count these bytes, so they must never change. That is why nothing here is shared
//! with the sinks or left to a JSON library. No digit is dropped: the declared column type decides what is accepted.

use std::io::{self, Write};

use parquet::data_type::{ByteArray, FixedLenByteArray, Int96};

use super::scalar::{ORDINARY_DAYS, OrdinaryTime};
use super::schema::{Annotation, Calendar};
use super::{corrupt, invalid_data};
use crate::language::time::{civil_of_days, days_of_civil};

const DAY_SECONDS: i128 = 86_400;
const JULIAN_DAY_OF_EPOCH: i128 = 2_440_588;
/// 1582-10-15, the first day of the Gregorian calendar, in days since 1970.
const FIRST_GREGORIAN_DAY: i64 = -141_427;
/// 1900-01-01, from which Spark's calendars agree in every zone.
const FIRST_AGREED_DAY: i64 = ORDINARY_DAYS.start;
/// Follows a time whose meaning is unknown, so that it is no valid time.
pub(crate) const HYBRID_CALENDAR_MARK: &str = " in Spark's legacy calendar";

pub(super) trait PhysicalValue {
    fn render(&self, annotation: Annotation, out: &mut Vec<u8>) -> io::Result<()>;
}

impl PhysicalValue for bool {
    fn render(&self, _: Annotation, out: &mut Vec<u8>) -> io::Result<()> {
        out.write_all(if *self { b"true" } else { b"false" })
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

/// Reads the timestamp of Spark, Hive and Impala: nanoseconds of the day, then the Julian day.
pub(super) fn count_int96_nanos(time: &Int96) -> i128 {
    let words = time.data();
    let nanos = i128::from(words[1].cast_signed()) << 32 | i128::from(words[0]);
    let days = i128::from(words[2].cast_signed()) - JULIAN_DAY_OF_EPOCH;
    days * DAY_SECONDS * 1_000_000_000 + nanos
}

impl PhysicalValue for Int96 {
    fn render(&self, annotation: Annotation, out: &mut Vec<u8>) -> io::Result<()> {
        let nanos = count_int96_nanos(self);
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
    // Without an early exit, the compiler vectorizes the loop.
    if bytes.iter().fold(false, |found, byte| found | matches!(byte, b'"' | b'\\' | ..b' ')) {
        for &byte in bytes {
            match byte {
                b'"' | b'\\' => out.extend([b'\\', byte]),
                ..b' ' => write!(out, "\\u{byte:04x}")?,
                _ => out.push(byte),
            }
        }
    } else {
        out.extend_from_slice(bytes);
    }
    out.push(b'"');
    Ok(())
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
pub(super) fn read_big_endian(bytes: &[u8]) -> io::Result<i128> {
    let (first, rest) = bytes.split_first().ok_or_else(|| corrupt("a decimal is empty"))?;
    let append = |value: i128, byte: &u8| Some(value.checked_mul(256)? | i128::from(*byte));
    rest.iter().try_fold(i128::from(first.cast_signed()), append).ok_or_else(|| {
        invalid_data("a decimal has more than 38 digits; remove its column from `source.columns`".to_owned())
    })
}

fn write_decimal(unscaled: i128, scale: usize, out: &mut Vec<u8>) -> io::Result<()> {
    if unscaled < 0 {
        out.push(b'-');
    }

    let mut buffer = itoa::Buffer::new();
    let digits = buffer.format(unscaled.unsigned_abs());
    out.resize(out.len() + (scale + 1).saturating_sub(digits.len()), b'0');
    out.write_all(digits.as_bytes())?;
    if scale > 0 {
        out.insert(out.len() - scale, b'.');
    }
    Ok(())
}

fn write_spark_timestamp(ticks: i128, digits: u32, calendar: Calendar, out: &mut Vec<u8>) -> io::Result<()> {
    if OrdinaryTime::new(ticks, digits, true).is_some() {
        return write_timestamp(ticks, digits, true, out);
    }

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

#[inline]
fn write_timestamp(ticks: i128, digits: u32, is_utc: bool, out: &mut Vec<u8>) -> io::Result<()> {
    let Some(time) = OrdinaryTime::new(ticks, digits, is_utc) else {
        return write_any_timestamp(ticks, digits, is_utc, out);
    };

    let mut text = *b"\"0000-00-00T00:00:00.000000000";
    let second = time.seconds.rem_euclid(86_400) as u32;
    text[1..11].copy_from_slice(&spell_ordinary_date(time.seconds.div_euclid(86_400)));
    text[12..14].copy_from_slice(&spell_pair(second / 3600));
    text[15..17].copy_from_slice(&spell_pair(second / 60 % 60));
    text[18..20].copy_from_slice(&spell_pair(second % 60));
    text[21..23].copy_from_slice(&spell_pair(time.nanos / 10_000_000));
    text[23..25].copy_from_slice(&spell_pair(time.nanos / 100_000 % 100));
    text[25..27].copy_from_slice(&spell_pair(time.nanos / 1000 % 100));
    if digits > 6 {
        text[27..29].copy_from_slice(&spell_pair(time.nanos / 10 % 100));
        text[29] = b'0' + (time.nanos % 10) as u8;
    }

    // A copy of a fixed length needs no call.
    let end = out.len() + if time.nanos == 0 { 20 } else { 21 + digits as usize };
    out.extend_from_slice(&text);
    out.truncate(end);
    if is_utc {
        out.push(b'Z');
    }
    out.push(b'"');
    Ok(())
}

/// Returns the two digits of a number below 100.
#[inline(always)]
fn spell_pair(number: u32) -> [u8; 2] {
    [b'0' + (number / 10) as u8, b'0' + (number % 10) as u8]
}

/// Spells one of [`ORDINARY_DAYS`]. The driver does so for every row, and `civil_of_days` takes several times as long.
#[inline(always)]
fn spell_ordinary_date(days: i64) -> [u8; 10] {
    // Years are counted from March 1 of the year 0, so that a leap day ends each cycle of 4 and of 400 years.
    let quarter_days = 4 * (days + 719_468) as u32 + 3;
    let in_century = (quarter_days % 146_097) | 3;
    let day_of_year = in_century % 1461 / 4;
    let from_march = (5 * day_of_year + 2) / 153;

    let year = quarter_days / 146_097 * 100 + in_century / 1461 + u32::from(from_march >= 10);
    let mut text = *b"0000-00-00";
    text[..2].copy_from_slice(&spell_pair(year / 100));
    text[2..4].copy_from_slice(&spell_pair(year % 100));
    text[5..7].copy_from_slice(&spell_pair(if from_march < 10 { from_march + 3 } else { from_march - 9 }));
    text[8..].copy_from_slice(&spell_pair(day_of_year - (153 * from_march + 2) / 5 + 1));
    text
}

#[cold]
fn write_any_timestamp(ticks: i128, digits: u32, is_utc: bool, out: &mut Vec<u8>) -> io::Result<()> {
    let day_ticks = DAY_SECONDS * 10_i128.pow(digits);
    out.push(b'"');
    write_date(i64::try_from(ticks.div_euclid(day_ticks)).map_err(corrupt)?, out)?;
    out.push(b'T');
    write_time_of_day(ticks.rem_euclid(day_ticks), digits, out)?;
    out.write_all(if is_utc { b"Z\"" } else { b"\"" })
}

fn write_date(days: i64, out: &mut Vec<u8>) -> io::Result<()> {
    if ORDINARY_DAYS.contains(&days) {
        return out.write_all(&spell_ordinary_date(days));
    }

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

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn ordinary_dates_are_spelled_like_all_others() {
        // The calendar repeats after 400 years.
        let first_cycle = ORDINARY_DAYS.take(147_000);
        for days in first_cycle.chain(ORDINARY_DAYS.rev().step_by(997)) {
            let (year, month, day) = civil_of_days(days);
            assert_eq!(spell_ordinary_date(days), format!("{year:04}-{month:02}-{day:02}").as_bytes());
        }
    }

    #[test]
    fn ordinary_timestamps_are_spelled_like_all_others() {
        let mut rng = SmallRng::seed_from_u64(1);
        for _ in 0..20_000 {
            let digits = 3 * rng.random_range(1..=3);
            let ticks = i128::from(rng.random::<i64>() >> rng.random_range(0..40));
            let ticks = ticks - ticks % 10_i128.pow(rng.random_range(0..10));
            let is_utc = rng.random();

            let mut fast = Vec::new();
            let mut general = Vec::new();
            write_timestamp(ticks, digits, is_utc, &mut fast).unwrap();
            write_any_timestamp(ticks, digits, is_utc, &mut general).unwrap();
            assert_eq!(String::from_utf8(fast), String::from_utf8(general));
        }
    }
}
