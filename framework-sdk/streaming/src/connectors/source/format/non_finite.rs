//! The bare words `NaN`, `Infinity` and `-Infinity`, which JSON does not have and Python's `json` module writes.

use std::ops::Range;

const WORDS: [&str; 3] = ["NaN", "Infinity", "-Infinity"];

/// Returns where `json` has one of the words outside a string, and as a token of its own.
fn find_words(json: &[u8]) -> Vec<Range<usize>> {
    let is_gap = |at: usize| json.get(at).is_none_or(|byte| b" \t\r\n:,[]}".contains(byte));
    let mut found = Vec::new();
    let mut in_string = false;
    let mut at = 0;
    while let Some(byte) = json.get(at) {
        match byte {
            b'"' => in_string = !in_string,
            b'\\' => at += 1,
            b'N' | b'I' | b'-' if !in_string && (at == 0 || is_gap(at - 1)) => {
                let is_here =
                    |word: &&str| json[at..].starts_with(word.as_bytes()) && is_gap(at + word.len());
                found.extend(WORDS.into_iter().find(is_here).map(|word| at..at + word.len()));
            }
            _ => {}
        }
        at += 1;
    }
    found
}

/// Returns `json` with a number of the same length for each word, so that positions in both agree. Returns `None` if
/// it has no such word.
pub(crate) fn mask_non_finite(json: &[u8]) -> Option<Vec<u8>> {
    let words = find_words(json);
    if words.is_empty() {
        return None;
    }

    let mut masked = json.to_vec();
    for word in words {
        masked[word].fill(b'1');
    }
    Some(masked)
}

/// Returns the part of `original` that is where `part` is in `masked`.
pub(crate) fn unmask<'a>(part: &str, masked: &[u8], original: &'a [u8]) -> Option<&'a str> {
    let start = part.as_ptr().addr().checked_sub(masked.as_ptr().addr())?;
    str::from_utf8(original.get(start..start + part.len())?).ok()
}

/// Returns `json` with `null` for each word, or else the first word that `is_null` does not accept.
pub(crate) fn replace_non_finite(json: &str, is_null: impl Fn(&str) -> bool) -> Result<String, &str> {
    let mut replaced = String::with_capacity(json.len());
    let mut copied = 0;
    for range in find_words(json.as_bytes()) {
        let word = &json[range.clone()];
        if !is_null(word) {
            return Err(word);
        }
        replaced.push_str(&json[copied..range.start]);
        replaced.push_str("null");
        copied = range.end;
    }
    replaced.push_str(&json[copied..]);
    Ok(replaced)
}

/// Returns whether `json` may have one of the words. It is cheap.
pub(crate) fn may_have_non_finite(json: &str) -> bool {
    json.contains("NaN") || json.contains("Infinity")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_words_outside_strings_are_replaced() {
        let json = r#"{"NaN": NaN, "a\" NaN ": [-Infinity,Infinity], "b": [1NaN, NaN1, -NaN, -1]}"#;
        let expected = r#"{"NaN": null, "a\" NaN ": [null,null], "b": [1NaN, NaN1, -NaN, -1]}"#;
        assert_eq!(replace_non_finite(json, |_| true).unwrap(), expected);
        assert_eq!(replace_non_finite(json, |word| word == "NaN"), Err("-Infinity"));
        assert_eq!(mask_non_finite(b"[NaN, -Infinity]").unwrap(), b"[111, 111111111]");
        assert_eq!(mask_non_finite(br#"["NaN"]"#), None);
    }
}
