//! Reads staged rows, which are in the text format of `COPY`, back: for the server to parse one by one, and for dead
//! letters.

use crate::language::value::{Column, Type, scaled_decimal};

/// Converts staged rows into `COPY` rows of two numbers and a `bytea` that holds the row as a record literal. No value
/// and no database encoding can make the server reject those.
#[derive(Default)]
pub(super) struct LineConverter {
    /// The start of a line that the next chunk continues.
    partial: Vec<u8>,
    rows: u64,
}

impl LineConverter {
    /// Returns the rows that end in `chunk`.
    pub(super) fn convert(&mut self, chunk: &[u8]) -> String {
        let mut converted = String::new();
        for piece in chunk.split_inclusive(|byte| *byte == b'\n') {
            self.partial.extend_from_slice(piece);
            let Some(line) = self.partial.strip_suffix(b"\n") else { break };

            self.rows += 1;
            let literal = hex::encode(render_as_record(&String::from_utf8_lossy(line)));
            converted.push_str(&format!("{0}\t{0}\t\\\\x{literal}\n", self.rows));
            self.partial.clear();
        }
        converted
    }
}

/// Returns a row as the input of a composite type. Unlike a cast, that parses each field exactly as `COPY` does.
pub(super) fn render_as_record(line: &str) -> String {
    if memchr::memchr3(b'\t', b'\\', b'"', line.as_bytes()).is_none() {
        // One field without escapes, like most keys.
        return format!("(\"{line}\")");
    }

    let quote = |text: String| format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\"\""));
    let fields: Vec<String> = split_fields(line).map(|field| field.map(quote).unwrap_or_default()).collect();
    format!("({})", fields.join(","))
}

/// Returns a staged row as a JSON object.
pub(crate) fn render_as_json(line: &str, columns: &[Column]) -> String {
    let quote = |text: &str| serde_json::Value::from(text).to_string();
    let member = |(column, field): (&Column, Option<String>)| {
        let value = match (field, column.kind) {
            (None, _) => "null".to_owned(),
            (
                Some(text),
                Type::Int | Type::Decimal | scaled_decimal!() | Type::Float | Type::Bool | Type::Json,
            ) => text,
            (Some(text), _) => quote(&text),
        };
        format!("{}:{value}", quote(&column.name))
    };
    let members: Vec<String> = columns.iter().zip(split_fields(line)).map(member).collect();
    format!("{{{}}}", members.join(","))
}

/// Returns the values of a line, with `None` for null.
pub(super) fn split_fields(line: &str) -> impl Iterator<Item = Option<String>> {
    line.split('\t').map(|field| (field != "\\N").then(|| unescape(field)))
}

pub(super) fn unescape(field: &str) -> String {
    let mut text = String::with_capacity(field.len());
    let mut characters = field.chars();
    while let Some(character) = characters.next() {
        if character != '\\' {
            text.push(character);
            continue;
        }
        text.push(match characters.next() {
            Some('t') => '\t',
            Some('n') => '\n',
            Some('r') => '\r',
            other => other.unwrap_or('\\'),
        });
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINE: &str = "7\t\\N\t\ta\\t\"\\\\N\\n";

    #[test]
    fn null_empty_text_and_escapes_are_kept_apart() {
        assert_eq!(render_as_record(LINE), "(\"7\",,\"\",\"a\t\"\"\\\\N\n\")");

        let columns = [("n", Type::Int), ("a", Type::Text), ("b", Type::Text), ("c", Type::Text)]
            .map(|(name, kind)| Column { name: name.to_owned(), kind });
        assert_eq!(render_as_json(LINE, &columns), r#"{"n":7,"a":null,"b":"","c":"a\t\"\\N\n"}"#);
    }

    #[test]
    fn a_chunk_may_end_anywhere() {
        let staged = format!("é\n\n{LINE}\n");
        let whole = LineConverter::default().convert(staged.as_bytes());
        assert!(whole.starts_with("1\t1\t\\\\x2822c3a92229\n2\t2\t\\\\x28222229\n3\t3\t"), "{whole}");

        let mut converter = LineConverter::default();
        assert_eq!(staged.bytes().map(|byte| converter.convert(&[byte])).collect::<String>(), whole);
    }
}
