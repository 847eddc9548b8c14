//! PostgreSQL's templates for `to_char`, `to_date` and `to_timestamp`. A pattern that is not supported is an error, and
//! is never copied to the result.

use super::calendar::{self, HOUR_US, MINUTE_US, SECOND_US, TimePart};
use super::exact::{Exact, Rounding};
use super::parser::ParseError;
use crate::language::time::fields::DateField;
use crate::language::time::{Zone, civil_of_days, days_of_civil};
use crate::language::value::Value;

const MONTHS: &str = "January February March April May June July August September October November December";
const WEEKDAYS: &str = "Sunday Monday Tuesday Wednesday Thursday Friday Saturday";
/// The Julian day of 1970-01-01.
const JULIAN_EPOCH: i64 = 2_440_588;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Field {
    Part(TimePart),
    /// The last digits of the year.
    ShortYear,
    Hour12,
    /// The first digits of the fraction of the second.
    Fraction,
    SecondOfDay,
    WeekOfYear,
    WeekOfMonth,
    JulianDay,
    MonthName,
    DayName,
    Meridiem,
    OffsetHours,
    OffsetMinutes,
    ZoneName,
    Unsupported,
}

/// The patterns, each with its width. A pattern precedes its prefixes.
const PATTERNS: [(&str, Field, usize); 49] = [
    ("Y,YYY", Field::Unsupported, 0),
    ("YYYY", Field::Part(TimePart::Year), 4),
    ("YYY", Field::ShortYear, 3),
    ("YY", Field::ShortYear, 2),
    ("Y", Field::ShortYear, 1),
    ("IYYY", Field::Part(TimePart::IsoYear), 4),
    ("IDDD", Field::Unsupported, 0),
    ("IW", Field::Part(TimePart::Week), 2),
    ("ID", Field::Part(TimePart::IsoDayOfWeek), 1),
    ("I", Field::Unsupported, 0),
    ("MONTH", Field::MonthName, 9),
    ("MON", Field::MonthName, 3),
    ("MM", Field::Part(TimePart::Month), 2),
    ("MI", Field::Part(TimePart::Minute), 2),
    ("MS", Field::Fraction, 3),
    ("US", Field::Fraction, 6),
    ("FF1", Field::Fraction, 1),
    ("FF2", Field::Fraction, 2),
    ("FF3", Field::Fraction, 3),
    ("FF4", Field::Fraction, 4),
    ("FF5", Field::Fraction, 5),
    ("FF6", Field::Fraction, 6),
    ("DAY", Field::DayName, 9),
    ("DY", Field::DayName, 3),
    ("DDD", Field::Part(TimePart::DayOfYear), 3),
    ("DD", Field::Part(TimePart::Day), 2),
    ("D", Field::Part(TimePart::DayOfWeek), 1),
    ("HH24", Field::Part(TimePart::Hour), 2),
    ("HH12", Field::Hour12, 2),
    ("HH", Field::Hour12, 2),
    ("SSSSS", Field::SecondOfDay, 1),
    ("SSSS", Field::SecondOfDay, 1),
    ("SS", Field::Part(TimePart::Second), 2),
    ("AM", Field::Meridiem, 2),
    ("PM", Field::Meridiem, 2),
    ("Q", Field::Part(TimePart::Quarter), 1),
    ("WW", Field::WeekOfYear, 2),
    ("W", Field::WeekOfMonth, 1),
    ("CC", Field::Part(TimePart::Century), 2),
    ("J", Field::JulianDay, 1),
    ("TZH", Field::OffsetHours, 2),
    ("TZM", Field::OffsetMinutes, 2),
    ("TZ", Field::ZoneName, 3),
    ("OF", Field::OffsetHours, 2),
    ("A.M.", Field::Unsupported, 0),
    ("P.M.", Field::Unsupported, 0),
    ("AD", Field::Unsupported, 0),
    ("BC", Field::Unsupported, 0),
    ("RM", Field::Unsupported, 0),
];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Case {
    Upper,
    Lower,
    Capitalized,
}

impl Case {
    fn apply(self, word: &str) -> String {
        match self {
            Self::Upper => word.to_ascii_uppercase(),
            Self::Lower => word.to_ascii_lowercase(),
            Self::Capitalized => word[..1].to_ascii_uppercase() + &word[1..].to_ascii_lowercase(),
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct Pattern {
    name: &'static str,
    field: Field,
    width: usize,
    case: Case,
    /// Whether `FM` precedes it.
    is_compact: bool,
    /// The case of the `TH` that follows it.
    ordinal: Option<Case>,
}

#[derive(Clone, Copy, Debug)]
enum Piece {
    Character(char),
    Pattern(Pattern),
}

#[derive(Clone, Debug)]
pub(super) struct TimeTemplate(Vec<Piece>);

/// Splits `text` after the pattern that it starts with.
fn split_pattern(text: &str) -> Option<(Pattern, &str)> {
    let compact = ["FM", "fm", "TM", "tm"].iter().find_map(|prefix| text.strip_prefix(prefix));
    let text = compact.unwrap_or(text);
    PATTERNS.iter().find_map(|&(name, field, width)| {
        let (written, rest) = text.split_at_checked(name.len())?;
        let cases = [Case::Upper, Case::Lower, Case::Capitalized];
        let cases = &cases[..if matches!(field, Field::MonthName | Field::DayName) { 3 } else { 2 }];
        let case = *cases.iter().find(|case| case.apply(name) == written)?;

        let ordinal = [Case::Upper, Case::Lower].into_iter().find(|case| rest.starts_with(&case.apply("th")));
        let pattern = Pattern { name, field, width, case, is_compact: compact.is_some(), ordinal };
        Some((pattern, &rest[if ordinal.is_some() { 2 } else { 0 }..]))
    })
}

impl TimeTemplate {
    pub(super) fn parse(template: &str) -> Result<Self, ParseError> {
        let mut pieces = Vec::new();
        let mut is_quoted = false;
        let mut rest = template.strip_prefix("FX").unwrap_or(template);
        while !rest.is_empty() {
            if !is_quoted && let Some((pattern, after)) = split_pattern(rest) {
                pieces.push(Piece::Pattern(pattern));
                rest = after;
                continue;
            }

            let mut chars = rest.chars();
            match chars.next() {
                Some('"') => is_quoted = !is_quoted,
                Some('\\') if is_quoted || chars.as_str().starts_with('"') => {
                    pieces.extend(chars.next().map(Piece::Character));
                }
                other => pieces.extend(other.map(Piece::Character)),
            }
            rest = chars.as_str();
        }

        if template.contains("%Y") || template.contains("%H") || template.contains("%m") {
            return Err(ParseError(format!(
                "`{template}` is no template such as 'YYYY-MM-DD'; use `date_format`"
            )));
        }
        Self(pieces)
            .require("is not supported; put text in double quotes", |field| field != Field::Unsupported)
    }

    /// Rejects the patterns that an interval has no value for.
    pub(super) fn require_span(self) -> Result<Self, ParseError> {
        use TimePart::{Day, Hour, Minute, Month, Second, Year};
        self.require("does not apply to an interval", |field| {
            matches!(
                field,
                Field::Part(Year | Month | Day | Hour | Minute | Second)
                    | Field::Fraction
                    | Field::SecondOfDay
            )
        })
    }

    /// Rejects a template that does not determine a time.
    pub(super) fn require_readable(self) -> Result<Self, ParseError> {
        use TimePart::{Century, IsoYear, Quarter, Week, Year};
        if !self.list_patterns().any(|pattern| matches!(pattern.field, Field::Part(Year) | Field::ShortYear))
        {
            return Err(ParseError("a template for reading needs a year, as in 'YYYY-MM-DD'".to_owned()));
        }
        self.require("cannot be read", |field| {
            !matches!(
                field,
                Field::Part(Century | IsoYear | Quarter | Week) | Field::ZoneName | Field::JulianDay
            ) && !matches!(field, Field::SecondOfDay | Field::WeekOfYear | Field::WeekOfMonth)
        })
    }

    fn list_patterns(&self) -> impl Iterator<Item = &Pattern> {
        self.0
            .iter()
            .filter_map(|piece| if let Piece::Pattern(pattern) = piece { Some(pattern) } else { None })
    }

    fn require(self, problem: &str, is_allowed: fn(Field) -> bool) -> Result<Self, ParseError> {
        let rejected =
            self.list_patterns().find(|pattern| !is_allowed(pattern.field)).map(|pattern| pattern.name);
        match rejected {
            Some(name) => Err(ParseError(format!("`{name}` in a template {problem}"))),
            None => Ok(self),
        }
    }

    /// Returns what each piece stands for.
    pub(super) fn list_fields(&self) -> Vec<DateField> {
        let classify = |piece: &Piece| match piece {
            Piece::Character(':') => DateField::Colon,
            Piece::Character(_) => DateField::Other,
            Piece::Pattern(pattern) => match pattern.field {
                Field::Part(TimePart::Year) | Field::ShortYear => DateField::Year,
                Field::Part(TimePart::Month) | Field::MonthName => DateField::Month,
                Field::Part(TimePart::Day | TimePart::DayOfYear) => DateField::Day,
                Field::Part(TimePart::Hour) | Field::Hour12 => DateField::Hour,
                Field::Part(TimePart::Minute) => DateField::Minute,
                Field::Part(TimePart::Second) => DateField::Second,
                Field::Fraction => DateField::Fraction,
                _ => DateField::Other,
            },
        };
        self.0.iter().map(classify).collect()
    }

    /// Writes a date, a time in `zone`, or an interval. Returns `None` if it is out of range.
    pub(super) fn write(&self, value: &Value, zone: &Zone) -> Option<String> {
        let (instant_ms, ms, in_day) = match value {
            Value::Interval(interval) => (0, 0, interval.micros),
            time => {
                let instant = calendar::to_instant(time, zone)?;
                let local = calendar::to_local(instant, zone)?;
                let to_ms = |micros: i128| i64::try_from(micros.div_euclid(1000)).ok();
                (to_ms(instant)?, to_ms(local)?, calendar::split_day(local)?.1)
            }
        };
        let utc = Zone::utc();
        let part = |part: TimePart| match value {
            Value::Interval(_) if part == TimePart::Second => Some(in_day / SECOND_US % 60),
            Value::Interval(interval) => part.extract_whole(*interval),
            _ => part.extract(ms, &utc),
        };

        let mut out = String::new();
        for piece in &self.0 {
            match piece {
                Piece::Character(character) => out.push(*character),
                Piece::Pattern(pattern) => out.push_str(&pattern.write(&part, in_day, zone, instant_ms)?),
            }
        }
        Some(out)
    }

    /// Returns the local time in microseconds, and its offset if there is one. As in PostgreSQL, any separator stands
    /// for any other, and the text may end before the template does, or after it.
    pub(super) fn read(&self, mut text: &str) -> Option<(i128, Option<i64>)> {
        let mut reading = Reading { month: 1, day: 1, ..Reading::default() };
        for (index, piece) in self.0.iter().enumerate() {
            let next = self.0.get(index + 1);
            let is_signed = text.starts_with(['+', '-']);
            text = match piece {
                _ if text.trim().is_empty() => break,
                // Writers omit a fraction of zero, with its point.
                Piece::Character('.') | Piece::Pattern(Pattern { field: Field::Fraction, .. })
                    if is_signed
                        && is_offset(self.0[index..].iter().find(|piece| !may_be_omitted(piece))) =>
                {
                    text
                }
                Piece::Character(character) if character.is_alphanumeric() => {
                    text.strip_prefix(|_: char| true)?
                }
                // The sign of an offset is no separator.
                Piece::Character(_) if is_signed && is_offset(next) => text,
                Piece::Character(_) => text.strip_prefix(|c: char| !c.is_alphanumeric()).unwrap_or(text),
                Piece::Pattern(pattern) => {
                    let is_adjacent = matches!(next, Some(Piece::Pattern(_)));
                    reading.read(pattern, text.trim_start(), is_adjacent)?
                }
            };
        }
        reading.finish()
    }
}

fn may_be_omitted(piece: &Piece) -> bool {
    matches!(piece, Piece::Character('.' | ' ') | Piece::Pattern(Pattern { field: Field::Fraction, .. }))
}

fn is_offset(piece: Option<&Piece>) -> bool {
    matches!(piece, Some(Piece::Pattern(Pattern { field: Field::OffsetHours, .. })))
}

impl Pattern {
    fn write_offset(&self, minutes: i64) -> String {
        let hours = format!("{}{:02}", if minutes < 0 { '-' } else { '+' }, minutes.abs() / 60);
        match minutes.abs() % 60 {
            rest if rest > 0 && self.name == "OF" => format!("{hours}:{rest:02}"),
            _ => hours,
        }
    }

    fn write(
        &self,
        part: &dyn Fn(TimePart) -> Option<i64>,
        in_day: i64,
        zone: &Zone,
        instant_ms: i64,
    ) -> Option<String> {
        let word = |word: &str| {
            let word = self.case.apply(&word[..word.len().min(self.width)]);
            Some(format!("{word:width$}", width = if self.is_compact { 0 } else { self.width }))
        };
        let name = |names: &str, index: i64| word(names.split(' ').nth(index.try_into().ok()?)?);
        let digits = u32::try_from(self.width).ok()?;

        let number = match self.field {
            Field::MonthName => return name(MONTHS, part(TimePart::Month)? - 1),
            Field::DayName => return name(WEEKDAYS, part(TimePart::DayOfWeek)?),
            Field::Meridiem => return word(if in_day < 12 * HOUR_US { "am" } else { "pm" }),
            Field::ZoneName => return Some(self.case.apply(&zone.abbreviation_at(instant_ms))),
            Field::OffsetHours => return Some(self.write_offset(zone.offset_ms(instant_ms) / 60_000)),
            Field::OffsetMinutes => zone.offset_ms(instant_ms).abs() / 60_000 % 60,
            Field::Unsupported => 0,
            Field::Part(TimePart::DayOfWeek) => part(TimePart::DayOfWeek)? + 1,
            Field::Part(field) => part(field)?,
            Field::ShortYear => part(TimePart::Year)? % 10_i64.pow(digits),
            Field::Hour12 => (in_day / HOUR_US + 11) % 12 + 1,
            Field::Fraction => in_day % SECOND_US / 10_i64.pow(6 - digits),
            Field::SecondOfDay => in_day / SECOND_US,
            Field::WeekOfYear => (part(TimePart::DayOfYear)? - 1) / 7 + 1,
            Field::WeekOfMonth => (part(TimePart::Day)? - 1) / 7 + 1,
            Field::JulianDay => part(TimePart::Epoch)?.div_euclid(86_400) + JULIAN_EPOCH,
        };

        let width = match self.field {
            Field::Fraction => self.width,
            _ if self.is_compact => 0,
            Field::Part(TimePart::Day) => self.width,
            _ => self.width + usize::from(number < 0),
        };
        let suffix = match (number % 100, number % 10) {
            (11..=13, _) => "th",
            (_, 1) => "st",
            (_, 2) => "nd",
            (_, 3) => "rd",
            _ => "th",
        };
        Some(format!("{number:0width$}{}", self.ordinal.map(|case| case.apply(suffix)).unwrap_or_default()))
    }
}

/// The fields that have been read so far.
#[derive(Default)]
struct Reading {
    year: Option<i64>,
    month: i64,
    day: i64,
    day_of_year: Option<i64>,
    hour: i64,
    is_12_hour_clock: bool,
    is_afternoon: bool,
    minute: i64,
    second: i64,
    micros: i64,
    /// The sign of the offset, and its length in microseconds.
    offset: Option<(i64, i64)>,
}

impl Reading {
    /// Reads one field, and returns the rest of the text. A number that another field adjoins has a fixed width.
    fn read<'t>(&mut self, pattern: &Pattern, mut text: &'t str, is_adjacent: bool) -> Option<&'t str> {
        let find_word = |text: &'t str, words: &str| {
            words.split(' ').zip(0_i64..).find_map(|(word, index)| {
                let word = &word[..word.len().min(pattern.width)];
                let (written, rest) = text.split_at_checked(word.len())?;
                written.eq_ignore_ascii_case(word).then_some((index, rest))
            })
        };
        match pattern.field {
            Field::DayName => return Some(find_word(text, WEEKDAYS)?.1),
            Field::MonthName => {
                let (index, rest) = find_word(text, MONTHS)?;
                self.month = index + 1;
                return Some(rest);
            }
            Field::Meridiem => {
                let (index, rest) = find_word(text, "am pm")?;
                self.is_afternoon = index == 1;
                self.is_12_hour_clock = true;
                return Some(rest);
            }
            Field::OffsetHours => {
                self.offset = Some((if text.starts_with('-') { -1 } else { 1 }, 0));
                text = text.strip_prefix(['+', '-']).unwrap_or(text);
            }
            _ => {}
        }

        let limit = if is_adjacent && !pattern.is_compact { pattern.width } else { usize::MAX };
        let (digits, rest) = text.split_at(text.bytes().take(limit).take_while(u8::is_ascii_digit).count());
        let number = i64::from(digits.parse::<i32>().ok()?);
        self.set(pattern.field, number, digits.len())?;

        if pattern.name == "OF"
            && let Some(after) = rest.strip_prefix(':')
        {
            let minutes = after.get(..2).filter(|digits| !digits.starts_with('+'))?.parse::<u8>().ok()?;
            self.set(Field::OffsetMinutes, minutes.into(), 2)?;
            return after.get(2..);
        }
        rest.get(if pattern.ordinal.is_some() { 2 } else { 0 }..)
    }

    fn set(&mut self, field: Field, number: i64, digits: usize) -> Option<()> {
        match field {
            // A short year is the one nearest to 2020.
            Field::ShortYear if digits < 4 => {
                self.year = Some(match number {
                    70..100 => number + 1900,
                    520.. => number + 1000,
                    _ => number + 2000,
                });
            }
            Field::ShortYear | Field::Part(TimePart::Year) => self.year = Some(number),
            Field::Part(TimePart::Month) => self.month = number,
            Field::Part(TimePart::Day) => self.day = number,
            Field::Part(TimePart::DayOfYear) => self.day_of_year = Some(number),
            Field::Part(TimePart::Hour) | Field::Hour12 => {
                self.hour = number;
                self.is_12_hour_clock |= field == Field::Hour12;
            }
            Field::Part(TimePart::Minute) => self.minute = number,
            Field::Part(TimePart::Second) => self.second = number,
            Field::Fraction => self.micros = number * 10_i64.pow(6_u32.checked_sub(digits.try_into().ok()?)?),
            Field::OffsetHours if number < 16 => self.offset.as_mut()?.1 += number * HOUR_US,
            Field::OffsetMinutes if number < 60 => self.offset.get_or_insert((1, 0)).1 += number * MINUTE_US,
            Field::OffsetHours | Field::OffsetMinutes => return None,
            // The day of the week adds nothing to a date.
            _ => {}
        }
        Some(())
    }

    fn finish(self) -> Option<(i128, Option<i64>)> {
        let year = self.year.filter(|year| *year > 0)?;
        let days = match self.day_of_year {
            Some(day) => {
                Some(days_of_civil(year, 1, 1)? + day - 1).filter(|days| civil_of_days(*days).0 == year)
            }
            None => days_of_civil(year, self.month, self.day),
        }?;

        let hours = if self.is_12_hour_clock { 1..=12 } else { 0..=23 };
        if !hours.contains(&self.hour) || self.minute > 59 || self.second > 59 {
            return None;
        }
        let hour = if self.is_12_hour_clock {
            self.hour % 12 + 12 * i64::from(self.is_afternoon)
        } else {
            self.hour
        };

        let in_day = hour * HOUR_US + self.minute * MINUTE_US + self.second * SECOND_US + self.micros;
        Some((calendar::join_day(days, in_day), self.offset.map(|(sign, length)| sign * length)))
    }
}

/// A template for numbers, such as `FM9,990.00`.
#[derive(Clone, Debug)]
pub(super) struct NumberTemplate {
    is_compact: bool,
    has_plus_sign: bool,
    prefix: String,
    /// `9`, `0` and `,`.
    whole: String,
    /// `9` and `0`, if there is a point.
    fraction: Option<String>,
    suffix: String,
}

impl NumberTemplate {
    pub(super) fn parse(template: &str) -> Result<Self, ParseError> {
        let text = template.to_ascii_uppercase().replace('G', ",").replace('D', ".");
        let padded = text.strip_prefix("FM").unwrap_or(&text);
        let signed = padded.trim_start_matches('$');
        let unsigned = signed.strip_prefix('S').unwrap_or(signed);
        let digits = unsigned.trim_end_matches(['%', ' ']);

        let (whole, fraction) =
            digits.split_once('.').map_or((digits, None), |(whole, rest)| (whole, Some(rest)));
        let is_valid = whole.starts_with(['9', '0'])
            && whole.chars().all(|c| matches!(c, '9' | '0' | ','))
            && fraction
                .is_none_or(|places| !places.is_empty() && places.chars().all(|c| matches!(c, '9' | '0')));
        if !is_valid {
            return Err(ParseError(format!(
                "`{template}` is not a template for numbers such as 'FM9,990.00'"
            )));
        }

        Ok(Self {
            is_compact: padded.len() < text.len(),
            has_plus_sign: unsigned.len() < signed.len(),
            prefix: padded[..padded.len() - signed.len()].to_owned(),
            whole: whole.to_owned(),
            fraction: fraction.map(str::to_owned),
            suffix: unsigned[digits.len()..].to_owned(),
        })
    }

    /// A number that does not fit is written with `#` for its digits. Returns `None` if it is out of range.
    pub(super) fn write(&self, number: &Exact) -> Option<String> {
        let places = self.fraction.as_deref().unwrap_or_default();
        let rounded = number.round(places.len().try_into().ok()?, Rounding::HalfAwayFromZero).ok()?;
        let text = rounded.abs().ok()?.to_text();
        let (whole, fraction) = text.split_once('.').unwrap_or((&text, ""));

        // The zeros at the end of the fraction are dropped only where the template has nines.
        let kept = if self.is_compact { places.trim_end_matches('9').len() } else { places.len() };
        let mut fraction = format!("{fraction:0<kept$}");
        let whole = if whole == "0" && !fraction.is_empty() { "" } else { whole };

        let positions = self.whole.replace(',', "");
        let width = positions.trim_start_matches('9').len();
        let mut digits = format!("{whole:0>width$}");
        if digits.len() > positions.len() {
            digits = "#".repeat(positions.len());
            fraction = "#".repeat(places.len());
        }

        let mut reversed = String::new();
        for position in self.whole.chars().rev() {
            if !digits.is_empty() {
                reversed.extend(if position == ',' { Some(',') } else { digits.pop() });
            }
        }
        if rounded.sign() < 0 || self.has_plus_sign {
            reversed.push(if rounded.sign() < 0 { '-' } else { '+' });
        }

        let whole: String = reversed.chars().rev().collect();
        let width = if self.is_compact { 0 } else { self.whole.len() + 1 };
        let point = if self.fraction.is_some() { "." } else { "" };
        Some(format!("{}{whole:>width$}{point}{fraction}{}", self.prefix, self.suffix))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_offset_keeps_its_minutes_and_is_no_fraction() {
        let template = TimeTemplate::parse("YYYY-MM-DD HH24:MI:SS.USOF").unwrap();
        let spaced = TimeTemplate::parse("YYYY-MM-DD HH24:MI:SS.US OF").unwrap();
        assert_eq!(template.read("2024-01-05 00:00:00+05:+3"), None);
        let midnight = template.read("2024-01-05").unwrap().0;
        for (time, micros, minutes) in
            [("00:00:00.5+05:30", 500_000, 330), ("00:00:00+05", 0, 300), ("00:00:00-03:30", 0, -210)]
        {
            let expected = (midnight + micros, Some(minutes * MINUTE_US));
            assert_eq!(template.read(&format!("2024-01-05 {time}")), Some(expected), "{time}");
            assert_eq!(spaced.read(&format!("2024-01-05 {time}")), Some(expected), "{time}");
        }
    }
}
