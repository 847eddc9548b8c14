//! Message decoding: parses Kafka messages and received records into typed values according to the job's columns.

use std::borrow::Cow;
use std::fmt;

use bytes::Bytes;
use krafka::ConsumerRecord;
use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, Visitor};
use serde_json::value::RawValue;

use crate::job::{MessageFormat, Source, Taken};
use crate::source::decode::{DecodeError, FieldParser, Row};
use crate::value::Value;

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

    /// Returns the size of key and value in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        (self.text().len() + self.key.as_ref().map_or(0, Bytes::len)) as u64
    }

    /// Returns the value, or an empty slice if there is none.
    pub(crate) fn text(&self) -> &[u8] {
        self.value.as_deref().unwrap_or_default()
    }
}

/// The text of each column that is read from a message's value, or `None` for null.
type Fields<'m> = Vec<Option<Cow<'m, str>>>;

/// Decodes the messages of one source.
pub(crate) struct MessageDecoder<'a> {
    format: MessageFormat,
    /// The message part that each declared column is read from.
    parts: &'a [Taken],
    parser: FieldParser<'a>,
    /// Names of the columns that are read from the value, in order.
    names: Vec<&'a str>,
}

impl<'a> MessageDecoder<'a> {
    pub(crate) fn new(source: &'a Source, format: MessageFormat, parts: &'a [Taken]) -> Self {
        let columns = source.columns.iter().zip(parts);
        let names = columns.filter(|(_, parts)| **parts == Taken::Value);
        let names = names.map(|(column, _)| &*column.name).collect();
        Self { format, parts, parser: FieldParser::new(source), names }
    }

    /// Decodes one message.
    pub(crate) fn decode(&self, message: &Message) -> Result<Row, Box<DecodeError>> {
        let mut fields = match self.format {
            _ if self.names.is_empty() => Vec::new(),
            MessageFormat::Json => self.json_fields(message)?,
            MessageFormat::Csv => self.csv_fields(message)?,
        }
        .into_iter();
        let mut values = Vec::with_capacity(self.parts.len());
        for (index, part) in self.parts.iter().enumerate() {
            values.push(match part {
                Taken::Value => match fields.next().flatten() {
                    Some(text) => self.parser.parse_value(index, &text)?,
                    None => Value::Null,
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
                Taken::Timestamp => Value::Time(message.timestamp_ms),
            });
        }
        self.parser.build_row(values)
    }

    /// Returns the text of each value column from a JSON object, in order. Missing members and `null` both give `None`.
    fn json_fields<'m>(&self, message: &'m Message) -> Result<Fields<'m>, Box<DecodeError>> {
        if message.value.is_none() {
            return Ok(vec![None; self.names.len()]);
        }
        let mut json = serde_json::Deserializer::from_slice(message.text());
        let members = (&mut json)
            .deserialize_map(MembersVisitor { names: &self.names })
            .and_then(|found| json.end().map(|()| found));
        let members = members.map_err(DecodeError::NotJsonObject)?;
        members
            .into_iter()
            .map(|raw| match raw.map(RawValue::get) {
                None | Some("null") => Ok(None),
                Some(text) if text.starts_with('"') => serde_json::from_str(text)
                    .map(|text: String| Some(Cow::Owned(text)))
                    .map_err(|error| DecodeError::JsonString(error).into()),
                // Keep the raw JSON, so that numbers are not rounded and text columns can hold objects and arrays.
                Some(text) => Ok(Some(Cow::Borrowed(text))),
            })
            .collect()
    }

    fn csv_fields<'m>(&self, message: &'m Message) -> Result<Fields<'m>, Box<DecodeError>> {
        let expected = self.names.len();
        if message.value.is_none() {
            return Ok(vec![None; expected]);
        }
        let mut reader = csv::ReaderBuilder::new()
            .has_headers(false)
            .flexible(true)
            .buffer_capacity(message.text().len().max(16))
            .from_reader(message.text());
        let mut record = csv::ByteRecord::new();
        reader.read_byte_record(&mut record).map_err(DecodeError::Csv)?;
        let end = usize::try_from(reader.position().byte()).unwrap_or(usize::MAX);
        let rest = message.text().get(end..).unwrap_or_default();
        if rest.iter().any(|byte| !matches!(byte, b'\r' | b'\n')) {
            return Err(DecodeError::MultipleLines.into());
        }
        if record.len() != expected {
            return Err(DecodeError::FieldCount { found: record.len(), expected }.into());
        }
        let texts = record.iter().map(|field| str::from_utf8(field).map_err(|_| DecodeError::MessageNotUtf8));
        texts.map(|text| Ok(Some(Cow::Owned(text?.to_owned())))).collect()
    }
}

/// Serde visitor that extracts the named members of an object and skips the rest.
struct MembersVisitor<'n> {
    names: &'n [&'n str],
}

impl<'de> Visitor<'de> for MembersVisitor<'_> {
    type Value = Vec<Option<&'de RawValue>>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut found = vec![None; self.names.len()];
        while let Some(index) = map.next_key_seed(MemberIndex { names: self.names })? {
            match index {
                Some(index) => found[index] = Some(map.next_value()?),
                None => drop(map.next_value::<IgnoredAny>()?),
            }
        }
        Ok(found)
    }
}

/// Resolves a member name to its index among the wanted names.
struct MemberIndex<'n> {
    names: &'n [&'n str],
}

impl<'de> DeserializeSeed<'de> for MemberIndex<'_> {
    type Value = Option<usize>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl Visitor<'_> for MemberIndex<'_> {
    type Value = Option<usize>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the name of a member")
    }

    fn visit_str<E: serde::de::Error>(self, name: &str) -> Result<Self::Value, E> {
        Ok(self.names.iter().position(|wanted| *wanted == name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::job::{Input, Job};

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
