//! ASCII-only JSON serialization.

use std::io::{self, Write};

use serde::Serialize;
use serde_json::ser::{Formatter, Serializer};

/// Compact JSON that escapes everything outside ASCII as `\uXXXX`, in surrogate pairs where needed.
struct AsciiFormatter;

impl Formatter for AsciiFormatter {
    fn write_string_fragment<W: ?Sized + Write>(&mut self, writer: &mut W, fragment: &str) -> io::Result<()> {
        if fragment.is_ascii() {
            return writer.write_all(fragment.as_bytes());
        }

        let mut rest = fragment;
        while let Some(start) = rest.bytes().position(|byte| !byte.is_ascii()) {
            let (plain, tail) = rest.split_at(start);
            writer.write_all(plain.as_bytes())?;

            let end = tail.bytes().position(|byte| byte.is_ascii()).unwrap_or(tail.len());
            let (non_ascii, tail) = tail.split_at(end);
            for unit in non_ascii.encode_utf16() {
                write!(writer, "\\u{unit:04x}")?;
            }
            rest = tail;
        }
        writer.write_all(rest.as_bytes())
    }

    /// Writes the bytes verbatim. Only [`Written`] reaches this; message fields write their bytes as base64 strings.
    fn write_byte_array<W: ?Sized + Write>(&mut self, writer: &mut W, value: &[u8]) -> io::Result<()> {
        writer.write_all(value)
    }
}

/// Pre-serialized JSON that [`to_writer`] and related functions copy verbatim. Other serializers treat it as bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Written<'a>(pub &'a [u8]);

impl Serialize for Written<'_> {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.0)
    }
}

/// Serializes a value as one line of ASCII JSON.
///
/// # Errors
/// The value cannot be represented in JSON. This never happens for the messages of this crate.
pub fn to_vec<T: Serialize + ?Sized>(value: &T) -> Result<Vec<u8>, serde_json::Error> {
    let mut out = Vec::with_capacity(256);
    to_writer(&mut out, value)?;
    Ok(out)
}

/// Serializes a value as ASCII JSON into a writer. It makes many small writes, so the writer should be buffered.
///
/// # Errors
/// The writer fails, or the value cannot be represented in JSON.
pub fn to_writer<W: Write, T: Serialize + ?Sized>(out: W, value: &T) -> Result<(), serde_json::Error> {
    value.serialize(&mut Serializer::with_formatter(out, AsciiFormatter))
}

/// Like [`to_vec`], but returns a string.
///
/// # Errors
/// The value cannot be represented in JSON. This never happens for the messages of this crate.
pub fn to_string<T: Serialize + ?Sized>(value: &T) -> Result<String, serde_json::Error> {
    to_vec(value).map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn escapes() {
        let cases = [
            ("plain", r#""plain""#),
            ("ü", r#""\u00fc""#),
            ("a😀b\"\n", r#""a\ud83d\ude00b\"\n""#),
            ("日本x語", r#""\u65e5\u672cx\u8a9e""#),
            ("\u{1}", r#""\u0001""#),
        ];
        for (text, expected) in cases {
            assert_eq!(to_string(text).unwrap(), expected);
        }
    }

    #[test]
    fn preserialized_json_is_embedded_verbatim() {
        let list = [Written(br#"{"a":1}"#), Written(b"2")];
        assert_eq!(to_string(&list).unwrap(), r#"[{"a":1},2]"#);
    }

    proptest! {
        #[test]
        fn output_is_one_line_of_ascii_and_round_trips(text in any::<String>()) {
            let json = to_string(&text).unwrap();
            prop_assert!(json.is_ascii() && !json.contains('\n'));
            prop_assert_eq!(serde_json::from_str::<String>(&json).unwrap(), text);
        }
    }
}
