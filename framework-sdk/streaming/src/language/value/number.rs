//! Number syntax: exact parsing of decimal text with an exponent, and regional separators.

/// Maximum length of a number with regional separators.
pub(crate) const MAX_NUMBER_BYTES: usize = 96;

/// A number multiplied by a power of ten.
pub(crate) struct ScaledNumber {
    /// Truncated toward zero.
    pub(crate) value: i128,
    is_negative: bool,
    /// Only zeros were truncated.
    is_exact: bool,
}

impl ScaledNumber {
    /// Parses a number such as `-1.25e3` and multiplies it by `10^scale`.
    pub(crate) fn parse(text: &str, scale: i32) -> Option<Self> {
        let is_negative = text.starts_with('-');
        let (whole, rest) = split_digits(text.strip_prefix(['-', '+']).unwrap_or(text));
        let (fraction, rest) = rest.strip_prefix('.').map_or(("", rest), split_digits);
        let exponent: i16 = if rest.is_empty() { 0 } else { rest.strip_prefix(['e', 'E'])?.parse().ok()? };
        if whole.is_empty() && fraction.is_empty() {
            return None;
        }

        // The number of digits still to come before the point of the result.
        let mut remaining = i64::try_from(whole.len()).ok()? + i64::from(exponent) + i64::from(scale);
        let mut magnitude = 0u64;
        let mut is_exact = true;
        for digit in whole.bytes().chain(fraction.bytes()) {
            if remaining > 0 {
                magnitude = magnitude.checked_mul(10)?.checked_add(u64::from(digit - b'0'))?;
                remaining -= 1;
            } else {
                is_exact &= digit == b'0';
            }
        }
        if remaining > 0 && magnitude != 0 {
            magnitude = magnitude.checked_mul(10u64.checked_pow(u32::try_from(remaining).ok()?)?)?;
        }

        let magnitude = i128::from(magnitude);
        Some(Self { value: if is_negative { -magnitude } else { magnitude }, is_negative, is_exact })
    }

    /// Returns the value, unless a digit would be lost.
    pub(crate) fn to_exact(&self) -> Option<i128> {
        self.is_exact.then_some(self.value)
    }

    /// Returns the value, rounded down.
    pub(crate) fn floor(&self) -> i128 {
        self.value - i128::from(self.is_negative && !self.is_exact)
    }
}

/// Parses 1 to 18 digits, which cannot overflow. This is the fast path for the most common integers.
#[inline]
pub(crate) fn parse_plain_digits(text: &str) -> Option<i64> {
    if !(1..=18).contains(&text.len()) {
        return None;
    }

    let (head, rest) = match text.as_bytes().split_first_chunk() {
        Some((eight, rest)) => (parse_eight_digits(*eight)?, rest),
        None => (0, text.as_bytes()),
    };
    rest.iter().try_fold(head, |sum, byte| byte.is_ascii_digit().then(|| sum * 10 + i64::from(byte - b'0')))
}

/// Parses digits as one word: it joins neighbors to pairs, the pairs to fours, and those to the number.
#[inline]
fn parse_eight_digits(text: [u8; 8]) -> Option<i64> {
    let digits = u64::from_le_bytes(text) ^ 0x3030_3030_3030_3030;
    // Only 0 to 9 are below 16 both before and after adding 6.
    if (digits | digits.wrapping_add(0x0606_0606_0606_0606)) & 0xf0f0_f0f0_f0f0_f0f0 != 0 {
        return None;
    }

    let pairs = (digits * 10 + (digits >> 8)) & 0x00ff_00ff_00ff_00ff;
    let fours = (pairs * 100 + (pairs >> 16)) & 0x0000_ffff_0000_ffff;
    Some(((fours & 0xffff) * 10_000 + (fours >> 32)).cast_signed())
}

/// Splits `text` after its leading digits.
pub(crate) fn split_digits(text: &str) -> (&str, &str) {
    text.split_at(text.bytes().take_while(u8::is_ascii_digit).count())
}

/// The separators within numbers. The default is a decimal point and no grouping.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Separators {
    pub(crate) decimal_comma: bool,
    pub(crate) thousands: Option<char>,
}

impl Separators {
    /// Rewrites `text` with the default separators. Groups must have three digits, so that `1.5` is never read as 15.
    pub(crate) fn normalize<'b>(self, text: &str, buffer: &'b mut [u8; MAX_NUMBER_BYTES]) -> Option<&'b str> {
        let mut length = 0;
        let mut push = |part: &str| {
            buffer.get_mut(length..length + part.len())?.copy_from_slice(part.as_bytes());
            length += part.len();
            Some(())
        };

        let text = text.trim();
        let (first, mut rest) = split_digits(text.strip_prefix(['-', '+']).unwrap_or(text));
        push(&text[..text.len() - rest.len()])?;
        while let Some((group, after)) = rest.strip_prefix(|c| self.is_thousands(c)).map(split_digits) {
            if group.len() != 3 || !(1..=3).contains(&first.len()) || first.starts_with('0') {
                return None;
            }
            push(group)?;
            rest = after;
        }

        if self.decimal_comma {
            if rest.contains('.') {
                return None;
            }
            if let Some(fraction) = rest.strip_prefix(',') {
                push(".")?;
                rest = fraction;
            }
        }
        push(rest)?;
        str::from_utf8(&buffer[..length]).ok()
    }

    fn is_thousands(self, found: char) -> bool {
        // Spreadsheets write no-break spaces and typographic apostrophes.
        let found = match found {
            '\u{a0}' | '\u{202f}' => ' ',
            '\u{2019}' => '\'',
            other => other,
        };
        self.thousands == Some(found)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use crate::language::value::{Type, Value};

    #[test]
    fn no_digit_is_lost() {
        for (text, value) in
            [("3.0", 3), ("-1.25E2", -125), ("0e999", 0), ("-9223372036854775808.0", i64::MIN)]
        {
            assert_eq!(Type::Int.parse(text), Some(Value::Int(value)), "{text}");
        }
        for text in ["3.5", "1e-1", "1e19", "9223372036854775808", "3.000000000000000000000001", "e3", "1e"] {
            assert_eq!(Type::Int.parse(text), None, "{text}");
        }
        assert_eq!(Type::Decimal.parse("1.500000000000000000"), Some(Value::Decimal(1_500_000)));
    }

    #[test]
    fn plain_digits_are_checked_at_every_position() {
        for digits in ["1234567", "99999999", "1699999200000", "009876543210123456"] {
            for position in 0..digits.len() {
                for character in (0..=u8::MAX).map(char::from) {
                    let text = format!("{}{character}{}", &digits[..position], &digits[position + 1..]);
                    let expected = if character.is_ascii_digit() { text.parse::<i64>().ok() } else { None };
                    assert_eq!(super::parse_plain_digits(&text), expected, "{text:?}");
                }
            }
        }
    }

    proptest! {
        #[test]
        fn an_exponent_moves_the_point(digits in -99_999i128..99_999, exponent in -12i32..14) {
            let scaled = digits * 10i128.pow((exponent + 12).unsigned_abs());
            let fits = scaled % 1_000_000 == 0 && scaled.abs() < 10i128.pow(24);
            let expected = fits.then_some(Value::Decimal(scaled / 1_000_000));
            prop_assert_eq!(Type::Decimal.parse(&format!("{digits}e{exponent}")), expected);
        }
    }
}
