//! Calendar arithmetic for `date_trunc` and `date_part`. Weeks are those of ISO 8601, and start on Monday.

use serde::Serialize;

use super::datum::Datum;
use super::exact::Exact;
use super::term::Arithmetic;
use crate::language::time::{DAY_MS, DAY_US, Zone, civil_of_days, days_of_civil};
use crate::language::value::{Interval, Type, Value};

pub(super) const SECOND_US: i64 = 1_000_000;
pub(super) const MINUTE_US: i64 = 60 * SECOND_US;
pub(super) const HOUR_US: i64 = 60 * MINUTE_US;

/// A unit of `date_trunc`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum TimeUnit {
    Millis(i64),
    Day,
    Week,
    Months(i64),
    /// A number of years, and a year in which such a period starts.
    Years(i64, i64),
}

impl TimeUnit {
    pub(super) const NAMES: [(&str, Self); 12] = [
        ("millisecond", Self::Millis(1)),
        ("second", Self::Millis(1000)),
        ("minute", Self::Millis(60_000)),
        ("hour", Self::Millis(3_600_000)),
        ("day", Self::Day),
        ("week", Self::Week),
        ("month", Self::Months(1)),
        ("quarter", Self::Months(3)),
        ("year", Self::Months(12)),
        ("decade", Self::Years(10, 0)),
        ("century", Self::Years(100, 1)),
        ("millennium", Self::Years(1000, 1)),
    ];

    /// Returns the start of the unit that contains `ms`, or `None` if it is out of range.
    pub(super) fn truncate(self, ms: i64, zone: &Zone) -> Option<i64> {
        let local = zone.to_local_ms(ms);
        let days = local.div_euclid(DAY_MS);
        let first_day = match self {
            // Keeping the offset separates the two occurrences of a repeated hour.
            Self::Millis(length) => return ms.checked_sub(local.rem_euclid(length)),
            Self::Day => days,
            Self::Week => days - days_since_monday(days),
            Self::Months(length) => {
                let (year, month, _) = civil_of_days(days);
                days_of_civil(year, month - (month - 1) % length, 1)?
            }
            Self::Years(length, first) => {
                let year = civil_of_days(days).0;
                days_of_civil(year - (year - first).rem_euclid(length), 1, 1)?
            }
        };
        Some(zone.to_utc_ms(first_day.checked_mul(DAY_MS)?))
    }
}

/// A field of `date_part`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum TimePart {
    Year,
    Quarter,
    Month,
    Week,
    Day,
    Hour,
    Minute,
    Second,
    DayOfWeek,
    IsoDayOfWeek,
    DayOfYear,
    Epoch,
    IsoYear,
    Decade,
    Century,
    Millennium,
    /// The seconds, in thousandths.
    Millisecond,
    Microsecond,
}

impl TimePart {
    pub(super) const NAMES: [(&str, Self); 18] = [
        ("year", Self::Year),
        ("quarter", Self::Quarter),
        ("month", Self::Month),
        ("week", Self::Week),
        ("day", Self::Day),
        ("hour", Self::Hour),
        ("minute", Self::Minute),
        ("second", Self::Second),
        ("dow", Self::DayOfWeek),
        ("isodow", Self::IsoDayOfWeek),
        ("doy", Self::DayOfYear),
        ("epoch", Self::Epoch),
        ("isoyear", Self::IsoYear),
        ("decade", Self::Decade),
        ("century", Self::Century),
        ("millennium", Self::Millennium),
        ("millisecond", Self::Millisecond),
        ("microsecond", Self::Microsecond),
    ];

    /// Returns whether `extract` gives a decimal.
    pub(super) fn has_fraction(self) -> bool {
        matches!(self, Self::Second | Self::Millisecond | Self::Epoch)
    }

    /// Returns the field of a time, a date or an interval, with its fraction. Returns `None` if there is no such field.
    pub(super) fn extract_exactly(self, value: &Value, zone: &Zone) -> Option<Datum<'static>> {
        let (in_minute, epoch) = match value {
            Value::Interval(interval) => {
                // A year has 365.25 days here, not twelve months of 30.
                let surplus = i128::from(interval.months / 12) * i128::from(DAY_US) * 21 / 4;
                (i128::from(interval.micros % MINUTE_US), interval.span_micros() + surplus)
            }
            _ => {
                let instant = to_instant(value, zone)?;
                (to_local(instant, zone)?.rem_euclid(MINUTE_US.into()), instant)
            }
        };

        let number = match (self, value) {
            (Self::Epoch, _) => Exact::from_millionths(epoch),
            (Self::Second, _) => Exact::from_millionths(in_minute),
            (Self::Millisecond, _) => {
                Exact::whole(in_minute).apply(Arithmetic::Divide, &Exact::whole(1000)).ok()?
            }
            (Self::Microsecond, _) => Exact::whole(in_minute),
            (_, Value::Interval(interval)) => return Some(Value::Int(self.extract_whole(*interval)?).into()),
            _ => {
                return Some(Value::Int(self.extract(epoch.div_euclid(1000).try_into().ok()?, zone)?).into());
            }
        };
        Some(Datum::number(number, if self.has_fraction() { Type::Decimal } else { Type::Int }))
    }

    pub(super) fn extract_whole(self, interval: Interval) -> Option<i64> {
        let months = i64::from(interval.months);
        Some(match self {
            Self::Millennium => months / 12_000,
            Self::Century => months / 1200,
            Self::Decade => months / 120,
            Self::Year => months / 12,
            Self::Quarter => months % 12 / 3 + 1,
            Self::Month => months % 12,
            Self::Day => interval.days.into(),
            Self::Hour => interval.micros / HOUR_US,
            Self::Minute => interval.micros / MINUTE_US % 60,
            _ => return None,
        })
    }

    /// Returns the field of `ms`, or `None` if it is out of range.
    pub(super) fn extract(self, ms: i64, zone: &Zone) -> Option<i64> {
        let local = zone.to_local_ms(ms);
        let days = local.div_euclid(DAY_MS);
        let seconds = local.rem_euclid(DAY_MS) / 1000;
        let (year, month, day) = civil_of_days(days);

        Some(match self {
            Self::Year => year,
            Self::Quarter => (month + 2) / 3,
            Self::Month => month,
            // A week belongs to the year of its Thursday.
            Self::Week => days_since_new_year(days - days_since_monday(days) + 3)? / 7 + 1,
            Self::Day => day,
            Self::Hour => seconds / 3600,
            Self::Minute => seconds / 60 % 60,
            Self::Second => seconds % 60,
            Self::DayOfWeek => (days_since_monday(days) + 1) % 7,
            Self::IsoDayOfWeek => days_since_monday(days) + 1,
            Self::DayOfYear => days_since_new_year(days)? + 1,
            Self::Epoch => ms.div_euclid(1000),
            Self::IsoYear => civil_of_days(days - days_since_monday(days) + 3).0,
            Self::Decade => year.div_euclid(10),
            Self::Century => (year + 99).div_euclid(100),
            Self::Millennium => (year + 999).div_euclid(1000),
            Self::Millisecond => local.rem_euclid(60_000),
            Self::Microsecond => local.rem_euclid(60_000) * 1000,
        })
    }
}

/// Returns the microseconds since the Unix epoch. A date is its midnight in `zone`, so that no zone changes its day.
pub(super) fn to_instant(time: &Value, zone: &Zone) -> Option<i128> {
    let micros = time.epoch_micros()?;
    if matches!(time, Value::Date(_)) { from_local(micros, zone) } else { Some(micros) }
}

/// Returns the wall clock at an instant. Both are in microseconds.
pub(super) fn to_local(instant: i128, zone: &Zone) -> Option<i128> {
    let ms = instant.div_euclid(1000).try_into().ok()?;
    Some(i128::from(zone.to_local_ms(ms)) * 1000 + instant.rem_euclid(1000))
}

/// Returns the instant of a wall clock. As in PostgreSQL, a time that occurs twice means its second occurrence.
pub(super) fn from_local(local: i128, zone: &Zone) -> Option<i128> {
    let ms = local.div_euclid(1000).try_into().ok()?;
    let first = zone.to_utc_ms(ms);
    let next_day = first.checked_add(DAY_MS)?;
    let second = ms.checked_sub(zone.to_local_ms(next_day) - next_day)?;

    let instant = if zone.to_local_ms(second) == ms { second } else { first };
    Some(i128::from(instant) * 1000 + local.rem_euclid(1000))
}

/// Splits microseconds since the Unix epoch into the day and the microseconds since its midnight.
pub(super) fn split_day(micros: i128) -> Option<(i64, i64)> {
    let day = i128::from(DAY_US);
    Some((micros.div_euclid(day).try_into().ok()?, micros.rem_euclid(day).try_into().ok()?))
}

pub(super) fn join_day(days: i64, micros: i64) -> i128 {
    i128::from(days) * i128::from(DAY_US) + i128::from(micros)
}

pub(super) fn count_month_days(year: i64, month: i64) -> i64 {
    (29..=31).rev().find(|day| days_of_civil(year, month, *day).is_some()).unwrap_or(28)
}

/// Adds the months, the days and the rest, in this order. A day that its new month lacks becomes the last one.
pub(super) fn add_interval(time: i128, interval: Interval) -> Option<i128> {
    let (mut days, in_day) = split_day(time)?;
    if interval.months != 0 {
        let (year, month, day) = civil_of_days(days);
        let months = year * 12 + month - 1 + i64::from(interval.months);
        let year = months.div_euclid(12);
        let month = months.rem_euclid(12) + 1;
        days = days_of_civil(year, month, day.min(count_month_days(year, month)))?;
    }
    Some(join_day(days + i64::from(interval.days), in_day) + i128::from(interval.micros))
}

/// Returns the years, months, days and time from `start` to `end`. Days are borrowed from the earlier one's month.
pub(super) fn measure_age(end: i128, start: i128) -> Option<Interval> {
    if end < start {
        return negate_interval(measure_age(start, end)?);
    }

    let (end_days, end_time) = split_day(end)?;
    let (start_days, start_time) = split_day(start)?;
    let (end_year, end_month, end_day) = civil_of_days(end_days);
    let (year, month, day) = civil_of_days(start_days);

    let micros = end_time - start_time;
    let mut days = end_day - day - i64::from(micros < 0);
    let mut months = (end_year - year) * 12 + end_month - month;
    if days < 0 {
        days += count_month_days(year, month);
        months -= 1;
    }
    Some(Interval::new(months.try_into().ok()?, days.try_into().ok()?, micros.rem_euclid(DAY_US)))
}

pub(super) fn negate_interval(interval: Interval) -> Option<Interval> {
    Some(Interval::new(
        interval.months.checked_neg()?,
        interval.days.checked_neg()?,
        interval.micros.checked_neg()?,
    ))
}

fn days_since_monday(days: i64) -> i64 {
    // 1970-01-01 was a Thursday.
    (days + 3).rem_euclid(7)
}

fn days_since_new_year(days: i64) -> Option<i64> {
    Some(days - days_of_civil(civil_of_days(days).0, 1, 1)?)
}
