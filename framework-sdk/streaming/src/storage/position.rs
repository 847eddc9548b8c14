//! Source positions and ranges: how far each input has been consumed, and what a slot reads.
//!
//! For a file, an *offset* counts uncompressed bytes from the start, including the header, and is always at a record
//! boundary. A file without an entry has not been read.
//!
//! Kafka partitions use the same types, with Kafka's offsets and with `size` as the offset after the last message. So
//! do receiver WALs, whose offsets are bytes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::language::job::{Input, Job};

/// Tombstone offset: the entry is to be removed from the position.
pub(crate) const TOMBSTONE: u64 = u64::MAX;

/// The position in every file that has been read, by name.
pub type Position = BTreeMap<String, FilePosition>;

/// How far one file has been consumed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FilePosition {
    pub offset: u64,
    /// Number of records before `offset`.
    pub records: u64,
    /// The file's size on disk when it was last read. It must not shrink.
    pub size: u64,
    /// The file has been read to its end. It yields no more records unless its size changes.
    pub done: bool,
    /// Latest event time read, in milliseconds since the Unix epoch. Set only for partitions, which are read in
    /// parallel.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub event_ms: Option<i64>,
}

/// Consecutive records of one file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Range {
    pub file: String,
    /// Offset of the first record.
    pub start: u64,
    /// Offset after the last record.
    pub end: u64,
    pub records: u64,
    /// CRC-32 of the bytes, to detect a file that changes between planning and reading.
    pub crc: u32,
}

/// Returns the event time that drives the watermark, normally the latest one seen.
///
/// Partitions are read in parallel, and one with a large backlog may lag far behind. While any partition has unread
/// input, this is the minimum of the latest event times of those partitions.
pub(crate) fn watermark_event_ms(job: &Job, position: &Position, newest_ms: Option<i64>) -> Option<i64> {
    if !matches!(job.source.input, Input::Kafka(_) | Input::Received(_)) {
        return newest_ms;
    }
    let lagging = position.values().filter(|progress| !progress.done).map(|progress| progress.event_ms);
    lagging.min().unwrap_or(newest_ms)
}
