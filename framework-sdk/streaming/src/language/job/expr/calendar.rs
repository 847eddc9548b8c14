//! Calendar arithmetic for `date_trunc` and `date_part`. Weeks are those of ISO 8601, and start on Monday.

use serde::Serialize;

use crate::language::time::{DAY_MS, Zone, civil_of_days, days_of_civil};

/// A unit of `date_trunc`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum TimeUnit {
    Millis(i64),
    Day,
    Week,
    Months(i64),
}

impl TimeUnit {
    pub(super) const NAMES: [(&str, Self); 8] = [
        ("second", Self::Millis(1000)),
        ("minute", Self::Millis(60_000)),
        ("hour", Self::Millis(3_600_000)),
        ("day", Self::Day),
        ("week", Self::Week),
        ("month", Self::Months(1)),
        ("quarter", Self::Months(3)),
        ("year", Self::Months(12)),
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
}

impl TimePart {
    pub(super) const NAMES: [(&str, Self); 12] = [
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
    ];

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
        })
    }
}

fn days_since_monday(days: i64) -> i64 {
    // 1970-01-01 was a Thursday.
    (days + 3).rem_euclid(7)
}

fn days_since_new_year(days: i64) -> Option<i64> {
    Some(days - days_of_civil(civil_of_days(days).0, 1, 1)?)
}
