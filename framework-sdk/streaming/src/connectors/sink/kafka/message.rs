//! The message of a staged row. Screening and publishing both build it here, so that what is measured is what is sent.

use std::borrow::Cow;
use std::collections::BTreeMap;

use bytes::Bytes;
use krafka::Headers;
use serde_json::value::RawValue;

use super::limits::message_key;
use crate::connectors::registry::{AvroEncoder, decode_bytes};
use crate::language::job::{BytesEncoding, KafkaTarget, OutputHeader, Rules};
use crate::language::value::write_json_string;

/// Ends the staged row of a tombstone that the job forwards. It is a stored format: white space in JSON, which
/// no staged row of release 0.4.0 or an earlier one ends in.
pub(crate) const TOMBSTONE_MARK: &str = "\t";
/// The client library sends no message with more.
const MAX_HEADERS: usize = 10_000;
const NOT_JSON: &str = "the staged row is not JSON";

type Members<'a> = BTreeMap<String, &'a RawValue>;

/// How rows become messages.
pub(super) struct MessageLayout<'a> {
    pub(super) target: &'a KafkaTarget,
    pub(super) avro: Option<&'a AvroEncoder>,
    /// See [`message_key`].
    pub(super) rules: Rules,
}

pub(super) struct OutputMessage<'a> {
    pub(super) key: Option<Vec<u8>>,
    /// `None` for a tombstone.
    pub(super) value: Option<Cow<'a, [u8]>>,
    pub(super) headers: Headers,
}

impl MessageLayout<'_> {
    /// Returns the message of the row in `line`, or why it has none.
    pub(super) fn encode<'l>(&self, line: &'l [u8]) -> Result<OutputMessage<'l>, &'static str> {
        let mut value = Cow::Borrowed(line);
        let mut headers = Headers::new();
        let mut is_tombstone = line.ends_with(TOMBSTONE_MARK.as_bytes());
        if !self.target.headers.is_empty() || self.target.delete_when.is_some() {
            let row: Members<'_> = serde_json::from_slice(line).map_err(|_| NOT_JSON)?;
            let deletion = self.target.delete_when.as_ref().and_then(|name| row.get(name));
            is_tombstone |= deletion.is_some_and(|raw| raw.get() == "true");
            headers = self.list_headers(&row)?;
            value = Cow::Owned(self.write_value(row).into_bytes());
        }

        let mut key = None;
        if let Some(avro) = self.avro {
            let (avro_key, avro_value) = avro.encode(&value)?;
            key = avro_key;
            value = Cow::Owned(avro_value);
        }
        if key.is_none() {
            key = self.encode_plain_key(line)?;
        }
        Ok(OutputMessage { key, value: (!is_tombstone).then_some(value), headers })
    }

    fn encode_plain_key(&self, line: &[u8]) -> Result<Option<Vec<u8>>, &'static str> {
        // No legacy job has written binary numbers.
        let rules = if self.target.key_number.is_some() { Rules::default() } else { self.rules };
        let Some(text) = message_key(&self.target.key, line, rules).map_err(|_| NOT_JSON)? else {
            return Ok(None);
        };
        match self.target.key_number {
            Some(format) => {
                format.encode(&text).map(Some).ok_or("the key is outside the range of `sink.key_format`")
            }
            None => Ok(Some(text.into_bytes())),
        }
    }

    fn list_headers(&self, row: &Members<'_>) -> Result<Headers, &'static str> {
        let mut headers = Headers::new();
        for OutputHeader { column, name, encoding, .. } in &self.target.headers {
            let encoding = encoding.unwrap_or(BytesEncoding::Utf8);
            match (row.get(column).map_or("null", |raw| raw.get()), name) {
                ("null", _) => {}
                (json, Some(name)) => headers.push((name.clone(), to_header_value(json, encoding)?)),
                (json, None) => {
                    let members: Members<'_> = serde_json::from_str(json)
                        .map_err(|_| "a column that `sink.headers` expands is not a JSON object")?;
                    for (name, raw) in members {
                        headers.push((name, to_header_value(raw.get(), encoding)?));
                    }
                }
            }
        }

        if headers.len() > MAX_HEADERS {
            return Err("the row has more than 10,000 headers");
        }
        Ok(headers)
    }

    /// Returns the row without the columns that are only headers, or mark deletions.
    fn write_value(&self, row: Members<'_>) -> String {
        let mut members: Vec<_> = row.into_iter().filter(|(name, _)| self.target.is_in_value(name)).collect();
        // The values are slices of one line, so their addresses are in the order of the columns.
        members.sort_by_key(|(_, raw)| raw.get().as_ptr());

        let mut object = String::from("{");
        for (index, (name, raw)) in members.iter().enumerate() {
            if index > 0 {
                object.push(',');
            }
            write_json_string(name, &mut object);
            object.extend([":", raw.get()]);
        }
        object + "}"
    }
}

/// Returns the content of a JSON string, and the text of any other value, as the bytes that it encodes.
fn to_header_value(json: &str, encoding: BytesEncoding) -> Result<Option<Bytes>, &'static str> {
    let text = serde_json::from_str::<Option<String>>(json).unwrap_or_else(|_| Some(json.to_owned()));
    let decode =
        |text| decode_bytes(text, encoding).ok_or("a header is not in the `encoding` of `sink.headers`");
    Ok(text.map(decode).transpose()?.map(Bytes::from))
}
