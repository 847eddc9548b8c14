//! Intervals as PostgreSQL defines them: months, days and microseconds, of which none converts exactly into another.

use std::cmp::Ordering;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::divide_rounded;
use super::number::{ScaledNumber, split_digits};
use crate::language::time::DAY_US;

const SECOND_US: i64 = 1_000_000;
const MINUTE_US: i64 = 60 * SECOND_US;
const HOUR_US: i64 = 60 * MINUTE_US;
/// The length of a month, where intervals are compared or a month is divided.
const MONTH_DAYS: i128 = 30;
/// Quantities are parsed in billionths.
const ONE: i128 = 1_000_000_000;

/// A span of time. `1 day` and `24:00:00` compare as equal in expressions, but are distinct values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Interval {
    pub months: i32,
    pub days: i32,
    pub micros: i64,
}

#[derive(Clone, Copy)]
enum Unit {
    Months(i128),
    Days(i128),
    Micros(i64),
}

const UNITS: [(&[&str], Unit); 12] = [
    (&["microsecond", "microseconds", "us", "usec", "usecs"], Unit::Micros(1)),
    (&["millisecond", "milliseconds", "ms", "msec", "msecs"], Unit::Micros(1000)),
    (&["second", "seconds", "s", "sec", "secs"], Unit::Micros(SECOND_US)),
    (&["minute", "minutes", "m", "min", "mins"], Unit::Micros(MINUTE_US)),
    (&["hour", "hours", "h", "hr", "hrs"], Unit::Micros(HOUR_US)),
    (&["day", "days", "d"], Unit::Days(1)),
    (&["week", "weeks", "w"], Unit::Days(7)),
    (&["month", "months", "mon", "mons"], Unit::Months(1)),
    (&["quarter", "quarters"], Unit::Months(3)),
    (&["year", "years", "y", "yr", "yrs"], Unit::Months(12)),
    (&["decade", "decades"], Unit::Months(120)),
    (&["century", "centuries"], Unit::Months(1200)),
];

impl Interval {
    /// Returns the interval with these parts.
    pub const fn new(months: i32, days: i32, micros: i64) -> Self {
        Self { months, days, micros }
    }

    /// Returns the length in microseconds, with months of 30 days and days of 24 hours.
    pub(crate) fn span_micros(self) -> i128 {
        let days = i128::from(self.months) * MONTH_DAYS + i128::from(self.days);
        days * i128::from(DAY_US) + i128::from(self.micros)
    }

    /// Returns PostgreSQL's form without its plus signs, which DuckDB does not read.
    pub(crate) fn to_portable_text(self) -> String {
        self.to_string().replace('+', "")
    }

    /// Parses PostgreSQL's form, such as `1 year 2 mons -3 days 04:05:06.5` or `90 min ago`, or that of ISO 8601, such
    /// as `P1DT2H`. A number without a unit is rejected.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let text = text.trim().to_ascii_lowercase();
        let mut sum = Sum::default();
        let positive = if let Some(rest) = text.strip_prefix("-p") {
            sum.add_iso(rest)?;
            false
        } else if let Some(rest) = text.strip_prefix('p') {
            sum.add_iso(rest)?;
            true
        } else {
            let earlier = text.strip_suffix(" ago");
            sum.add_words(earlier.unwrap_or(&text).trim_start_matches('@').trim())?;
            earlier.is_none()
        };

        let sign = if positive { 1 } else { -1 };
        Some(Self {
            months: (sign * sum.months).try_into().ok()?,
            days: (sign * sum.days).try_into().ok()?,
            micros: (sign * sum.micros).try_into().ok()?,
        })
    }
}

/// The parts of an interval that is being parsed.
#[derive(Default)]
struct Sum {
    months: i128,
    days: i128,
    micros: i128,
}

impl Sum {
    fn add_words(&mut self, mut text: &str) -> Option<()> {
        loop {
            let (number, rest) = split_number(text);
            text = match rest.strip_prefix(':') {
                Some(rest) => self.add_clock(number, rest)?,
                None => {
                    let rest = rest.trim_start();
                    let (word, rest) =
                        rest.split_at(rest.bytes().take_while(u8::is_ascii_alphabetic).count());
                    let (_, unit) = UNITS.iter().find(|(names, _)| names.contains(&word))?;
                    self.add(number, *unit)?;
                    rest
                }
            }
            .trim_start_matches([' ', ',']);

            if text.is_empty() {
                return Some(());
            }
        }
    }

    /// Adds `HOURS:MM[:SS[.F]]`, and returns the rest of the text.
    fn add_clock<'a>(&mut self, hours: &str, text: &'a str) -> Option<&'a str> {
        let (minutes, rest) = split_digits(text);
        let (seconds, rest) = rest.strip_prefix(':').map_or(("0", rest), split_number);
        let minutes = minutes.parse::<u8>().ok().filter(|minutes| *minutes < 60)?;
        let seconds = parse_billionths(seconds).filter(|seconds| (0..60 * ONE).contains(seconds))?;

        let whole_minutes = i128::from(hours.parse::<i64>().ok()?).abs() * 60 + i128::from(minutes);
        let micros = whole_minutes * i128::from(MINUTE_US) + divide_rounded(seconds, 1000)?;
        self.micros = self.micros.checked_add(if hours.starts_with('-') { -micros } else { micros })?;
        Some(rest)
    }

    fn add_iso(&mut self, text: &str) -> Option<()> {
        let (date, time) = text.split_once('t').unwrap_or((text, ""));
        let date_units =
            [('y', Unit::Months(12)), ('m', Unit::Months(1)), ('w', Unit::Days(7)), ('d', Unit::Days(1))];
        let time_units =
            [('h', Unit::Micros(HOUR_US)), ('m', Unit::Micros(MINUTE_US)), ('s', Unit::Micros(SECOND_US))];

        for (mut part, units) in [(date, &date_units[..]), (time, &time_units[..])] {
            for (letter, unit) in units {
                let (number, rest) = split_number(part);
                if let Some(rest) = rest.strip_prefix(*letter) {
                    self.add(number, *unit)?;
                    part = rest;
                }
            }
            if !part.is_empty() {
                return None;
            }
        }
        (!date.is_empty() || !time.is_empty()).then_some(())
    }

    /// Adds a quantity. As in PostgreSQL, a fraction of a year is rounded to months, and that of a month or a day is
    /// carried into the smaller units.
    fn add(&mut self, number: &str, unit: Unit) -> Option<()> {
        let quantity = parse_billionths(number)?;
        let (months, days, micros) = match unit {
            Unit::Months(1) => (quantity / ONE, quantity % ONE * MONTH_DAYS, 0),
            Unit::Months(months) => (divide_rounded(quantity * months, ONE)?, 0, 0),
            Unit::Days(days) => (0, quantity * days, 0),
            Unit::Micros(micros) => (0, 0, quantity.checked_mul(micros.into())?),
        };

        let micros = micros.checked_add(days % ONE * i128::from(DAY_US))?;
        self.months = self.months.checked_add(months)?;
        self.days = self.days.checked_add(days / ONE)?;
        self.micros = self.micros.checked_add(divide_rounded(micros, ONE)?)?;
        Some(())
    }
}

fn split_number(text: &str) -> (&str, &str) {
    let sign = usize::from(text.starts_with(['+', '-']));
    let digits = text[sign..].bytes().take_while(|byte| byte.is_ascii_digit() || *byte == b'.').count();
    text.split_at(sign + digits)
}

fn parse_billionths(number: &str) -> Option<i128> {
    let whole = ScaledNumber::parse(number, 0)?.value;
    let fraction = match number.find('.') {
        Some(point) if point + 1 < number.len() => ScaledNumber::parse(&number[point..], 9)?.value,
        _ => 0,
    };
    Some(whole * ONE + if number.starts_with('-') { -fraction } else { fraction })
}

impl Ord for Interval {
    fn cmp(&self, other: &Self) -> Ordering {
        (self.span_micros(), self.months, self.days).cmp(&(other.span_micros(), other.months, other.days))
    }
}

impl PartialOrd for Interval {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// Writes PostgreSQL's default form.
impl fmt::Display for Interval {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut space = "";
        // A positive part after a negative one has a sign.
        let mut plus = "";
        for (count, unit) in [(self.months / 12, "year"), (self.months % 12, "mon"), (self.days, "day")] {
            if count != 0 {
                let sign = if count > 0 { plus } else { "" };
                write!(f, "{space}{sign}{count} {unit}{}", if count == 1 { "" } else { "s" })?;
                space = " ";
                plus = if count < 0 { "+" } else { "" };
            }
        }
        if self.micros == 0 && !space.is_empty() {
            return Ok(());
        }

        let sign = if self.micros < 0 { "-" } else { plus };
        let seconds = (self.micros / SECOND_US).abs();
        write!(f, "{space}{sign}{:02}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60)?;
        match (self.micros % SECOND_US).abs() {
            0 => Ok(()),
            fraction => f.write_str(format!(".{fraction:06}").trim_end_matches('0')),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn intervals_are_read_and_written_as_in_postgresql() {
        for (text, expected) in [
            ("0 s", "00:00:00"),
            ("1 year 14 Months, 3d 4:05:06.50", "2 years 2 mons 3 days 04:05:06.5"),
            ("@ 90 min ago", "-01:30:00"),
            ("-1 day 2 hours", "-1 days +02:00:00"),
            ("-0:00:00.000001", "-00:00:00.000001"),
            ("1.5 months 1.5 weeks", "1 mon 25 days 12:00:00"),
            ("1.5 years", "1 year 6 mons"),
            ("P1Y2M-3DT100H0.25S", "1 year 2 mons -3 days +100:00:00.25"),
            ("PT1M", "00:01:00"),
        ] {
            assert_eq!(Interval::parse(text).unwrap().to_string(), expected);
        }
        for text in
            ["", "5", "P", "PT", "P1H", "day", "1 day 2", "1:60", "1 fortnight", "3000000000 days", "1.2.3 s"]
        {
            assert_eq!(Interval::parse(text), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn both_texts_round_trip(months: i32, days: i32, micros: i64) {
            let interval = Interval::new(months, days, micros);
            prop_assert_eq!(Interval::parse(&interval.to_string()), Some(interval));
            prop_assert_eq!(Interval::parse(&interval.to_portable_text()), Some(interval));
        }

        #[test]
        fn parsing_never_panics(text in "-?P?([-+]?[0-9.]{0,22}[ :TYMDHSé]?(centuries|us|h| ago)? ?){0,4}") {
            let _ = Interval::parse(&text);
        }
    }
}
