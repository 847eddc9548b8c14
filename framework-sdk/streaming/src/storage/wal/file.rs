//! WAL file: one replica of a WAL, with the index that lets a read verify the blocks around any range.
//!
//! A corrupt block stays in place and is reported, because another replica may be corrupt in another block.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::Arc;

use super::{MAX_APPEND_BYTES, block};

/// Minimum distance between indexed block boundaries.
const INDEX_SPACING_BYTES: u64 = 8 << 10;
/// Further corrupt ranges are reported as part of the last one.
const MAX_CORRUPT_RANGES: usize = 64;

/// An open replica.
#[derive(Debug)]
pub(super) struct WalFile {
    pub(super) file: Arc<File>,
    pub(super) size: u64,
    pub(super) closed: bool,
    /// Open once this process has appended, until the WAL is closed.
    pub(super) size_mark: Option<File>,
    /// The ranges that failed their last verification, in order.
    pub(super) corrupt: Vec<Range<u64>>,
    /// Some of the block boundaries, in order.
    boundaries: Vec<u64>,
}

impl WalFile {
    pub(super) fn empty(file: File) -> Self {
        Self {
            file: Arc::new(file),
            size: 0,
            closed: false,
            size_mark: None,
            corrupt: Vec::new(),
            boundaries: Vec::new(),
        }
    }

    /// Verifies and indexes a file. Its size excludes a torn write.
    pub(super) fn load(file: File) -> io::Result<Self> {
        let length = file.metadata()?.len();
        let mut log = Self::empty(file);

        // Intact blocks are read in pieces, to bound the memory.
        while log.size < length {
            let piece = read_range(&log.file, log.size..length.min(log.size + MAX_APPEND_BYTES))?;
            if log.add_valid_blocks(&piece) == 0 {
                break;
            }
        }

        let rest = read_range(&log.file, log.size..length)?;
        let mut rest = &rest[log.add_valid_blocks(&rest)..];
        while !rest.is_empty() {
            let corrupt_len = match block::find_next_valid_block(rest) {
                Some(next) => next,
                None if block::is_torn_write(rest) => break,
                None => rest.len(),
            };
            log.add_corrupt_tail(log.size + corrupt_len as u64);

            rest = &rest[corrupt_len..];
            rest = &rest[log.add_valid_blocks(rest)..];
        }
        Ok(log)
    }

    /// Extends the WAL over the valid blocks with which `bytes` begin, and returns their length.
    fn add_valid_blocks(&mut self, bytes: &[u8]) -> usize {
        let start = self.size;
        let mut length = 0;
        for end in block::valid_block_ends(bytes) {
            self.add_boundary(start + end as u64);
            length = end;
        }
        length
    }

    /// Extends the WAL to `end`, if it is shorter, with data that another replica has to supply.
    pub(super) fn add_corrupt_tail(&mut self, end: u64) {
        let range = self.size..end;
        if !range.is_empty() {
            self.record_verification(&range, std::slice::from_ref(&range));
            self.size = end;
        }
    }

    /// Returns whether the file has lost its name, so that it lasts only as long as this process.
    pub(super) fn is_removed(&self) -> bool {
        self.file.metadata().is_ok_and(|metadata| metadata.nlink() == 0)
    }

    /// Records that a durable block ends at `end`.
    pub(super) fn add_boundary(&mut self, end: u64) {
        self.size = self.size.max(end);
        if end >= self.boundaries.last().unwrap_or(&0) + INDEX_SPACING_BYTES {
            self.boundaries.push(end);
        }
    }

    /// Widens a range to block boundaries.
    pub(super) fn find_window(&self, range: &Range<u64>) -> Range<u64> {
        let before = &self.boundaries[..self.boundaries.partition_point(|at| *at <= range.start)];
        let after = &self.boundaries[self.boundaries.partition_point(|at| *at < range.end)..];
        before.last().copied().unwrap_or(0)..after.first().copied().unwrap_or(self.size)
    }

    /// Records that exactly the `corrupt` ranges of `window` are corrupt. Such a replica takes no further appends.
    pub(super) fn record_verification(&mut self, window: &Range<u64>, corrupt: &[Range<u64>]) {
        let before = self.corrupt.iter().map(|range| range.start..range.end.min(window.start));
        let after = self.corrupt.iter().map(|range| range.start.max(window.end)..range.end);

        let mut merged: Vec<Range<u64>> = Vec::new();
        for range in before.chain(corrupt.iter().cloned()).chain(after).filter(|range| !range.is_empty()) {
            let is_full = merged.len() == MAX_CORRUPT_RANGES;
            match merged.last_mut() {
                Some(last) if is_full || last.end == range.start => last.end = range.end,
                _ => merged.push(range),
            }
        }

        self.corrupt = merged;
        self.closed |= !corrupt.is_empty();
    }
}

fn read_range(file: &File, range: Range<u64>) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; (range.end - range.start) as usize];
    file.read_exact_at(&mut bytes, range.start)?;
    Ok(bytes)
}

/// Reads whole blocks, and returns them with the corrupt ranges. What is missing or unreadable counts as corrupt.
pub(super) fn read_window(file: &File, window: &Range<u64>) -> (Vec<u8>, Vec<Range<u64>>) {
    let mut bytes = vec![0; (window.end - window.start) as usize];
    if let Err(error) = file.read_exact_at(&mut bytes, window.start) {
        tracing::debug!(%error, "failed to read part of a WAL");
    }

    let to_offsets = |range: Range<usize>| window.start + range.start as u64..window.start + range.end as u64;
    let corrupt = block::find_corrupt_ranges(&bytes).into_iter().map(to_offsets).collect();
    (bytes, corrupt)
}
