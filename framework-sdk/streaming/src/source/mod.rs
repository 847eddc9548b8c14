//! Replayable sources. A position identifies exactly which records have been consumed, and a range always reads the
//! same records.
//!
//! ```text
//! kind.rs       common interface of all source kinds
//! generator.rs  numbered records, generated on read; nexmark.rs: NEXMark auction events
//! kafka/        the partitions of a Kafka topic
//! received/     the WALs of receivers
//!
//! listing.rs    directory listing, checked against the position
//! position.rs   positions and ranges
//! open.rs       an open, decompressed input file
//! scout.rs      split enumerator for files: finds record boundaries (driver)
//! range.rs      reads and verifies exactly one range (executors)
//! decode.rs     fields → typed values
//! ```

pub(crate) mod decode;
mod error;
pub(crate) mod generator;
pub(crate) mod kafka;
mod kind;
pub(crate) mod listing;
mod nexmark;
mod open;
mod position;
pub(crate) mod range;
pub(crate) mod received;
pub(crate) mod scout;

pub use error::SourceError;
pub(crate) use kind::{Piece, RangeReader, Scout};
pub(crate) use position::FORGOTTEN;
pub use position::{FilePosition, Position, Range};
pub(crate) use scout::{Chunk, Scan};
