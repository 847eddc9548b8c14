//! The check of date patterns for fields that occur twice, as when Java's `HH:mm` is taken for hours and minutes.

/// What a piece of a pattern stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DateField {
    Year,
    Month,
    Day,
    Hour,
    Minute,
    Second,
    Fraction,
    Colon,
    Other,
}

impl DateField {
    fn name(self) -> Option<&'static str> {
        Some(match self {
            Self::Year => "year",
            Self::Month => "month",
            Self::Day => "day",
            Self::Hour => "hour",
            Self::Minute => "minute",
            Self::Second => "second",
            Self::Fraction => "fraction of the second",
            Self::Colon | Self::Other => return None,
        })
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// The second value of a field would replace the first.
    Reading,
    /// A field may well occur twice, as in the path `2024/2024-03-01`.
    Writing,
}

/// Returns the mistake in `pattern`, whose pieces are `fields`. `legend` says how it spells months and minutes.
pub(crate) fn check(pattern: &str, fields: &[DateField], purpose: Purpose, legend: &str) -> Option<String> {
    use DateField::{Colon, Day, Hour, Minute, Month, Other, Second, Year};

    let has = |run: &[DateField]| fields.windows(run.len()).any(|window| window == run);
    let ends_with_month =
        fields.strip_suffix(&[Hour, Other, Month]).is_some_and(|date| date.contains(&Month));
    if ends_with_month
        || has(&[Day, Hour, Month])
        || has(&[Day, Other, Hour, Month])
        || has(&[Hour, Month, Second])
        || has(&[Hour, Colon, Month])
        || has(&[Hour, Other, Month, Other, Second])
    {
        return Some(format!("the pattern `{pattern}` has the month in place of the minute; {legend}"));
    }
    if has(&[Year, Other, Minute, Other, Day]) {
        return Some(format!("the pattern `{pattern}` has the minute in place of the month; {legend}"));
    }
    if purpose == Purpose::Writing {
        return None;
    }

    let mut repeated = fields.iter().enumerate().filter(|(index, field)| fields[..*index].contains(field));
    let name = repeated.find_map(|(_, field)| field.name())?;
    Some(format!("the pattern `{pattern}` reads the {name} twice; correct or remove one of them ({legend})"))
}

/// Like [`check`], for a `strftime` pattern.
pub(crate) fn check_strftime(pattern: &str, purpose: Purpose) -> Option<String> {
    use DateField::{Colon, Day, Fraction, Hour, Minute, Month, Other, Second, Year};

    let mut fields = Vec::new();
    let mut chars = pattern.chars();
    while let Some(character) = chars.next() {
        if character != '%' {
            fields.push(if character == ':' { Colon } else { Other });
            continue;
        }

        // Flags and a width may precede the letter.
        let named: &[DateField] = match chars.find(|c| c.is_ascii_alphabetic() || *c == '%') {
            Some('Y' | 'y') => &[Year],
            Some('m' | 'b' | 'B' | 'h') => &[Month],
            Some('d' | 'e' | 'j') => &[Day],
            Some('H' | 'k' | 'I' | 'l') => &[Hour],
            Some('M') => &[Minute],
            Some('S') => &[Second],
            Some('f' | 'N') => &[Fraction],
            Some('F' | 'D') => &[Year, Month, Day],
            Some('T') => &[Hour, Minute, Second],
            Some('R') => &[Hour, Minute],
            _ => &[Other],
        };
        fields.extend_from_slice(named);
    }
    check(pattern, &fields, purpose, "`%m` is the month, and `%M` the minute")
}
