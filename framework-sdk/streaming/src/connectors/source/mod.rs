//! Replayable sources. A position identifies exactly which records have been consumed, and a range always reads the
//! same records.
//!
//! ```text
//! connector.rs  the traits that a source implements
//! scan.rs       what split enumerators and range readers return
//! alignment.rs  how splits with a backlog hold the watermark, and which is read first
//! decode.rs     fields → typed values
//! error.rs      errors
//!
//! files/        the files of a directory; format/: CSV, JSON Lines and plain lines
//! generator/    numbered records and NEXMark auction events, generated on read
//! kafka/        the partitions of a Kafka topic
//! received/     the WALs of receivers
//! ```

pub(crate) mod alignment;
mod connector;
pub(crate) mod decode;
mod error;
pub(crate) mod files;
pub(crate) mod format;
mod generator;
pub(crate) mod kafka;
pub(crate) mod received;
mod scan;

#[doc(hidden)]
pub use crate::connectors::registry::MessageFuzzer;
pub use crate::storage::position::{FilePosition, Position, Range};
pub(crate) use connector::{
    FileHints, RangeReader, RawRecords, SourceConnector, SplitEnumerator, find_connector, open_enumerator,
    open_reader,
};
pub use error::SourceError;
#[doc(hidden)]
pub use format::read_file_in_batches;
pub(crate) use scan::{Chunk, Scan, ScanLimits, Wakeup};

#[doc(hidden)]
pub use super::kafka::{read_record_batches, read_token_response};
#[doc(hidden)]
pub use super::parquet::arrow::list_durations;
