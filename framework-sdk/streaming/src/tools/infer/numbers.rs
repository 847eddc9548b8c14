//! Inference of number types and of the decimal mark.

use crate::connectors::source::format::drift::{MAX_FLOAT_DIGITS, is_padded};
use crate::language::value::Type;

/// The last word in the name of a column whose numbers have parts, not a fraction.
const VERSION_WORDS: [&str; 10] =
    ["version", "ver", "release", "revision", "rev", "firmware", "build", "section", "chapter", "clause"];
/// The words in the name of a column that holds no versions.
const QUANTITY_WORDS: [&str; 12] = [
    "amount", "price", "cost", "total", "sum", "fee", "tax", "rate", "balance", "revenue", "value", "weight",
];

/// Whether the numbers of a column are versions, of which `1.10` differs from `1.1`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Versions<'v> {
    No,
    /// None has a zero to lose, but the next one may be `1.10`.
    Possible,
    /// With an example.
    Likely(&'v str),
}

/// Programs write numbers with fixed places or with as few as possible, so `1.9` beside `1.10` is a version.
pub(super) fn detect_versions<'v>(name: &str, values: &[&'v str]) -> Versions<'v> {
    let is_part = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    let Some(example) = values.iter().copied().find(|value| value.contains(['.', ','])) else {
        return Versions::No;
    };
    if !values.iter().all(|value| value.splitn(2, ['.', ',']).all(is_part)) {
        return Versions::No;
    }

    let padded = values.iter().copied().find(|value| is_padded(value));
    let words = split_words(name);
    let last_word = words.iter().rfind(|word| !matches!(word.as_str(), "" | "no" | "number"));
    if last_word.is_some_and(|word| VERSION_WORDS.contains(&word.as_str())) {
        return Versions::Likely(padded.unwrap_or(example));
    }

    let fractions = || values.iter().filter_map(|value| Some(value.split_once('.')?.1));
    let is_quantity = words.iter().any(|word| QUANTITY_WORDS.contains(&word.as_str()))
        || fractions().any(|fraction| fraction.len() > 1 && fraction.starts_with('0'));
    if is_quantity || fractions().all(|fraction| fraction.len() > 1) {
        return Versions::No;
    }
    padded.map_or(Versions::Possible, Versions::Likely)
}

/// Splits a name such as `appVersion` or `unit_price` into its words, in lower case.
fn split_words(name: &str) -> Vec<String> {
    let mut spaced = String::new();
    for character in name.chars() {
        if character.is_uppercase() && spaced.ends_with(char::is_lowercase) {
            spaced.push(' ');
        }
        spaced.push(character);
    }
    spaced.split(|character: char| !character.is_alphabetic()).map(str::to_lowercase).collect()
}

/// The character before the fraction. The other one can separate thousands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DecimalMark {
    Point,
    Comma,
}

impl DecimalMark {
    pub(super) fn thousands_separator(self) -> char {
        if self == Self::Point { ',' } else { '.' }
    }

    /// Returns the narrowest type that holds all digits of all values, if they are numbers with this mark.
    pub(super) fn infer_type(self, values: &[&str]) -> Option<Type> {
        let mut is_int = true;
        let mut is_decimal = true;
        let mut is_float = true;
        for value in values {
            let plain = self.normalize(value)?;
            let mantissa = plain.split(['e', 'E']).next()?;
            is_int &= !plain.contains(['.', 'e', 'E']);
            // An integer beyond 64 bits is an identifier.
            if !plain.contains(['.', 'e', 'E']) && plain.parse::<i64>().is_err() {
                return None;
            }

            is_decimal &= mantissa.len() == plain.len() && Type::Decimal.parse(&plain).is_some();
            let digits = mantissa.trim_matches(['-', '0', '.']).bytes().filter(u8::is_ascii_digit).count();
            is_float &= digits <= MAX_FLOAT_DIGITS && Type::Float.parse(&plain).is_some();
        }

        let candidates = [(is_int, Type::Int), (is_decimal, Type::Decimal), (is_float, Type::Float)];
        candidates.into_iter().find_map(|(fits, kind)| fits.then_some(kind))
    }

    /// Returns a number with a decimal point and no thousands separators. Codes that only look like numbers are
    /// rejected: `007`, `+4930123` and `12E3`.
    fn normalize(self, text: &str) -> Option<String> {
        let is_digits = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
        let mark = if self == Self::Point { '.' } else { ',' };
        let separator = self.thousands_separator();

        let unsigned = text.strip_prefix('-').unwrap_or(text);
        let (mantissa, exponent) = unsigned.split_once(['e', 'E']).unwrap_or((unsigned, "+0"));
        let (whole, fraction) = mantissa.split_once(mark).unwrap_or((mantissa, "0"));
        let mut groups = whole.split(separator);
        let first = groups.next()?;

        let is_number = (is_digits(first) || (whole.is_empty() && mantissa.starts_with('.')))
            && (whole == "0" || !first.starts_with('0'))
            && groups.all(|group| first.len() <= 3 && group.len() == 3 && is_digits(group))
            && is_digits(fraction)
            && exponent
                .strip_prefix(['+', '-'])
                .map_or(is_digits(exponent) && mantissa.contains(mark), is_digits);
        is_number.then(|| text.replace(separator, "").replace(mark, "."))
    }
}
