//! Errors in reading a message, divided by their effect: a bad record, a stall, or the end of the job.

use super::datum::{MAX_DEPTH, MAX_TEXT_BYTES};
use super::framing::{MessagePart, SchemaId};
use crate::connectors::source::decode::DecodeError;

/// Why bytes are not a value of their format or schema.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PayloadError {
    #[error("it ends early")]
    Truncated,
    #[error("{0}")]
    Invalid(&'static str),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Protobuf(#[from] prost::DecodeError),
    #[error("it is nested more than {MAX_DEPTH} levels deep")]
    TooDeep,
    #[error("it has more than {0} values")]
    TooManyValues(usize),
    #[error("it is longer than {MAX_TEXT_BYTES} bytes as JSON")]
    TooLong,
    #[error(
        "its message indexes can mean `{without_maps}` or `{with_maps}`, because producers differ in whether they \
         count `map` fields; set `source.registry.message_indexes` to \"without_maps\" for the first, as in \
         Confluent's Java library, or to \"with_maps\" for the second"
    )]
    AmbiguousType { without_maps: Box<str>, with_maps: Box<str> },
}

/// Why a message is a bad record.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MessageError {
    #[error("the {0} has no schema ID, neither as a prefix nor in a header; check `source.{key}`", key = .0.format_key())]
    NotFramed(MessagePart),
    #[error(
        "the {part} was written with schema {id} of a schema registry; set `source.{}` to `avro`, `protobuf` or \
         `json_schema`, and `source.registry.url`; `tepui stream init --topic` finds out which",
        part.format_key()
    )]
    Framed { part: MessagePart, id: SchemaId },
    #[error("the {part} has schema {id}, which `source.registry.bad_schema_ids` lists")]
    Listed { part: MessagePart, id: SchemaId },
    #[error(
        "the {part} does not match its schema {id}: {cause}; it is corrupt, unless its producer uses another registry \
         than `source.registry.url`"
    )]
    Undecodable { part: MessagePart, id: SchemaId, cause: PayloadError },
    #[error("the {part} is not valid JSON: {cause}; check `source.{}`", part.format_key())]
    NotJson { part: MessagePart, cause: PayloadError },
    #[error("the {0} is not a record, but the job reads several columns from it")]
    NotRecord(MessagePart),
    #[error(
        "the deletion names no row: its key is not a record; check `source.key_format`, or add a column with \
         `from = \"key\"`"
    )]
    NoDeletedKey,
    #[error("column `{column}`: {cause}")]
    Column { column: String, cause: PayloadError },
    #[error("the value is not a Debezium change event: {0}; check `source.envelope`")]
    NotChange(&'static str),
    #[error(
        "column `{0}` has Debezium's placeholder for a large value that the database did not log; run `ALTER TABLE … \
         REPLICA IDENTITY FULL` in the source database, set `source.on_bad_record = \"dead_letter\"` to pass the \
         changes made before that, and have Debezium snapshot their rows again; or remove the column from the job"
    )]
    Unavailable(String),
    #[error(
        "column `{0}` has the text that a mirror reserves for unchanged values, `tepui_unchanged_value` in double \
         quotes; change it in the source table, and set `source.on_bad_record = \"dead_letter\"` to pass this change"
    )]
    Reserved(String),
}

/// Why a message gives no row.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReadError {
    /// It follows `source.on_bad_record`.
    #[error(transparent)]
    Bad(Box<DecodeError>),
    /// The message may be sound, so the job waits for the registry.
    #[error("{reason}")]
    Stalled { part: MessagePart, id: SchemaId, reason: String },
    /// The job does not fit the topic. Skipping would lose every message of this kind.
    #[error("{0}")]
    Fatal(String),
}

impl From<Box<DecodeError>> for ReadError {
    fn from(error: Box<DecodeError>) -> Self {
        Self::Bad(error)
    }
}

impl From<MessageError> for ReadError {
    fn from(error: MessageError) -> Self {
        Self::Bad(Box::new(DecodeError::Message(error)))
    }
}

/// Why a schema cannot be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum SchemaError {
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error("the type `{0:.100}` is undefined")]
    UndefinedType(String),
    #[error(transparent)]
    Protobuf(#[from] protox::Error),
    #[error("{0}")]
    Invalid(&'static str),
}
