//! The index of waiting rows, and the decisions about them: which partitions to close, and which spools to merge.
//!
//! Its file is `TPX1` and the postcard encoding of [`WaitingIndex`].

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::spool::Chunk;
use crate::language::job::{Job, SinkCompression, SinkFormat};
use crate::language::value::Column;

const MAGIC: &[u8; 4] = b"TPX1";
/// The register lists the spools. Above this number, the partitions of the oldest are closed.
pub(super) const MAX_SPOOLS: usize = 128;
/// How many spools are merged at once, unless there are many.
const MIN_MERGED_SPOOLS: usize = 8;
/// A merged spool is built in memory.
pub(super) const MAX_MERGED_BYTES: u64 = 16 << 20;
/// A spool of this size is cheap to write again.
const SMALL_SPOOL_BYTES: u64 = 64 << 10;

/// What the rows and their files look like. It is stored with the rows, because the job may change while they wait.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FileLayout {
    /// Those of a row, with the partition columns.
    pub(super) columns: Vec<Column>,
    pub(super) partition_by: Vec<String>,
    pub(super) format: SinkFormat,
    pub(super) compression: SinkCompression,
    pub(super) escape_formulas: bool,
}

impl FileLayout {
    pub(super) fn of(job: &Job) -> Self {
        let sink = &job.sink;
        Self {
            columns: job.output_columns(),
            partition_by: sink.rolling.iter().flat_map(|rolling| rolling.partition_by.clone()).collect(),
            format: sink.format,
            compression: sink.compression,
            escape_formulas: sink.escape_formulas,
        }
    }

    pub(super) fn crc(&self) -> u32 {
        crc32fast::hash(&postcard::to_vec(self).expect("plain data always serializes"))
    }

    pub(super) fn is_in_file(&self, column: &Column) -> bool {
        !self.partition_by.contains(&column.name)
    }
}

/// A chunk whose rows are in no file yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct WaitingChunk {
    /// A position in the register's list of spools.
    pub(super) spool: usize,
    pub(super) chunk: Chunk,
    /// When its oldest row was committed.
    pub(super) since_ms: i64,
}

/// A partition that has waiting rows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct OpenPartition {
    /// In the order of their rows, which is also that of their spools.
    pub(super) chunks: VecDeque<WaitingChunk>,
    /// When it last got rows.
    pub(super) written_ms: i64,
    /// How many spooled bytes fill a file, by the last one that was written.
    pub(super) bytes_per_file: Option<u64>,
}

impl OpenPartition {
    pub(super) fn bytes(&self) -> u64 {
        self.chunks.iter().map(|waiting| waiting.chunk.bytes).sum()
    }

    pub(super) fn since_ms(&self) -> Option<i64> {
        self.chunks.front().map(|waiting| waiting.since_ms)
    }
}

/// The rows that wait, by the path of their partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct WaitingIndex {
    pub(super) layout: FileLayout,
    pub(super) partitions: BTreeMap<String, OpenPartition>,
}

impl WaitingIndex {
    pub(super) fn encode(&self) -> Vec<u8> {
        postcard::serialize_with_flavor(self, MAGIC.to_vec()).expect("plain data always serializes")
    }

    /// Returns `None` if `content` is not an index of `spools` spools.
    pub(super) fn decode(content: &[u8], spools: usize) -> Option<Self> {
        let index: Self = postcard::from_bytes(content.strip_prefix(MAGIC)?).ok()?;
        let is_valid =
            !index.layout.columns.is_empty() && index.chunks().all(|waiting| waiting.spool < spools);
        is_valid.then_some(index)
    }

    pub(super) fn chunks(&self) -> impl Iterator<Item = &WaitingChunk> {
        self.partitions.values().flat_map(|partition| &partition.chunks)
    }

    /// Returns how many bytes of each of `spools` spools still wait.
    pub(super) fn measure_spools(&self, spools: usize) -> Vec<u64> {
        let mut bytes = vec![0; spools];
        for waiting in self.chunks() {
            bytes[waiting.spool] += waiting.chunk.bytes;
        }
        bytes
    }

    /// Returns the partitions to close so that `max_open` remain: those written least recently, the largest first.
    pub(super) fn list_excess(&self, max_open: usize) -> Vec<String> {
        let mut partitions = Vec::from_iter(&self.partitions);
        partitions.sort_by_cached_key(|(_, partition)| (partition.written_ms, Reverse(partition.bytes())));
        partitions.truncate(partitions.len().saturating_sub(max_open));
        partitions.into_iter().map(|(path, _)| path.clone()).collect()
    }
}

/// Returns whether a row has waited for `age`. A clock that was set back by as much makes it due too.
pub(super) fn is_old(since_ms: Option<i64>, now_ms: i64, age: Duration) -> bool {
    since_ms.is_some_and(|since_ms| u128::from(since_ms.abs_diff(now_ms)) >= age.as_millis())
}

/// Chooses adjacent spools to merge, given their waiting bytes. A spool joins only newer ones of at least half its
/// size, so a row is rewritten a logarithmic number of times. Once there are many, any two that fit are merged.
pub(super) fn choose_merge(bytes: &[u64], max_merged_bytes: u64) -> Option<Range<usize>> {
    let is_crowded = bytes.len() > MAX_SPOOLS / 2;
    let min_count = if is_crowded { 2 } else { MIN_MERGED_SPOOLS };

    (1..=bytes.len()).rev().find_map(|end| {
        let mut start = end - 1;
        let mut total = bytes[start];
        while let Some(older) = bytes[..start].last()
            && total + older <= max_merged_bytes
            && (is_crowded || *older <= SMALL_SPOOL_BYTES.max(2 * total))
        {
            total += older;
            start -= 1;
        }
        (end - start >= min_count).then_some(start..end)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merging_keeps_spools_few_and_rewrites_little() {
        for batch_bytes in [100, 50_000, 3 << 20] {
            let batches = (900 << 20) / batch_bytes.max(200_000);
            let mut spools = Vec::new();
            let mut rewritten = 0;
            for _ in 0..batches {
                spools.push(batch_bytes);
                while let Some(range) = choose_merge(&spools, MAX_MERGED_BYTES) {
                    let merged: u64 = spools[range.clone()].iter().sum();
                    rewritten += merged;
                    spools.splice(range, [merged]);
                }
                assert!(spools.len() <= MAX_SPOOLS / 2 + 1, "{} spools of {batch_bytes}", spools.len());
            }
            assert!(
                rewritten <= batches * (12 * batch_bytes + SMALL_SPOOL_BYTES / 4),
                "{batch_bytes}: {rewritten}"
            );
        }
    }

    #[test]
    fn a_clock_that_is_set_back_delays_no_row_for_good() {
        let age = Duration::from_millis(10);
        assert_eq!(
            [95, 109, 110, 90].map(|now_ms| is_old(Some(100), now_ms, age)),
            [false, false, true, true]
        );
        assert!(!is_old(None, 0, age));
    }
}
