//! Message keys, and the limits by which a broker rejects a message.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use krafka::Compression;
use serde_json::Value;
use serde_json::value::RawValue;

use super::message::{MessageLayout, OutputMessage};
use crate::connectors::kafka::internal::{Record, RecordBatch, RecordHeader};
use crate::connectors::registry::AvroEncoder;
use crate::connectors::sink::RowLimits;
use crate::language::job::{Correction, KafkaCompression, KafkaTarget, Rules};

/// The producer's buffer, less room for its own accounting.
const MAX_MESSAGE_BYTES: u64 = (32 << 20) - 1024;
/// The producer's default size of a record batch.
const BATCH_BYTES: u64 = 16 << 10;
const BATCH_HEADER_BYTES: u64 = 61;
/// More than the fixed part of any codec's framing.
const FRAME_BYTES: u64 = 128;

/// The messages that a topic accepts.
pub(crate) struct MessageLimits {
    target: KafkaTarget,
    /// Brokers apply this limit to a whole record batch, as it is sent and as it is stored.
    pub(super) max_bytes: u64,
    pub(super) sent_codec: Compression,
    /// Differs from `sent_codec` if the topic has a `compression.type` of its own.
    pub(super) stored_codec: Compression,
    /// The topic is compacted.
    pub(super) needs_key: bool,
    /// See [`message_key`].
    pub(super) rules: Rules,
    /// Rows are measured as it encodes them.
    pub(super) avro: Option<Arc<AvroEncoder>>,
}

impl MessageLimits {
    /// Returns the limits that are known without asking a broker.
    pub(crate) fn new(target: &KafkaTarget) -> Self {
        let max_bytes = target.max_message_bytes.unwrap_or(u64::MAX).min(MAX_MESSAGE_BYTES);
        Self {
            target: target.clone(),
            max_bytes,
            sent_codec: to_codec(target.compression),
            stored_codec: Compression::None,
            needs_key: false,
            rules: Rules::default(),
            avro: None,
        }
    }

    /// Returns the size up to which the producer may combine messages.
    pub(super) fn batch_bytes(&self) -> usize {
        usize::try_from((self.max_bytes.saturating_sub(2 * FRAME_BYTES) / 2).clamp(1, BATCH_BYTES))
            .unwrap_or(1)
    }
}

impl RowLimits for MessageLimits {
    fn may_reject(&self, bytes: u64) -> bool {
        self.avro.is_some()
            || self.needs_key
            || !self.target.headers.is_empty()
            || self.target.key_number.is_some()
            || self.add_codec_overhead(measure_batch(bytes * self.target.key.len() as u64, bytes, &[]))
                > self.max_bytes
    }

    fn rejection_reason(&self, line: &[u8]) -> Option<&'static str> {
        if !self.may_reject(line.len() as u64) {
            return None;
        }

        let layout = MessageLayout { target: &self.target, avro: self.avro.as_deref(), rules: self.rules };
        let message = match layout.encode(line) {
            Ok(message) => message,
            Err(reason) => return Some(reason),
        };
        if self.needs_key && message.key.is_none() {
            return Some("the column of `sink.key` is null, which a compacted topic rejects");
        }

        if !self.fits(&message) {
            return Some("the row exceeds the topic's `max.message.bytes` or `sink.max_message_bytes`");
        }
        None
    }

    fn advise(&self) -> (&'static str, &'static str) {
        ("sink.topic", "reconfigure the topic")
    }
}

impl MessageLimits {
    /// Returns whether a batch of only this message is within the limit. It is compressed only if in doubt.
    fn fits(&self, OutputMessage { key, value, headers }: &OutputMessage<'_>) -> bool {
        let value_bytes = value.as_deref().map_or(0, <[u8]>::len) as u64;
        let plain_bytes = measure_batch(key.as_ref().map_or(0, Vec::len) as u64, value_bytes, headers);
        if self.add_codec_overhead(plain_bytes) <= self.max_bytes {
            return true;
        }

        let fits_with = |codec: Compression| {
            if codec == Compression::None {
                return plain_bytes <= self.max_bytes;
            }
            let mut batch = RecordBatch::new().with_compression(codec);
            let mut record = Record::new(
                key.as_deref().map(Bytes::copy_from_slice),
                value.as_deref().map(Bytes::copy_from_slice),
            );
            for (name, value) in headers {
                record.headers.push(RecordHeader { key: name.clone().into(), value: value.clone() });
            }
            batch.add_record(record);
            batch.encode().is_ok_and(|encoded| encoded.len() as u64 <= self.max_bytes)
        };
        plain_bytes <= MAX_MESSAGE_BYTES
            && fits_with(self.sent_codec)
            && (self.stored_codec == self.sent_codec || fits_with(self.stored_codec))
    }

    /// Returns the most that a batch of `bytes` can grow to. Snappy has the worst bound, a sixth.
    fn add_codec_overhead(&self, bytes: u64) -> u64 {
        if self.sent_codec == Compression::None && self.stored_codec == Compression::None {
            return bytes;
        }
        bytes + bytes / 6 + FRAME_BYTES
    }
}

pub(super) fn to_codec(compression: KafkaCompression) -> Compression {
    match compression {
        KafkaCompression::None => Compression::None,
        KafkaCompression::Gzip => Compression::Gzip,
        KafkaCompression::Snappy => Compression::Snappy,
        KafkaCompression::Lz4 => Compression::Lz4,
        KafkaCompression::Zstd => Compression::Zstd,
    }
}

/// Returns the size of a record batch that holds one message.
fn measure_batch(key_bytes: u64, value_bytes: u64, headers: &[(String, Option<Bytes>)]) -> u64 {
    // Lengths and counts are zigzag varints.
    let measure_number = |number: u64| u64::from((2 * number + 1).ilog2() / 7 + 1);
    let with_length = |bytes: u64| bytes + measure_number(bytes);

    let mut header_bytes = measure_number(headers.len() as u64);
    for (name, value) in headers {
        header_bytes +=
            with_length(name.len() as u64) + with_length(value.as_ref().map_or(0, Bytes::len) as u64);
    }
    // Attributes, timestamp delta and offset delta take one byte each.
    BATCH_HEADER_BYTES + with_length(3 + with_length(key_bytes) + with_length(value_bytes) + header_bytes)
}

/// Returns the message key of the row in `line`; `None` if there is no key column, or the only one is null.
///
/// A key decides partition and compaction, so a legacy job keeps the bytes that it has always written: `null` for
/// null, and decimals formatted as floats.
pub(super) fn message_key(
    columns: &[String],
    line: &[u8],
    rules: Rules,
) -> serde_json::Result<Option<String>> {
    if columns.is_empty() {
        return Ok(None);
    }

    // Raw values keep every digit of a decimal. A `json` column may also hold what `Value` and `String` cannot: any
    // depth, any exponent, and half of a surrogate pair.
    let row: BTreeMap<String, &RawValue> = serde_json::from_slice(line)?;
    let texts: Vec<&str> = columns.iter().map(|name| row.get(name).map_or("null", |raw| raw.get())).collect();

    if !rules.applies(Correction::MessageKeys)
        && let Ok(values) =
            texts.iter().map(|text| serde_json::from_str(text)).collect::<Result<Vec<Value>, _>>()
    {
        return Ok(Some(match &values[..] {
            [Value::String(text)] => text.clone(),
            [other] => other.to_string(),
            _ => serde_json::to_string(&values)?,
        }));
    }

    Ok(match texts[..] {
        ["null"] => None,
        [text] if text.starts_with('"') => {
            Some(serde_json::from_str(text).unwrap_or_else(|_| text.to_owned()))
        }
        [other] => Some(other.to_owned()),
        _ => Some(format!("[{}]", texts.join(","))),
    })
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    #[test]
    fn the_limit_applies_to_a_message_as_it_is_sent_and_as_it_is_stored() {
        let text =
            "name = 'a'\nsource.kind = 'generator'\nsink = { kind = 'kafka', brokers = 'h:1', topic = 't' }";
        let job = crate::language::job::Job::from_toml_str(text).unwrap();
        let limits = |sent_codec, stored_codec| MessageLimits {
            avro: None,
            target: job.sink.kafka().unwrap().clone(),
            max_bytes: 1000,
            sent_codec,
            stored_codec,
            needs_key: false,
            rules: Rules::default(),
        };
        let repetitive = [b'x'; 5000];
        let mut random = [0_u8; 930];
        SmallRng::seed_from_u64(0).fill(&mut random[..]);
        assert!(limits(Compression::None, Compression::None).rejection_reason(&random).is_none());

        for codec in [Compression::Gzip, Compression::Snappy, Compression::Lz4, Compression::Zstd] {
            assert!(limits(codec, codec).rejection_reason(&repetitive).is_none(), "{codec:?}");
            assert!(limits(codec, codec).rejection_reason(&random).is_some(), "{codec:?} makes it larger");
            assert!(limits(codec, Compression::None).rejection_reason(&repetitive).is_some(), "{codec:?}");
            assert!(limits(Compression::None, codec).rejection_reason(&repetitive).is_some(), "{codec:?}");
        }
    }

    #[test]
    fn headers_are_measured_as_they_are_encoded() {
        let headers: Vec<_> =
            (0..70).map(|length| ("h".repeat(length), Some(Bytes::from("x".repeat(length))))).collect();
        let mut record = Record::new(None, Some(Bytes::from_static(b"{}")));
        for (name, value) in headers.clone() {
            record = record.with_header(name, value.unwrap());
        }

        let mut batch = RecordBatch::new();
        batch.add_record(record);
        assert_eq!(measure_batch(0, 2, &headers), batch.encode().unwrap().len() as u64);
    }

    #[test]
    fn a_legacy_job_keeps_the_bytes_of_its_keys() {
        for (columns, expected) in [("n", "null"), ("s", "a"), ("d", "1e-6"), ("s d", r#"["a",1e-6]"#)] {
            let columns: Vec<String> = columns.split(' ').map(str::to_owned).collect();
            let key = message_key(&columns, br#"{"n":null,"s":"a","d":0.000001}"#, Rules::LEGACY);
            assert_eq!(key.unwrap().unwrap(), expected);
        }
    }

    #[test]
    fn every_json_value_can_be_in_a_keyed_row() {
        let line = br#"{"s":"a","half":"\ud800","large":[1e999]}"#;
        for rules in [Rules::default(), Rules::LEGACY] {
            let key = |column: &str| message_key(&[column.to_owned()], line, rules).unwrap().unwrap();
            assert_eq!(["s", "half", "large"].map(key), ["a", r#""\ud800""#, "[1e999]"]);
        }
    }

    #[test]
    fn a_key_keeps_its_digits_and_null_is_no_key() {
        let key = |columns: &str| {
            let columns: Vec<String> = columns.split(' ').map(str::to_owned).collect();
            message_key(&columns, br#"{"n":null,"s":"null","d":123456789012.123456}"#, Rules::default())
                .unwrap()
        };
        assert_eq!(key("n"), None);
        assert_eq!(key("s").unwrap(), "null");
        assert_eq!(key("d").unwrap(), "123456789012.123456");
        assert_eq!(key("s n").unwrap(), r#"["null",null]"#);
    }
}
