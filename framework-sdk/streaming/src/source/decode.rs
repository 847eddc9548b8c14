//! Record decoding: parses text fields into typed values according to the job's columns, and maps CSV fields to those
//! columns.

use super::error::SourceError;
use crate::job::{Source, TimeFormat};
use crate::time;
use crate::value::{Column, Type, Value};

/// One decoded record: the declared columns and its event time.
pub(crate) struct Row {
    pub(crate) values: Vec<Value>,
    pub(crate) event_ms: Option<i64>,
}

/// Why a record or message cannot be decoded. Returned in a box, to keep the per-field result small.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DecodeError {
    #[error("column `{column}`: `{text}` is not a valid {kind}")]
    InvalidValue { column: String, text: String, kind: Type },
    #[error("column `{column}`: `{text}` is not a timestamp in format {}", format_name(*.time_format))]
    InvalidEventTime { column: String, text: String, time_format: TimeFormat },
    #[error("the record has {fields} fields; column `{column}` is missing")]
    MissingField { fields: usize, column: String },
    #[error("column `{0}` is not UTF-8")]
    ColumnNotUtf8(String),
    #[error("the key is not UTF-8")]
    KeyNotUtf8,
    #[error("it is not UTF-8")]
    MessageNotUtf8,
    #[error("the message is not a JSON object: {0}")]
    NotJsonObject(serde_json::Error),
    #[error(transparent)]
    JsonString(serde_json::Error),
    #[error(transparent)]
    Csv(csv::Error),
    #[error("the message has more than one line")]
    MultipleLines,
    #[error("the message has {found} fields, but the job reads {expected} columns")]
    FieldCount { found: usize, expected: usize },
}

/// Parses text fields according to the declared columns.
pub(crate) struct FieldParser<'a> {
    source: &'a Source,
    /// Column index and format of the event time.
    event_time: Option<(usize, TimeFormat)>,
}

impl<'a> FieldParser<'a> {
    pub(crate) fn new(source: &'a Source) -> Self {
        let event_time = source.event_time.as_ref().and_then(|event_time| {
            let index = source.columns.iter().position(|c| c.name == event_time.column)?;
            Some((index, event_time.format))
        });
        Self { source, event_time }
    }

    pub(crate) fn columns(&self) -> &'a [Column] {
        &self.source.columns
    }

    /// Parses `text` as the value of column `index`.
    pub(crate) fn parse_value(&self, index: usize, text: &str) -> Result<Value, Box<DecodeError>> {
        let column = &self.source.columns[index];
        // An empty `String` has a dangling pointer, and on some CPUs `memcmp` on it is slow even with length 0.
        let is_same = |null: &String| null.len() == text.len() && (text.is_empty() || null == text);
        if self.source.null_values.iter().any(is_same) {
            return Ok(Value::Null);
        }
        let value = column.kind.parse(text);
        value.ok_or_else(|| {
            Box::new(DecodeError::InvalidValue {
                column: column.name.clone(),
                text: truncate(text),
                kind: column.kind,
            })
        })
    }

    /// Builds a row from `values` and extracts its event time.
    pub(crate) fn build_row(&self, values: Vec<Value>) -> Result<Row, Box<DecodeError>> {
        let event_ms = match self.event_time {
            None => None,
            Some((index, format)) => Some(event_ms(&values[index], format).ok_or_else(|| {
                let mut text = String::new();
                values[index].write_text(&mut text);
                let column = self.source.columns[index].name.clone();
                DecodeError::InvalidEventTime { column, text: truncate(&text), time_format: format }
            })?),
        };
        Ok(Row { values, event_ms })
    }
}

/// Decodes the records of one file.
pub(crate) struct CsvDecoder<'a> {
    parser: FieldParser<'a>,
    /// The field index of each declared column in the file.
    indices: Vec<usize>,
}

impl<'a> CsvDecoder<'a> {
    /// Finds the declared columns in a file's header.
    ///
    /// # Errors
    /// If a column is missing.
    pub(crate) fn new(source: &'a Source, file: &str, header: &[String]) -> Result<Self, SourceError> {
        let mut indices = Vec::new();
        for column in &source.columns {
            let index = header.iter().position(|name| *name == column.name);
            indices.push(index.ok_or_else(|| SourceError::MissingColumn {
                file: file.to_owned(),
                column: column.name.clone(),
            })?);
        }
        Ok(Self { parser: FieldParser::new(source), indices })
    }

    /// Decodes one record.
    pub(crate) fn decode(&self, record: &csv::ByteRecord) -> Result<Row, Box<DecodeError>> {
        // Validating UTF-8 once per record is cheaper than per field. On failure, check each field, since the invalid
        // one may be unused.
        let utf8 = std::str::from_utf8(record.as_slice()).ok();
        let mut values = Vec::with_capacity(self.indices.len());
        for (number, index) in self.indices.iter().enumerate() {
            let column = &self.parser.columns()[number].name;
            let Some(field) = record.get(*index) else {
                return Err(DecodeError::MissingField { fields: record.len(), column: column.clone() }.into());
            };
            let checked = utf8.and_then(|utf8| utf8.get(record.range(*index)?));
            let Ok(text) = checked.map_or_else(|| std::str::from_utf8(field), Ok) else {
                return Err(DecodeError::ColumnNotUtf8(column.clone()).into());
            };
            values.push(self.parser.parse_value(number, text)?);
        }
        self.parser.build_row(values)
    }
}

fn event_ms(value: &Value, format: TimeFormat) -> Option<i64> {
    match (format, value) {
        (TimeFormat::Rfc3339, Value::Time(ms)) => Some(*ms),
        (TimeFormat::Rfc3339, Value::Text(text)) => time::parse_rfc3339_ms(text),
        (TimeFormat::DateTimeUtc, Value::Text(text)) => time::parse_date_time_utc_ms(text),
        (TimeFormat::UnixMs | TimeFormat::UnixS, value) => {
            let Value::Int(number) = value.cast(Type::Int)? else { return None };
            if format == TimeFormat::UnixS { number.checked_mul(1000) } else { Some(number) }
        }
        _ => None,
    }
}

/// Returns the name of `format` in job files.
fn format_name(format: TimeFormat) -> String {
    serde_json::json!(format).as_str().unwrap_or_default().to_owned()
}

fn truncate(text: &str) -> String {
    text.chars().take(60).collect()
}
