//! Templates of configuration files: `${NAME}` is replaced with a variable, and `$${` stands for `${`.
//!
//! A template is bytes in any encoding that extends ASCII. A UTF-8 byte order mark is dropped and CRLF becomes LF,
//! because servers take both for part of a key or value. Values are inserted as they are, and not searched again.

use crate::task_setup::MAX_FILE_BYTES;

const MAX_NAME_BYTES: usize = 128;

/// A mistake in a template. No message contains a variable's value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TemplateError {
    /// The template names a variable that is not set.
    #[error("unknown variable {name:?} in line {line}")]
    Unknown { line: usize, name: String },
    /// A `${` is not followed by a name and `}`.
    #[error("`${{` in line {line} is not followed by a name and `}}`")]
    Unclosed { line: usize },
    /// The template has a NUL byte, as binary files and UTF-16 do.
    #[error("line {line} has a NUL byte, so the file is binary or UTF-16")]
    NotText { line: usize },
    /// The result exceeds [`MAX_FILE_BYTES`].
    #[error("the result is larger than {} MiB", MAX_FILE_BYTES >> 20)]
    TooLarge,
}

/// Substitutes the variables that `lookup` returns.
///
/// # Errors
/// The first mistake.
pub fn render<'v>(
    template: &[u8],
    mut lookup: impl FnMut(&str) -> Option<&'v str>,
) -> Result<Vec<u8>, TemplateError> {
    let mut rest = template.strip_prefix("\u{feff}".as_bytes()).unwrap_or(template);
    let mut output = Vec::with_capacity(rest.len());
    let mut line = 1;

    loop {
        if output.len() > MAX_FILE_BYTES {
            return Err(TemplateError::TooLarge);
        }

        rest = match rest {
            [] => return Ok(output),
            [0, ..] => return Err(TemplateError::NotText { line }),
            [b'\r', b'\n', ..] => &rest[1..],
            [b'$', b'$', b'{', after @ ..] => {
                output.extend_from_slice(b"${");
                after
            }
            [b'$', b'{', after @ ..] => {
                let length = measure_name(after).ok_or(TemplateError::Unclosed { line })?;
                let name = String::from_utf8_lossy(&after[..length]).into_owned();
                let value = lookup(&name).ok_or(TemplateError::Unknown { line, name })?;
                output.extend_from_slice(value.as_bytes());
                &after[length + 1..]
            }
            [byte, after @ ..] => {
                line += usize::from(*byte == b'\n');
                output.push(*byte);
                after
            }
        };
    }
}

/// Returns the length of the name at the start of `text`, if a `}` on the same line ends it.
fn measure_name(text: &[u8]) -> Option<usize> {
    let end = text.iter().take(MAX_NAME_BYTES + 1).position(|byte| matches!(byte, b'}' | b'\n'))?;
    (end > 0 && text[end] == b'}').then_some(end)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render_with_a(template: &[u8]) -> Result<Vec<u8>, TemplateError> {
        render(template, |name| (name == "A").then_some("${B}\r\n"))
    }

    #[test]
    fn variables_are_replaced_once_and_can_be_escaped() {
        for (template, expected) in [
            ("x=${A}.", "x=${B}\r\n."),
            ("$${A} $${sys:x} $$${date}", "${A} ${sys:x} $${date}"),
            ("$A $$ {A} $", "$A $$ {A} $"),
            ("\u{feff}a\r\nb\r", "a\nb\r"),
            ("", ""),
        ] {
            assert_eq!(render_with_a(template.as_bytes()).unwrap(), expected.as_bytes(), "{template:?}");
        }
        assert_eq!(render_with_a(b"caf\xe9").unwrap(), b"caf\xe9");
    }

    #[test]
    fn a_mistake_has_its_line() {
        let unknown = TemplateError::Unknown { line: 3, name: "hadoop.tmp.dir".to_owned() };
        assert_eq!(render_with_a(b"${A}\r\n\n${hadoop.tmp.dir}"), Err(unknown));
        for template in ["\n${A", "\n${A\n}", "\n${}"] {
            assert_eq!(render_with_a(template.as_bytes()), Err(TemplateError::Unclosed { line: 2 }));
        }
        assert_eq!(render_with_a(b"\xff\xfea\0"), Err(TemplateError::NotText { line: 1 }));
    }

    #[test]
    fn the_result_is_bounded() {
        let value = "x".repeat(MAX_FILE_BYTES / 2);
        assert_eq!(render(b"${A}${A}", |_| Some(value.as_str())).unwrap().len(), MAX_FILE_BYTES);
        assert_eq!(render(b"${A}${A}.", |_| Some(value.as_str())), Err(TemplateError::TooLarge));
    }
}
