//! The backlog of a file source: the files with unread records, their reading order, and the position entries with
//! which they hold the watermark. See [`alignment`](crate::connectors::source::alignment).
//!
//! There may be a million such files, so of those that wait only the earliest enters the position. A file's first time
//! is looked up only if a scan leaves the file unread, so a job that keeps up with its input opens no file twice.
//! That lookup reads all of a small file, which is then kept for its scan.

use std::collections::{BTreeMap, VecDeque};
use std::io::ErrorKind;

use super::index::FileIndex;
use super::open_file::{LoadedFile, OpenFile, is_sealed};
use super::reader::MAX_OPEN_FILES;
use crate::connectors::source::alignment::{MAX_PEEKED_RECORDS, PEEKED_RECORDS, is_plausible};
use crate::connectors::source::error::SourceError;
use crate::connectors::source::format::content::has_digests;
use crate::connectors::source::format::{Decoded, RecordDecoder};
use crate::connectors::source::scan::{Chunk, ScanLimits};
use crate::language::job::{Directory, Source};
use crate::storage::file_index::{FileStamp, TrackedFile};
use crate::storage::position::{FilePosition, Position};

/// Maximum number of files whose first time is looked up in one scan. It exceeds the number that a scan reads.
const MAX_PEEKS_PER_SCAN: usize = 4096;
/// Maximum memory of the small files that are kept after that lookup.
const MAX_LOADED_BYTES: usize = 16 << 20;
const PEEK_LIMITS: ScanLimits = ScanLimits { records: PEEKED_RECORDS, bytes: 16 << 10 };

/// How the backlog relates to the watermark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BacklogMode {
    /// Files are read in the order of their paths, and hold no watermark.
    Untracked,
    /// The job has no watermark, but may be resumed with one. Files hold it without a time.
    Held,
    /// Files are read in the order of their event times.
    Aligned,
}

/// The event time that a file has reached. The variants are in reading order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Reached {
    /// The file has no complete record, and holds nothing.
    NoRecords,
    /// Only reading the file shows its time.
    Unknown,
    Time(i64),
    NotPeeked,
}

impl Reached {
    fn event_ms(self) -> Option<i64> {
        if let Self::Time(event_ms) = self { Some(event_ms) } else { None }
    }
}

/// A file that may have unread records.
pub(super) struct UnreadFile {
    pub(super) name: String,
    /// A partly read compressed file counts in full.
    bytes: u64,
    stamp: FileStamp,
    is_started: bool,
    /// The file is started and cannot seek, so to open it again means to decode all that was read.
    needs_open_reader: bool,
    reached: Reached,
    /// What the lookup of its first time has read, if that is all of it.
    pub(super) loaded: Option<Box<LoadedFile>>,
}

impl UnreadFile {
    pub(super) fn new(dir: &Directory, name: &str, entry: &TrackedFile) -> Self {
        let is_sealed = is_sealed(dir, name);
        let is_started = entry.records > 0;
        Self {
            name: name.to_owned(),
            bytes: if is_sealed { entry.stamp.size } else { entry.stamp.size.saturating_sub(entry.offset) },
            stamp: entry.stamp,
            is_started,
            needs_open_reader: is_started && is_sealed,
            reached: if is_started { Reached::Unknown } else { Reached::NotPeeked },
            loaded: None,
        }
    }
}

/// The files that may have unread records.
pub(super) struct Backlog {
    pub(super) mode: BacklogMode,
    /// In reading order.
    queue: VecDeque<UnreadFile>,
    /// The files that wait for the next listing, because they are being written, moved or replaced.
    deferred: Vec<UnreadFile>,
}

impl Backlog {
    pub(super) fn new(mode: BacklogMode) -> Self {
        Self { mode, queue: VecDeque::new(), deferred: Vec::new() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub(super) fn has_deferred(&self) -> bool {
        !self.deferred.is_empty()
    }

    pub(super) fn unread_bytes(&self) -> u64 {
        self.queue.iter().map(|file| file.bytes).sum()
    }

    pub(super) fn pop(&mut self) -> Option<UnreadFile> {
        self.queue.pop_front()
    }

    pub(super) fn put_back(&mut self, file: UnreadFile) {
        self.queue.push_front(file);
    }

    pub(super) fn defer(&mut self, file: UnreadFile) {
        self.deferred.push(file);
    }

    /// Replaces the files by those of a new listing, in the order of their paths. First times stay known.
    pub(super) fn replace(&mut self, mut files: VecDeque<UnreadFile>) {
        let old = self.queue.drain(..).chain(self.deferred.drain(..));
        let mut peeked: BTreeMap<_, _> = old
            .filter(|file| !file.is_started && file.reached != Reached::NotPeeked)
            .map(|file| (file.name, (file.stamp, file.reached, file.loaded)))
            .collect();

        for file in files.iter_mut().filter(|file| !file.is_started) {
            let Some((stamp, reached, loaded)) = peeked.get_mut(&file.name) else { continue };
            if *stamp == file.stamp {
                file.loaded = loaded.take();
            }

            let has_grown = stamp.id == file.stamp.id && stamp.size < file.stamp.size;
            if stamp.is_like(file.stamp) || (has_grown && reached.event_ms().is_some()) {
                file.reached = *reached;
            }
        }
        self.queue = files;
    }

    /// Moves the files that are furthest behind to the front.
    pub(super) fn align(&mut self, position: &Position) {
        if self.mode != BacklogMode::Aligned {
            return;
        }

        let holding = list_holding(position);
        for file in &mut self.queue {
            let event_ms = match file.reached {
                _ if file.is_started => position.get(&file.name).and_then(|at| at.event_ms),
                // An earlier driver may have looked it up.
                Reached::NotPeeked => holding.get(file.name.as_str()).copied().flatten(),
                _ => None,
            };
            file.reached = event_ms.map_or(file.reached, Reached::Time);
        }

        // To alternate between more such files than stay open would take quadratic time.
        let is_full = self.queue.iter().filter(|file| file.needs_open_reader).count() >= MAX_OPEN_FILES;
        self.queue.make_contiguous().sort_by_key(|file| (is_full && !file.needs_open_reader, file.reached));
    }

    /// Looks up the first times of the files that a scan has left unstarted.
    pub(super) fn peek(&mut self, source: &Source, now_ms: i64) {
        if self.mode != BacklogMode::Aligned {
            return;
        }

        let loaded = self.deferred.iter().chain(&self.queue).filter_map(|file| file.loaded.as_deref());
        let mut loaded_bytes: usize = loaded.map(LoadedFile::memory_bytes).sum();
        let files = self.deferred.iter_mut().chain(&mut self.queue);
        for file in files.filter(|file| file.reached == Reached::NotPeeked).take(MAX_PEEKS_PER_SCAN) {
            file.reached = match find_first_time(source, file, now_ms) {
                Ok(reached) => reached,
                // A writer may always have one incomplete file, which must not hold the watermark forever.
                Err(SourceError::Io { source, .. }) if source.kind() == ErrorKind::UnexpectedEof => {
                    Reached::NoRecords
                }
                // Reading the file reports the error.
                Err(_) => Reached::Unknown,
            };

            loaded_bytes += file.loaded.as_deref().map_or(0, LoadedFile::memory_bytes);
            if loaded_bytes > MAX_LOADED_BYTES {
                file.loaded = None;
            }
        }
    }

    /// Returns the position updates with which the files that are not among the `scanned` hold the watermark.
    pub(super) fn list_holds(&self, index: &FileIndex, position: &Position, scanned: &[Chunk]) -> Vec<Chunk> {
        if self.mode == BacklogMode::Untracked {
            return Vec::new();
        }

        // Of the files that a scan has read, only the last one can be back in the queue.
        let is_scanned = |file: &UnreadFile| scanned.iter().any(|chunk| chunk.file == file.name);
        let waiting = self.queue.iter().skip(usize::from(self.queue.front().is_some_and(is_scanned)));
        let holding = list_holding(position);
        let hold = |file: &UnreadFile| {
            let at = index.get(&file.name)?.position();
            let after = FilePosition { done: false, event_ms: file.reached.event_ms(), ..at };
            Some(Chunk::without_records(file.name.clone(), after))
        };

        let deferred = self.deferred.iter().filter(|file| file.reached != Reached::Unknown);
        let mut updates = Vec::new();
        let mut earliest: Option<&UnreadFile> = None;
        for file in waiting.chain(deferred) {
            let event_ms = file.reached.event_ms();
            match holding.get(file.name.as_str()) {
                // A running batch may advance its time, so it cannot stand for the others.
                Some(_) if file.is_started => continue,
                Some(_) if file.reached == Reached::NoRecords => {
                    updates.push(Chunk::tombstone(file.name.clone()))
                }
                Some(held_ms) if *held_ms < event_ms => updates.extend(hold(file)),
                _ => {}
            }

            if file.reached != Reached::NoRecords
                && earliest.is_none_or(|other| event_ms < other.reached.event_ms())
            {
                earliest = Some(file);
            }
        }

        updates.extend(earliest.filter(|file| !holding.contains_key(file.name.as_str())).and_then(hold));
        updates
    }
}

/// Returns the files that hold the watermark, with their times.
fn list_holding(position: &Position) -> BTreeMap<&str, Option<i64>> {
    position.iter().filter(|(_, at)| !at.done).map(|(name, at)| (name.as_str(), at.event_ms)).collect()
}

fn find_first_time(source: &Source, file: &mut UnreadFile, now_ms: i64) -> Result<Reached, SourceError> {
    let mut open = OpenFile::open(source, &file.name, source.finite)?;
    if open.id() != file.stamp.id {
        return Ok(Reached::Unknown);
    }
    if !file.stamp.provisional && !has_digests(source, &file.name) {
        file.loaded = open.to_loaded().map(Box::new);
    }

    for _ in 0..MAX_PEEKED_RECORDS / PEEKED_RECORDS {
        let Some(range) = open.read_next(PEEK_LIMITS)? else { return Ok(Reached::NoRecords) };
        let records = RecordDecoder::new(source, &file.name, &range).with_total_check(false);
        let times = records.filter_map(|record| match record.decoded {
            Decoded::Row(row) => row.event_ms,
            _ => None,
        });
        if let Some(first_ms) = times.filter(|event_ms| is_plausible(source, *event_ms, now_ms)).min() {
            return Ok(Reached::Time(first_ms));
        }
    }
    Ok(Reached::Unknown)
}
