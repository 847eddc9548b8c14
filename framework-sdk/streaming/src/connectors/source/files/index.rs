//! The file index: what the driver knows of each input file, and how that is stored.
//!
//! The index can be far larger than a register, so it is a log-structured map. A snapshot lists immutable segment
//! files, oldest first, and the latest few changes. A new segment absorbs older ones that are not much larger, which
//! keeps both their number and the write amplification logarithmic.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use super::listing::unix_ns;
use crate::connectors::source::format::classify;
use crate::storage::file_index::{CleanupRound, FileSelection, FileStamp, IndexSnapshot, TrackedFile};
use crate::storage::{Disk, FileFault, FileRef, StorageLocation, read_verified};

/// Magic number and format version of a segment. Postcard-encoded entries follow.
const SEGMENT_HEADER: &[u8] = b"TPFI\x01";
/// Maximum number of changes that are stored in the snapshot itself.
const MAX_INLINE_CHANGES: usize = 8;
/// Maximum number of files that are remembered after they are gone, in case they reappear.
pub(super) const MAX_GONE_FILES: usize = 10_000;
/// Maximum number of gone files that are forgotten at a time.
const MAX_FORGOTTEN_PER_LISTING: usize = 10_000;
/// A file that is moved or replaced is back within this time. One that is missing for longer has been deleted.
const MOVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of recent events that are kept for the job's status.
const MAX_EVENTS: usize = 3;

/// The files of a source by relative path. Files that are gone have the key `/<sequence number>/<path>`.
#[derive(Default)]
pub(super) struct FileIndex {
    pub(super) selection: FileSelection,
    /// The latest renames and replacements, as text.
    pub(super) events: Vec<String>,
    /// Whether more than a stamp has changed since the last snapshot.
    pub(super) needs_commit: bool,
    pub(super) cleanup: Option<CleanupRound>,
    entries: BTreeMap<String, TrackedFile>,
    segments: Vec<FileRef>,
    /// The keys whose entries differ from those in the segments.
    changed: BTreeSet<String>,
}

impl FileIndex {
    pub(super) fn new(selection: FileSelection) -> Self {
        Self { selection, ..Self::default() }
    }

    pub(super) fn load(snapshot: IndexSnapshot, dir: &StorageLocation) -> Result<Self, FileFault> {
        let IndexSnapshot { selection, segments, changes, events, cleanup } = snapshot;
        let mut entries = BTreeMap::new();
        let mut apply = |key: &str, entry| {
            match entry {
                Some(entry) => entries.insert(key.to_owned(), entry),
                None => entries.remove(key),
            };
        };

        for segment in &segments {
            read_segment(dir, segment, &mut apply)?;
        }
        for (key, entry) in &changes {
            apply(key, *entry);
        }

        let changed = changes.into_iter().map(|(key, _)| key).collect();
        Ok(Self { selection, events, needs_commit: false, cleanup, entries, segments, changed })
    }

    /// Returns a snapshot. If that needs a new segment, it is written to `dir` as `name`.
    pub(super) fn save(
        &mut self,
        disk: Disk,
        dir: &StorageLocation,
        name: &str,
    ) -> Result<IndexSnapshot, FileFault> {
        if self.changed.len() > MAX_INLINE_CHANGES {
            let mut bytes = self.encode_changes().len() as u64;
            while let Some(older) = self.segments.pop_if(|older| older.bytes <= 2 * bytes) {
                read_segment(dir, &older, &mut |key, _| self.changed.extend([key.to_owned()]))?;
                bytes += older.bytes;
            }
            self.segments.push(disk.write_new(dir, name, &self.encode_changes())?);
            self.changed.clear();
        }

        self.needs_commit = false;
        Ok(IndexSnapshot {
            selection: self.selection.clone(),
            segments: self.segments.clone(),
            changes: self.changed.iter().map(|key| (key.clone(), self.get(key))).collect(),
            events: self.events.clone(),
            cleanup: self.cleanup.clone(),
        })
    }

    fn encode_changes(&self) -> Vec<u8> {
        let changes = self.changed.iter().map(|key| (key, self.entries.get(key)));
        // The oldest segment has nothing to delete.
        let changes = changes.filter(|(_, entry)| entry.is_some() || !self.segments.is_empty());
        changes.fold(SEGMENT_HEADER.to_vec(), |bytes, change| {
            postcard::serialize_with_flavor(&change, bytes)
                .expect("plain data always serializes into a vector")
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(super) fn get(&self, key: &str) -> Option<TrackedFile> {
        self.entries.get(key).copied()
    }

    pub(super) fn set(&mut self, key: &str, entry: TrackedFile) {
        let old = self.entries.insert(key.to_owned(), entry);
        if old != Some(entry) {
            self.changed.insert(key.to_owned());
            self.needs_commit |= old.is_none_or(|old| TrackedFile { stamp: entry.stamp, ..old } != entry);
        }
    }

    pub(super) fn remove(&mut self, key: &str) -> Option<TrackedFile> {
        let (key, entry) = self.entries.remove_entry(key)?;
        self.changed.insert(key);
        self.needs_commit = true;
        Some(entry)
    }

    /// Returns the files that were there at the last listing.
    pub(super) fn present(&self) -> impl Iterator<Item = (&str, &TrackedFile)> {
        let entries = self.entries.range(.."/".to_owned()).chain(self.entries.range("0".to_owned()..));
        entries.map(|(key, entry)| (key.as_str(), entry))
    }

    pub(super) fn count_present(&self) -> usize {
        self.entries.len() - self.gone().count()
    }

    /// Returns whether there is nothing to reconcile for a file that has `stamp` now, or is missing.
    pub(super) fn is_current(&self, name: &str, stamp: Option<FileStamp>) -> bool {
        match (self.get(name), stamp) {
            (Some(entry), Some(stamp)) if entry.is_copy => entry.stamp.is_like(stamp),
            (Some(entry), Some(stamp)) => entry.stamp.is_current(stamp),
            (entry, stamp) => entry.is_none() && stamp.is_none(),
        }
    }

    pub(super) fn list_copies<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a String> {
        // `/` is the character after `.`.
        let longer = self.entries.range(format!("{name}.")..format!("{name}/"));
        longer
            .filter(move |(key, entry)| entry.is_copy && classify(key).uncompressed == name)
            .map(|(key, _)| key)
    }

    /// Returns the files that are gone, oldest first, by key.
    pub(super) fn gone(&self) -> impl DoubleEndedIterator<Item = (&String, &TrackedFile)> {
        // `0` is the character after `/`.
        self.entries.range("/".to_owned().."0".to_owned())
    }

    /// Records that the file is no longer found under `name`. One without read records is forgotten.
    pub(super) fn mark_gone(&mut self, name: &str) {
        let Some(mut entry) = self.remove(name).filter(|entry| entry.records > 0) else { return };
        entry.stamp.changed_ns = 0;
        entry.stamp.provisional = true;

        let last = self.gone().next_back().and_then(|(key, _)| key.split('/').nth(1)?.parse::<u64>().ok());
        self.set(&format!("/{:016}/{name}", last.map_or(0, |last| last + 1)), entry);
    }

    /// Records that the listing at `now` has no successor of any gone file. Time in which the job does not run proves
    /// nothing, so a deletion takes two such listings.
    pub(super) fn confirm_deletions(&mut self, now: SystemTime) {
        let unconfirmed = self.gone().filter(|(_, entry)| entry.stamp.provisional);
        for (key, mut entry) in unconfirmed.map(|(key, entry)| (key.clone(), *entry)).collect::<Vec<_>>() {
            if entry.stamp.changed_ns == 0 {
                entry.stamp.changed_ns = unix_ns(now);
            }
            entry.stamp.provisional = entry.stamp.changed_within(MOVE_TIMEOUT, now);
            // The next driver must come to the same verdict on a file that resembles this one.
            self.needs_commit |= !entry.stamp.provisional;
            self.set(&key, entry);
        }
    }

    /// Forgets the oldest gone files above the limit, of those `count` that were gone before the last listing. A single
    /// listing can miss a whole subdirectory that is being renamed.
    pub(super) fn forget_oldest(&mut self, count: usize) {
        let excess =
            self.gone().count().min(count).saturating_sub(MAX_GONE_FILES).min(MAX_FORGOTTEN_PER_LISTING);
        for key in self.gone().take(excess).map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            self.remove(&key);
        }
    }

    pub(super) fn add_event(&mut self, event: String) {
        tracing::info!(event, "source files changed");
        self.events.push(event);
        self.events.drain(..self.events.len().saturating_sub(MAX_EVENTS));
    }
}

/// Returns whether a gone file was read to its end and then deleted, as opposed to moved or replaced.
pub(super) fn is_deleted(gone: TrackedFile) -> bool {
    gone.done && !gone.stamp.provisional
}

/// Returns the last path of a gone file, given its key.
pub(super) fn former_name(key: &str) -> &str {
    key.splitn(3, '/').nth(2).unwrap_or(key)
}

fn read_segment(
    dir: &StorageLocation,
    segment: &FileRef,
    visit: &mut dyn FnMut(&str, Option<TrackedFile>),
) -> Result<(), FileFault> {
    let bytes = read_verified(dir, segment)?;
    let corrupt =
        || FileFault::corrupt(&dir.path.join(&segment.name), "not a file index of a supported version");
    let mut rest = bytes.strip_prefix(SEGMENT_HEADER).ok_or_else(corrupt)?;

    while !rest.is_empty() {
        let ((key, entry), after) = postcard::take_from_bytes(rest).map_err(|_| corrupt())?;
        visit(key, entry);
        rest = after;
    }
    Ok(())
}
