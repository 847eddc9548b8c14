//! Output encoding: CSV, JSON lines, or the text format of PostgreSQL's COPY. The same rows always give the same bytes.

use crate::job::SinkFormat;
use crate::value::{Column, Value};

/// The rows of one output file, as encoded so far.
#[derive(Debug, Default)]
pub(crate) struct EncodedRows {
    pub(crate) text: String,
    pub(crate) rows: u64,
}

/// Encodes rows one at a time. A CSV file starts with a header line.
#[derive(Clone, Debug)]
pub(crate) struct RowEncoder {
    pub(super) format: SinkFormat,
    /// The file header.
    header: String,
    /// The `"name":` prefix of each JSON member.
    names: Vec<String>,
}

impl RowEncoder {
    pub(crate) fn new(format: SinkFormat, columns: &[Column]) -> Self {
        let mut header = String::new();
        if format == SinkFormat::Csv {
            let names: Vec<_> = columns.iter().map(|column| Value::Text(column.name.clone())).collect();
            write_csv_line(&names, &mut header);
        }
        let names = columns.iter().map(|column| format!("{}:", quoted(&column.name))).collect();
        Self { format, header, names }
    }

    /// Adds one row to a file.
    pub(crate) fn add(&self, row: &[Value], file: &mut EncodedRows) {
        if file.rows == 0 {
            file.text.push_str(&self.header);
        }
        file.rows += 1;
        match self.format {
            SinkFormat::Csv => write_csv_line(row, &mut file.text),
            SinkFormat::Jsonl => write_json_line(&self.names, row, &mut file.text),
            SinkFormat::Copy => write_copy_line(row, &mut file.text),
        }
    }
}

/// The range of timestamps that PostgreSQL parses as written, less one year at each end for window bounds: 0002-01-01
/// to 9998-12-31.
const COPY_TIME_RANGE: std::ops::RangeInclusive<i64> = -62_104_060_800_000..=253_370_764_799_999;

/// Returns why `value` cannot be written in `format`, if so. Checked before the commit, after which the record can no
/// longer be skipped.
pub(crate) fn rejection_reason(format: SinkFormat, value: &Value) -> Option<&'static str> {
    match (format, value) {
        (SinkFormat::Copy, Value::Text(text)) if text.contains('\0') => {
            Some("a text value contains a NUL character, which PostgreSQL rejects")
        }
        (SinkFormat::Copy, Value::Time(at)) if !COPY_TIME_RANGE.contains(at) => {
            Some("a timestamp is outside the years 2 to 9998")
        }
        _ => None,
    }
}

// Matches the output of the `csv` crate, but does not scan numbers and times for characters that need quoting.
fn write_csv_line(row: &[Value], text: &mut String) {
    let start = text.len();
    for (index, value) in row.iter().enumerate() {
        if index > 0 {
            text.push(',');
        }
        match value {
            Value::Text(field) if field.bytes().any(|byte| matches!(byte, b',' | b'"' | b'\r' | b'\n')) => {
                text.push('"');
                text.push_str(&field.replace('"', "\"\""));
                text.push('"');
            }
            _ => value.write_text(text),
        }
    }
    // Readers would skip an empty line.
    if text.len() == start {
        text.push_str("\"\"");
    }
    text.push('\n');
}

fn write_json_line(names: &[String], row: &[Value], text: &mut String) {
    text.push('{');
    for (index, (name, value)) in names.iter().zip(row).enumerate() {
        if index > 0 {
            text.push(',');
        }
        text.push_str(name);
        match value {
            Value::Null => text.push_str("null"),
            Value::Bool(_) | Value::Int(_) | Value::Decimal(_) => value.write_text(text),
            Value::Time(_) => {
                text.push('"');
                value.write_text(text);
                text.push('"');
            }
            Value::Text(plain) => text.push_str(&quoted(plain)),
        }
    }
    text.push_str("}\n");
}

fn write_copy_line(row: &[Value], text: &mut String) {
    for (index, value) in row.iter().enumerate() {
        if index > 0 {
            text.push('\t');
        }
        match value {
            Value::Null => text.push_str("\\N"),
            Value::Text(plain) => {
                for character in plain.chars() {
                    match character {
                        '\\' => text.push_str("\\\\"),
                        '\t' => text.push_str("\\t"),
                        '\n' => text.push_str("\\n"),
                        '\r' => text.push_str("\\r"),
                        other => text.push(other),
                    }
                }
            }
            _ => value.write_text(text),
        }
    }
    text.push('\n');
}

fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::value::Type;

    fn encoded(format: SinkFormat, columns: &[Column], rows: &[Vec<Value>]) -> String {
        let (encoder, mut file) = (RowEncoder::new(format, columns), EncodedRows::default());
        rows.iter().for_each(|row| encoder.add(row, &mut file));
        assert_eq!(file.rows, rows.len() as u64);
        file.text
    }

    #[test]
    fn all_formats() {
        let columns: Vec<Column> = [("a,b", Type::Text), ("n", Type::Decimal), ("t", Type::Time)]
            .map(|(name, kind)| Column { name: name.to_owned(), kind })
            .to_vec();
        let rows = [
            vec![Value::Text("x \"y\"\n".into()), Value::Decimal(-1_500_000), Value::Time(0)],
            vec![Value::Null, Value::Null, Value::Null],
        ];
        let text = |format| encoded(format, &columns, &rows);
        assert_eq!(text(SinkFormat::Csv), "\"a,b\",n,t\n\"x \"\"y\"\"\n\",-1.5,1970-01-01T00:00:00Z\n,,\n");
        assert_eq!(
            text(SinkFormat::Jsonl),
            "{\"a,b\":\"x \\\"y\\\"\\n\",\"n\":-1.5,\"t\":\"1970-01-01T00:00:00Z\"}\n{\"a,b\":null,\"n\":null,\"t\":null}\n"
        );
        let is_rejected = |value| rejection_reason(SinkFormat::Copy, &value).is_some();
        assert!(is_rejected(Value::Text("a\0".into())) && is_rejected(Value::Time(-62_135_596_800_000)));
        assert!(rows.iter().flatten().all(|value| rejection_reason(SinkFormat::Copy, value).is_none()));
        assert_eq!(rejection_reason(SinkFormat::Csv, &Value::Text("a\0".into())), None);
        assert_eq!(text(SinkFormat::Copy), "x \"y\"\\n\t-1.5\t1970-01-01T00:00:00Z\n\\N\t\\N\t\\N\n");
    }

    fn any_value() -> impl Strategy<Value = Value> {
        prop_oneof![
            Just(Value::Null),
            any::<bool>().prop_map(Value::Bool),
            any::<i64>().prop_map(Value::Int),
            any::<i128>().prop_map(Value::Decimal),
            any::<i64>().prop_map(Value::Time),
            "[a-c,;#\"'\r\n\t\\\\ é]{0,6}".prop_map(Value::Text),
        ]
    }

    proptest! {
        #[test]
        fn csv_output_matches_the_csv_crate(
            names in prop::collection::vec("[a,\" ]{0,3}", 1..4),
            rows in prop::collection::vec(prop::collection::vec(any_value(), 1..4), 1..5),
        ) {
            let columns: Vec<_> =
                names.iter().map(|name| Column { name: name.clone(), kind: Type::Text }).collect();
            let mut writer = csv::WriterBuilder::new().flexible(true).from_writer(Vec::new());
            writer.write_record(&names).unwrap();
            for row in &rows {
                let texts = row.iter().map(|value| {
                    let mut text = String::new();
                    value.write_text(&mut text);
                    text
                });
                writer.write_record(texts).unwrap();
            }
            let expected = String::from_utf8(writer.into_inner().unwrap_or_default()).unwrap();
            prop_assert_eq!(encoded(SinkFormat::Csv, &columns, &rows), expected);
        }
    }
}
