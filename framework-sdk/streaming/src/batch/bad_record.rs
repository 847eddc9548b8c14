//! Bad records: why a record cannot be processed, and why that can fail its slot.

use crate::ops::{OperatorError, Overflow};
use crate::source::decode::DecodeError;

/// Why a record is bad. The text is stored in its dead letter. Returned in a box, to keep the per-record result small.
#[derive(Debug, thiserror::Error)]
pub(super) enum RecordError {
    #[error(transparent)]
    Decode(Box<DecodeError>),
    #[error(transparent)]
    Operator(Box<OperatorError>),
    /// The sink's format cannot represent a value, for this reason.
    #[error("{0}")]
    Unwritable(&'static str),
    #[error("column `{column}` is further in the future than `source.event_time.max_ahead` allows")]
    TooFarAhead { column: String },
    #[error("the record has no event time")]
    NoEventTime,
    #[error(transparent)]
    Overflow(Overflow),
}

/// A bad record that fails its slot.
#[derive(Debug, thiserror::Error)]
pub(super) enum FatalRecordError {
    /// `source.on_bad_record` is `fail`.
    #[error(transparent)]
    NotTolerated(Box<RecordError>),
    #[error("{error}; the limit of {limit} dead letters per slot is reached")]
    DeadLetterLimit { error: Box<RecordError>, limit: u64 },
}
