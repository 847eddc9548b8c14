//! Lexer for Flink SQL, precise enough to find the end of a statement: it knows quotes and comments, but no keywords.

use anyhow::Context;

/// A word, a quoted string or name, or any other single character.
#[derive(Clone, Copy, Debug)]
pub(super) struct Token<'a> {
    pub(super) text: &'a str,
    pub(super) offset: usize,
    pub(super) line: usize,
}

/// Returns the tokens without comments, hints and white space.
pub(super) fn tokenize(script: &str) -> anyhow::Result<Vec<Token<'_>>> {
    let mut tokens = Vec::new();
    let mut offset = 0;
    let mut line = 1;

    while let Some(first) = script[offset..].chars().next() {
        let rest = &script[offset..];
        // Calcite's `//` comments are valid too, but `://` is part of a URI in an unquoted SET.
        let is_line_comment =
            rest.starts_with("--") || (rest.starts_with("//") && !script[..offset].ends_with([':', '/']));
        let (length, is_token) = if is_line_comment {
            (rest.find('\n').unwrap_or(rest.len()), false)
        } else if let Some(comment) = rest.strip_prefix("/*") {
            (
                comment.find("*/").with_context(|| format!("line {line}: this comment has no closing */"))?
                    + 4,
                false,
            )
        } else {
            let length = measure_token(rest, first).with_context(|| format!("line {line}"))?;
            // Concatenated files have a byte order mark between statements.
            (length, !first.is_whitespace() && first != '\u{feff}')
        };

        let text = &rest[..length];
        if is_token {
            tokens.push(Token { text, offset, line });
        }
        offset += length;
        line += text.matches('\n').count();
    }
    Ok(tokens)
}

fn measure_token(rest: &str, first: char) -> anyhow::Result<usize> {
    let is_word = |character: char| character.is_alphanumeric() || character == '_';
    match first {
        '\'' | '"' | '`' => {
            // A doubled quote stands for itself. A backslash escapes nothing.
            let mut end = 0;
            while rest[end..].starts_with(first) {
                end +=
                    rest[end + 1..].find(first).with_context(|| format!("this {first} is never closed"))? + 2;
            }
            Ok(end)
        }
        '\u{a0}' | '\u{202f}' | '\u{200b}' => {
            anyhow::bail!("found a no-break or zero-width space; replace it with a plain space")
        }
        '\u{2018}'..='\u{201e}' => {
            anyhow::bail!("found the typographic quote {first}; replace it with a straight one")
        }
        _ if is_word(first) => Ok(rest.find(|character| !is_word(character)).unwrap_or(rest.len())),
        _ => Ok(first.len_utf8()),
    }
}
