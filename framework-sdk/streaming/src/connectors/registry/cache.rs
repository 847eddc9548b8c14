//! Schema cache: fetches each writer's schema once, and decides what it means for the job if that fails.
//!
//! An ID that the registry does not know stalls the job. The message could be garbage, but the registry could as well
//! be the wrong one, a lagging replica or an old backup, and then every message would be lost.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use tepui_std_ext::sync::lock;

use super::avro::AvroSchema;
use super::client::{RegistryClient, RegistryError, SchemaTexts};
use super::datum::Datum;
use super::error::{MessageError, PayloadError, ReadError, SchemaError};
use super::framing::{Frame, MessagePart, SchemaId};
use super::json;
use super::protobuf::ProtobufSchema;
use crate::connectors::kafka::ClientRuntime;
use crate::language::job::{Correction, MessageDecoding, MessageFormat, Rules};

const MAX_CACHED_SCHEMAS: usize = 1000;
/// Limit of the texts of the cached schemas. Compiled, they take a few times as much.
const MAX_CACHED_BYTES: usize = 4 << 20;

/// A compiled schema.
pub(super) enum Schema {
    Avro(AvroSchema),
    Protobuf(ProtobufSchema),
    /// It does not affect decoding.
    Json(serde_json::Value),
}

impl Schema {
    pub(super) fn format(&self) -> MessageFormat {
        match self {
            Self::Avro(_) => MessageFormat::Avro,
            Self::Protobuf(_) => MessageFormat::Protobuf,
            Self::Json(_) => MessageFormat::JsonSchema,
        }
    }

    pub(super) fn decode<'a>(&'a self, frame: &Frame<'a>) -> Result<Datum<'a>, PayloadError> {
        match self {
            Self::Avro(schema) => schema.decode(frame.payload),
            Self::Protobuf(schema) => schema.decode(frame),
            Self::Json(_) => json::parse(frame.payload),
        }
    }
}

/// A schema, and the evidence that it is the one that the producers mean by its ID.
pub(super) struct CachedSchema {
    pub(super) schema: Schema,
    bytes: usize,
    has_decoded: AtomicBool,
    failures: AtomicU64,
}

#[derive(Default)]
struct Entries {
    schemas: BTreeMap<SchemaId, Arc<CachedSchema>>,
    /// Oldest first.
    order: VecDeque<SchemaId>,
    bytes: usize,
}

/// The schemas of one source. Its methods block.
pub(crate) struct SchemaCache {
    client: Mutex<Option<RegistryClient>>,
    /// For keys and for values.
    pub(super) subjects: [String; 2],
    counts_maps: Option<bool>,
    rules: Rules,
    bad_ids: Vec<String>,
    max_undecodable: u64,
    entries: Mutex<Entries>,
}

impl SchemaCache {
    pub(crate) fn new(decoding: &MessageDecoding) -> Self {
        Self {
            client: Mutex::new(decoding.registry.as_ref().map(RegistryClient::new)),
            subjects: decoding.subjects.clone(),
            counts_maps: decoding.counts_maps,
            rules: Rules::default(),
            bad_ids: decoding.bad_schema_ids.clone(),
            max_undecodable: decoding.max_undecodable,
            entries: Mutex::default(),
        }
    }

    pub(crate) fn with_rules(self, rules: Rules) -> Self {
        Self { rules, ..self }
    }

    pub(super) fn compile(&self, texts: &SchemaTexts) -> Result<Schema, SchemaError> {
        Ok(match texts.format {
            MessageFormat::Avro => {
                Schema::Avro(AvroSchema::compile(texts, self.rules.applies(Correction::UnionTypes))?)
            }
            MessageFormat::Protobuf => Schema::Protobuf(ProtobufSchema::compile(texts, self.counts_maps)?),
            _ => Schema::Json(serde_json::from_str(&texts.text)?),
        })
    }

    /// Returns the schema with this ID, which `part` of a message names.
    pub(super) fn get(&self, part: MessagePart, id: SchemaId) -> Result<Arc<CachedSchema>, ReadError> {
        if let Some(found) = lock(&self.entries).schemas.get(&id) {
            return Ok(Arc::clone(found));
        }
        if self.bad_ids.contains(&id.to_string()) {
            return Err(MessageError::Listed { part, id }.into());
        }

        let unusable = |cause: String| {
            ReadError::Fatal(format!(
                "schema {id} of the {part} cannot be used: {cause}; {}",
                describe_listing(id)
            ))
        };
        let stalled = |reason: String| ReadError::Stalled { part, id, reason };
        let subject = &self.subjects[part as usize];
        let texts = self.call(async |client| client.fetch_schema(id, subject).await).map_err(|error| match error {
            RegistryError::Unavailable(reason) | RegistryError::Refused(reason) => stalled(reason),
            RegistryError::NotFound(reason) => stalled(format!(
                "the registry lacks schema {id} of the {part} ({reason}); check `source.registry.url`, or restore the \
                 schema; {}",
                describe_listing(id)
            )),
            RegistryError::Incompatible(reason) | RegistryError::Rejected(reason) => unusable(reason),
        })?;

        let schema = self.compile(&texts).map_err(|error| unusable(error.to_string()))?;
        Ok(self.insert(id, schema, texts.bytes()))
    }

    /// Runs requests on a runtime of their own, which a shutdown of the process's runtime does not affect.
    pub(super) fn call(
        &self,
        requests: impl AsyncFnOnce(&mut RegistryClient) -> Result<SchemaTexts, RegistryError>,
    ) -> Result<SchemaTexts, RegistryError> {
        let mut client = lock(&self.client);
        let client =
            client.as_mut().ok_or_else(|| RegistryError::Rejected("no registry is set".to_owned()))?;
        let runtime =
            ClientRuntime::start().map_err(|error| RegistryError::Unavailable(error.to_string()))?;
        runtime.block_on(requests(client))
    }

    pub(super) fn insert(&self, id: SchemaId, schema: Schema, bytes: usize) -> Arc<CachedSchema> {
        let entries = &mut *lock(&self.entries);
        while (entries.order.len() >= MAX_CACHED_SCHEMAS || entries.bytes + bytes > MAX_CACHED_BYTES)
            && let Some(oldest) = entries.order.pop_front()
        {
            entries.bytes -= entries.schemas.remove(&oldest).map_or(0, |evicted| evicted.bytes);
        }

        let cached = Arc::new(CachedSchema {
            schema,
            bytes,
            has_decoded: AtomicBool::new(false),
            failures: AtomicU64::new(0),
        });
        entries.schemas.insert(id, Arc::clone(&cached));
        entries.order.push_back(id);
        entries.bytes += bytes;
        cached
    }

    /// Decodes `part` of a message, which the job expects in `format`.
    pub(super) fn decode<'a>(
        &self,
        cached: &'a CachedSchema,
        frame: &Frame<'a>,
        part: MessagePart,
        format: MessageFormat,
    ) -> Result<Datum<'a>, ReadError> {
        let id = frame.id;
        let found = cached.schema.format();
        if found != format {
            return Err(ReadError::Fatal(format!(
                "schema {id} of the {part} is {}; set `source.{} = \"{}\"`, or check `source.registry.url`; {}",
                found.title(),
                part.format_key(),
                found.name(),
                describe_listing(id)
            )));
        }

        let cause = match cached.schema.decode(frame) {
            Ok(datum) => {
                cached.has_decoded.store(true, Ordering::Relaxed);
                return Ok(datum);
            }
            Err(cause @ PayloadError::AmbiguousType { .. }) => {
                return Err(ReadError::Fatal(format!("the {part} has schema {id}, and {cause}")));
            }
            Err(cause) => cause,
        };

        // Another registry may have given the ID to another schema.
        let failures = cached.failures.fetch_add(1, Ordering::Relaxed) + 1;
        if failures >= self.max_undecodable && !cached.has_decoded.load(Ordering::Relaxed) {
            return Err(ReadError::Fatal(format!(
                "schema {id} matches none of the {failures} messages that name it ({cause}); check that the producers \
                 use the registry at `source.registry.url`, and that it has not been restored; if the messages are \
                 corrupt, raise `source.registry.max_undecodable`"
            )));
        }
        Err(MessageError::Undecodable { part, id, cause }.into())
    }

    pub(crate) fn clear(&self) {
        *lock(&self.entries) = Entries::default();
    }

    /// Fetches a schema that has stalled a slot. Returns the reason if it still would.
    pub(crate) fn find_stall(&self, part: MessagePart, id: SchemaId) -> Option<String> {
        match self.get(part, id) {
            Err(ReadError::Stalled { reason, .. }) => Some(reason),
            _ => None,
        }
    }
}

fn describe_listing(id: SchemaId) -> String {
    format!("to treat its messages as bad records, add \"{id}\" to `source.registry.bad_schema_ids`")
}
