//! Message decoding: parses Kafka messages and received records into typed values according to the job's columns.

use std::collections::BTreeSet;

use bytes::Bytes;
use krafka::ConsumerRecord;

use crate::connectors::source::decode::{DecodeError, FieldParser, Row};
use crate::connectors::source::format::{JsonDecoder, csv_message_fields};
use crate::language::job::{MessageFormat, Source, Taken};
use crate::language::value::{CutColumns, Value};

/// The timestamp of a message that has none.
const NO_TIMESTAMP: i64 = -1;

/// The parts of a message that a job can read.
#[derive(Clone, Debug)]
pub(crate) struct Message {
    partition: i32,
    pub(crate) offset: u64,
    timestamp_ms: i64,
    key: Option<Bytes>,
    value: Option<Bytes>,
}

impl From<ConsumerRecord> for Message {
    fn from(record: ConsumerRecord) -> Self {
        Self {
            partition: record.partition,
            offset: u64::try_from(record.offset).unwrap_or_default(),
            timestamp_ms: record.timestamp,
            key: record.key,
            value: record.value,
        }
    }
}

impl Message {
    /// Wraps a received line as a message that has only a value.
    pub(crate) fn from_line(offset: u64, value: Bytes) -> Self {
        Self { partition: 0, offset, timestamp_ms: 0, key: None, value: Some(value) }
    }

    pub(crate) fn is_tombstone(&self) -> bool {
        self.value.is_none()
    }

    pub(crate) fn raw_key(&self) -> Option<&[u8]> {
        self.key.as_deref()
    }

    /// Returns the size of key and value in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        (self.text().len() + self.key.as_ref().map_or(0, Bytes::len)) as u64
    }

    /// Returns the value, or an empty slice if there is none.
    pub(crate) fn text(&self) -> &[u8] {
        self.value.as_deref().unwrap_or_default()
    }
}

/// Decodes the messages of one source.
pub(crate) struct MessageDecoder<'a> {
    format: MessageFormat,
    /// The message part that each declared column is read from.
    parts: &'a [Taken],
    parser: FieldParser<'a>,
    json: JsonDecoder,
    /// Number of columns that are read from the value.
    width: usize,
}

impl<'a> MessageDecoder<'a> {
    pub(crate) fn new(source: &'a Source, format: MessageFormat, parts: &'a [Taken]) -> Self {
        let columns = source.columns.iter().zip(parts);
        let names = columns.filter(|(_, parts)| **parts == Taken::Value);
        let json = JsonDecoder::new(names.clone().map(|(column, _)| &*column.name));
        Self { format, parts, parser: FieldParser::new(source), json, width: names.count() }
    }

    /// See [`FieldParser::with_legacy`].
    pub(crate) fn with_legacy(self, legacy: bool) -> Self {
        Self { parser: self.parser.with_legacy(legacy), ..self }
    }

    /// See [`FieldParser::merge_cut`].
    pub(crate) fn merge_cut(&self, cut: &mut CutColumns) {
        self.parser.merge_cut(cut);
    }

    /// Narrows `absent` to the JSON columns that no decoded message had.
    pub(crate) fn merge_absent(&self, absent: &mut Option<BTreeSet<String>>) {
        self.json.merge_absent(absent);
    }

    /// Decodes one message. The value columns of a tombstone are null.
    pub(crate) fn decode(&self, message: &Message) -> Result<Row, Box<DecodeError>> {
        let (members, fields) = match self.format {
            _ if self.width == 0 || message.is_tombstone() => Default::default(),
            MessageFormat::Json => {
                (self.json.members(message.text()).map_err(DecodeError::NotJsonObject)?, Vec::new())
            }
            MessageFormat::Csv => (Default::default(), csv_message_fields(message.text(), self.width)?),
        };
        let mut members = members.iter().copied();
        let mut fields = fields.into_iter();

        let mut values = Vec::with_capacity(self.parts.len());
        for (index, part) in self.parts.iter().enumerate() {
            values.push(match part {
                Taken::Value => match (members.next().flatten(), fields.next().flatten()) {
                    (Some(member), _) => self.parser.parse_member(index, member)?,
                    (None, Some(text)) => self.parser.parse_value(index, &text)?,
                    (None, None) => Value::Null,
                },
                Taken::Key => match &message.key {
                    Some(key) => {
                        let key = str::from_utf8(key).map_err(|_| DecodeError::KeyNotUtf8)?;
                        self.parser.parse_value(index, key)?
                    }
                    None => Value::Null,
                },
                Taken::Partition => Value::Int(i64::from(message.partition)),
                Taken::Offset => Value::Int(i64::try_from(message.offset).unwrap_or(i64::MAX)),
                Taken::Timestamp if message.timestamp_ms == NO_TIMESTAMP => Value::Null,
                Taken::Timestamp => Value::Time(message.timestamp_ms),
            });
        }

        self.parser.build_row(values)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::language::job::{Input, Job};

    fn decode(format: &str, value: Option<&'static str>) -> Result<Row, Box<DecodeError>> {
        let text = format!(
            "name = 'a'\n[source]\nkind = 'kafka'\nbrokers = 'h:1'\ntopic = 't'\nformat = '{format}'\n\
             columns = [{{ name = 'n', type = 'int' }}, {{ name = 'k', from = 'key' }}, {{ name = 'd', type = 'decimal' }}, \
             {{ name = 'at', from = 'timestamp' }}, {{ name = 's' }}, {{ name = 'o', from = 'offset' }}]\n\
             event_time = {{ column = 'at' }}\n[sink]\nkind = 'files'\npath = '/out'\n[checkpoint]\npath = '/state'\n"
        );
        let job = Job::from_toml_str(&text).unwrap();
        let Input::Kafka(topic) = &job.source.input else { panic!("unexpected input kind") };
        let message = Message {
            partition: 3,
            offset: 7,
            timestamp_ms: 5,
            key: Some(Bytes::from_static(b"key")),
            value: value.map(|text| Bytes::from_static(text.as_bytes())),
        };
        MessageDecoder::new(&job.source, topic.format, &topic.taken).decode(&message)
    }

    fn values(n: Value, d: Value, s: Value) -> Vec<Value> {
        vec![n, Value::Text("key".into()), d, Value::Time(5), s, Value::Int(7)]
    }

    #[test]
    fn members_of_an_object_become_columns() {
        let row = decode("json", Some(r#"{"x":[1,{"n":2}],"d":0.1,"n":9007199254740993,"s":"a\n\u00e4"}"#))
            .unwrap();
        let expected =
            values(Value::Int(9_007_199_254_740_993), Value::Decimal(100_000), Value::Text("a\nä".into()));
        assert_eq!((row.values, row.event_ms), (expected, Some(5)));
        let row = decode("json", Some(r#"{"n":"1","d":null,"s":{"a":[true]}}"#)).unwrap();
        assert_eq!(row.values, values(Value::Int(1), Value::Null, Value::Text(r#"{"a":[true]}"#.into())));
        for none in [None, Some("{}")] {
            assert_eq!(decode("json", none).unwrap().values, values(Value::Null, Value::Null, Value::Null));
        }
        for (bad, reason) in [
            ("", "not a JSON object"),
            ("[1]", "not a JSON object"),
            (r#"{"n":1}x"#, "not a JSON object"),
            (r#"{"n":1.5}"#, "column `n`: `1.5` is not a valid int"),
        ] {
            let error = decode("json", Some(bad)).map(drop).unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
    }

    #[test]
    fn fields_of_a_line_become_columns() {
        let row = decode("csv", Some("1,2.5,\"a,b\"\n")).unwrap();
        assert_eq!(row.values, values(Value::Int(1), Value::Decimal(2_500_000), Value::Text("a,b".into())));
        assert!(
            decode("csv", Some("1,2"))
                .map(drop)
                .unwrap_err()
                .to_string()
                .contains("the message has 2 fields")
        );
        assert!(
            decode("csv", Some("1,2,a\r\n3,4,b"))
                .map(drop)
                .unwrap_err()
                .to_string()
                .contains("more than one line")
        );
        assert!(decode("csv", Some("1,2,a\r\n\r\n")).is_ok());
    }
}
