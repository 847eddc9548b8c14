//! Escaping and truncation of untrusted text for terminals, logs and metric labels.

use std::borrow::Cow;

/// Returns whether a character can move the cursor, start an escape sequence or reorder the text around it.
fn is_control(ch: char) -> bool {
    ch.is_control() || matches!(ch, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Replaces control characters, line separators and bidirectional overrides with escapes such as `\n` and `\u{1b}`.
#[must_use]
pub fn escape_control(text: &str) -> Cow<'_, str> {
    if !text.contains(is_control) {
        return Cow::Borrowed(text);
    }

    let mut escaped = String::with_capacity(text.len());
    for ch in text.chars() {
        if is_control(ch) { escaped.extend(ch.escape_default()) } else { escaped.push(ch) }
    }
    Cow::Owned(escaped)
}

/// Truncates text that is longer than `max_bytes` at a character boundary, and appends `...` to it.
#[must_use]
pub fn truncate(text: &str, max_bytes: usize) -> Cow<'_, str> {
    if text.len() <= max_bytes {
        return Cow::Borrowed(text);
    }
    Cow::Owned(format!("{}...", &text[..text.floor_char_boundary(max_bytes)]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_control_characters_are_escaped() {
        assert_eq!(escape_control("é\\\"\n\x1b[2J\u{9b}\u{202e}"), r#"é\"\n\u{1b}[2J\u{9b}\u{202e}"#);
    }

    #[test]
    fn truncation_keeps_whole_characters() {
        assert_eq!([truncate("aé", 3), truncate("aé", 2)], ["aé", "a..."]);
    }
}
