//! Source positions and ranges: how far each input has been consumed, and what a slot reads.
//!
//! For a file, an *offset* counts uncompressed bytes from the start, including the header, and is always at a record
//! boundary. In Parquet, those are the bytes of the rows' digests. A file without an entry has not been read.
//!
//! Kafka partitions use the same types, with Kafka's offsets and with `size` as the offset after the last message. So
//! do receiver WALs, whose offsets are bytes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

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
    /// Latest event time read or, before the first record, the time of that record, in milliseconds since the Unix
    /// epoch. Files have it only in a job that uses a watermark.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub event_ms: Option<i64>,
}

impl FilePosition {
    /// Returns the entry that results if a plan replaces `known` with this one.
    ///
    /// The plan was made while the previous batch was still running, so its event time may be outdated, and the later
    /// one counts. The exception is a finished split that the plan only marks as unread: it also holds the watermark
    /// for others that wait and have no such entry, so it keeps the time for which it was chosen.
    pub(crate) fn apply_to(&self, known: Option<&Self>) -> Self {
        let Some(known) = known else { return self.clone() };
        let only_holds = known.done && !self.done && self.records <= known.records && self.event_ms.is_some();
        let event_ms = if only_holds { self.event_ms } else { self.event_ms.max(known.event_ms) };
        Self { event_ms, ..self.clone() }
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_running_batch_does_not_raise_the_time_with_which_a_file_stands_for_others() {
        let at = |records, done, event_ms| FilePosition { offset: records, records, size: 9, done, event_ms };
        let finished = at(5, true, Some(100));
        assert_eq!(at(5, false, Some(30)).apply_to(Some(&finished)).event_ms, Some(30));
        assert_eq!(
            at(0, false, Some(30)).apply_to(Some(&finished)).event_ms,
            Some(30),
            "a new file of that name"
        );

        assert_eq!(at(7, false, Some(30)).apply_to(Some(&finished)).event_ms, Some(100));
        assert_eq!(at(5, false, None).apply_to(Some(&finished)).event_ms, Some(100));
        assert_eq!(at(5, false, Some(30)).apply_to(Some(&at(5, false, Some(100)))).event_ms, Some(100));
    }
}
