//! Fast decimal formatting of integers, which make up most of a stream's output. `std::fmt` gives the same text but is
//! several times slower.

/// Appends `number`, zero-padded to `width` digits. `width` must be 1 to 20.
pub(crate) fn write_digits(number: u64, width: usize, out: &mut String) {
    // `u64::MAX` has 20 digits.
    let mut digits = [b'0'; 20];
    let (mut start, mut left) = (digits.len(), number);
    while left > 0 {
        start -= 1;
        digits[start] += u8::try_from(left % 10).unwrap_or_default();
        left /= 10;
    }
    push_ascii(&digits[start.min(digits.len() - width)..], out);
}

/// Appends `text`, which must be ASCII.
pub(crate) fn push_ascii(text: &[u8], out: &mut String) {
    out.push_str(std::str::from_utf8(text).unwrap_or_default());
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn digits_match_std_fmt(number in any::<u64>(), bits in 0u32..64, width in 1usize..=20) {
            for number in [0, number >> bits, u64::MAX] {
                let mut text = String::from("x");
                write_digits(number, width, &mut text);
                prop_assert_eq!(text, format!("x{number:0width$}"));
            }
        }
    }
}
