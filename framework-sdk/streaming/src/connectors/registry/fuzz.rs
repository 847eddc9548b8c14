//! Entry point of the fuzz targets, which decodes messages as a slot does but takes its schema from the caller.

use bytes::Bytes;

use super::cache::SchemaCache;
use super::client::SchemaTexts;
use super::decoder::TreeDecoder;
use super::fields::PartSample;
use super::framing::{MessagePart, SchemaId};
use crate::connectors::source::decode::FieldParser;
use crate::connectors::source::kafka::Message;
use crate::language::job::{Job, MessageDecoding};
use crate::language::value::Value;

/// Decodes the messages of a job with a Kafka source. It contacts no registry.
pub struct MessageFuzzer {
    job: Job,
    schemas: SchemaCache,
}

impl MessageFuzzer {
    /// Gives `schema` the ID 1.
    ///
    /// # Errors
    /// If the job does not read Kafka, or the schema is invalid.
    pub fn new(job: &Job, schema: &str) -> Result<Self, String> {
        let Some(topic) = job.source.kafka() else { return Err("the source is not Kafka".to_owned()) };
        let schemas = SchemaCache::new(&MessageDecoding {
            registry: None,
            max_undecodable: u64::MAX,
            ..topic.decoding.clone()
        });

        let texts = SchemaTexts { format: topic.format, text: schema.to_owned(), references: Vec::new() };
        let compiled = schemas.compile(&texts).map_err(|error| error.to_string())?;
        schemas.insert(SchemaId::Number(1), compiled, texts.bytes());
        Ok(Self { job: job.clone(), schemas })
    }

    /// Returns the row of a message, which is empty if the job filters it out.
    ///
    /// # Errors
    /// Why the message is a bad record, or stops the job.
    pub fn decode(&self, key: Option<&[u8]>, value: Option<&[u8]>) -> Result<Vec<Value>, String> {
        let Some(topic) = self.job.source.kafka() else { return Ok(Vec::new()) };
        let parser = FieldParser::new(&self.job.source);
        let decoder = TreeDecoder::new(&self.job.source, topic, &self.schemas, &parser);
        let mut decoder = decoder.ok_or("the job reads plain JSON or CSV")?;

        let row = decoder.decode(&create_message(key, value)).map_err(|error| error.to_string())?;
        Ok(row.map(|row| row.values).unwrap_or_default())
    }

    /// Returns the number of columns that `stream init` finds in a value.
    pub fn count_fields(&self, value: &[u8]) -> usize {
        let sample =
            PartSample::read(&[create_message(None, Some(value))], MessagePart::Value, &self.schemas, true);
        sample.map_or(0, |sample| sample.fields.len())
    }
}

fn create_message(key: Option<&[u8]>, value: Option<&[u8]>) -> Message {
    Message::from_parts(key.map(Bytes::copy_from_slice), value.map(Bytes::copy_from_slice))
}
