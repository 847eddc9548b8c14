//! Replayable sources. A position identifies exactly which records have been consumed, and a range always reads the
//! same records.
//!
//! ```text
//! connector.rs  common interface of all source kinds
//! generator.rs  numbered records, generated on read; nexmark.rs: NEXMark auction events
//! kafka/        the partitions of a Kafka topic
//! received/     the WALs of receivers
//!
//! files/        the CSV files of a directory
//!   (positions and ranges of all sources are in position.rs)
//!   listing.rs, open_file.rs   directory listing; an open, decompressed input file
//!   enumerator.rs              split enumerator: finds record boundaries (driver)
//!   reader.rs                  reads and verifies exactly one range (executors)
//! decode.rs     fields → typed values
//! ```

mod connector;
pub(crate) mod decode;
mod error;
pub(crate) mod files;
pub(crate) mod generator;
pub(crate) mod kafka;
mod nexmark;
mod position;
pub(crate) mod received;

pub(crate) use connector::{RangeReader, RawRecords, SplitEnumerator};
pub use error::SourceError;
pub(crate) use files::enumerator::{Chunk, Scan};
pub(crate) use position::TOMBSTONE;
pub use position::{FilePosition, Position, Range};
