//! Objects as input files: the listing of a prefix by the rules for directories, and the identity of an object.
//!
//! One flat listing covers all partitions. It jumps over a directory that is not read, so that costs at most one page.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, SystemTime};

use ring::digest::{SHA256, digest};

use super::cleanup::WORK_DIR;
use super::fingerprint::read_head;
use super::index::FileIndex;
use super::lake::TableFormat;
use super::listing::{Listing, MAX_FILES, is_hidden, is_ignored};
use super::matching::Candidate;
use super::reconcile::SETTLE_TIME;
use crate::connectors::source::error::SourceError;
use crate::connectors::source::format::partition_values;
use crate::language::job::{Directory, Source, is_valid_segment};
use crate::storage::Bucket;
use crate::storage::backends::bucket::{ListedObject, PageStart, StorageTier};
use crate::storage::file_index::{FileSelection, FileStamp, Fingerprint, TrackedFile};

/// Hadoop's older clients mark a directory with an empty object that has this suffix.
const HADOOP_MARKER_SUFFIX: &str = "_$folder$"; // released
/// An older object is not the target of a rename in progress. Its date comes from the server's clock, and may be the
/// start of a long copy.
const MAX_COPY_AGE: Duration = Duration::from_secs(86_400);
/// An original that outlives its copy by more than this was not renamed.
const MAX_RENAME_TIME: Duration = Duration::from_secs(3600);

/// Returns what stands for the inode number of an object. It is stored in the file index.
pub(super) fn object_id(name: &str, etag: &str) -> u64 {
    hash(name) ^ hash(etag.trim_matches('"'))
}

fn hash(text: &str) -> u64 {
    digest(&SHA256, text.as_bytes()).as_ref().first_chunk().copied().map_or(0, u64::from_be_bytes)
}

pub(super) fn list_objects(
    bucket: &Bucket,
    dir: &Directory,
    selection: &FileSelection,
    outputs: &[&Path],
) -> Result<Listing, SourceError> {
    let root_name = dir.path.display().to_string();
    let new_selector = || {
        let listing = Listing { is_prefix_unused: true, ..Listing::default() };
        ObjectSelector { dir, selection, outputs, listing, excluded: None }
    };
    let mut selector = new_selector();

    let mut next = Some(PageStart::First);
    let mut jumped_over: Option<String> = None;
    let mut last_name = String::new();
    let mut is_sorted = true;
    while let Some(start) = next {
        let page = bucket.list_page(&dir.path, start).map_err(SourceError::io(&root_name))?;
        for object in page.objects {
            is_sorted &= last_name <= object.name;
            last_name.clone_from(&object.name);
            selector.add(object);
        }

        // If the server lists keys in another order, a jump may have skipped or repeated any of them.
        if !is_sorted && jumped_over.take().is_some() {
            selector = new_selector();
            next = Some(PageStart::First);
            continue;
        }
        if selector.listing.files.len() > MAX_FILES {
            return Err(SourceError::TooManyFiles { folder: root_name, limit: MAX_FILES }); // released
        }

        next = page.next;
        // Only forward, so that the listing ends even if a jump has no effect.
        if is_sorted && next.is_some() && selector.excluded > jumped_over {
            jumped_over.clone_from(&selector.excluded);
            next = selector.excluded.clone().map(PageStart::AfterDirectory);
        }
    }
    Ok(selector.listing)
}

/// Builds a listing from objects in the order of their keys.
struct ObjectSelector<'a> {
    dir: &'a Directory,
    selection: &'a FileSelection,
    outputs: &'a [&'a Path],
    listing: Listing,
    /// The directory of the last object, with its final `/`, if that is not read.
    excluded: Option<String>,
}

impl ObjectSelector<'_> {
    fn add(&mut self, object: ListedObject) {
        self.listing.is_prefix_unused = false;
        self.listing.listed_keys += 1;
        self.listing.has_cleanup_dir |= object.name.starts_with(WORK_DIR);
        if let Some((root, format)) = TableFormat::of_key(&object.name) {
            self.listing.tables.insert(root.to_owned(), format);
        }
        if self.excluded.as_ref().is_some_and(|dir| object.name.starts_with(dir)) {
            return;
        }
        self.excluded = None;

        let holds_output = self.outputs.contains(&self.dir.path.as_path());
        let mut start = 0;
        for (end, _) in object.name.match_indices('/') {
            let path = &object.name[..=end];
            if !self.enter_directory(path, &object.name[start..end], holds_output) {
                self.excluded = Some(path.to_owned());
                return;
            }
            start = end + 1;
        }

        let name = &object.name[start..];
        let is_marker = object.size == 0 && (name.is_empty() || name.ends_with(HADOOP_MARKER_SUFFIX));
        if is_marker || is_ignored(name, holds_output) || !self.selection.includes(name) {
            return;
        }

        if is_valid_segment(name)
            && !is_hidden(name)
            && self.selection.selects_file(name, self.dir.format.is_some())
        {
            let id = object_id(&object.name, &object.etag);
            let stamp =
                FileStamp { id, size: object.size, changed_ns: object.modified_ns, provisional: false };
            if object.tier != StorageTier::Online {
                self.listing.tiers.insert(object.name.clone(), object.tier);
            }
            self.listing.files.push((object.name, stamp));
        } else {
            self.listing.skipped.add(object.name);
        }
    }

    /// Returns whether the directory `name` at the relative `path` is read, and counts it if it is skipped.
    fn enter_directory(&mut self, path: &str, name: &str, holds_output: bool) -> bool {
        if !is_valid_segment(name) {
            self.listing.skipped.add(path.to_owned());
            return false;
        }
        if is_ignored(name, holds_output) || self.outputs.contains(&self.dir.path.join(path).as_path()) {
            return false;
        }

        let is_read = !is_hidden(name) && self.selection.selects_directory(name);
        if !is_read && self.dir.include.is_empty() {
            self.listing.skipped.add(path.to_owned());
        }
        is_read
    }
}

/// What an object shares with its copy within a partition: the size and the partition values.
type CopyGroup = (u64, Vec<(String, Option<String>)>);

/// Finds renames in progress. S3 renames by copying and deleting, so a listing can have both names.
#[derive(Default)]
pub(super) struct RenameDetector {
    /// When each suspected copy was first listed, by its ID.
    suspected_at: BTreeMap<u64, SystemTime>,
    /// The hashed ETags of the objects that are read.
    etags: BTreeSet<(CopyGroup, u64)>,
    /// An encrypted or multipart copy has another ETag, so the first records that have been read count too.
    heads: BTreeMap<CopyGroup, BTreeSet<Fingerprint>>,
}

impl RenameDetector {
    /// Prepares for the new objects of a listing.
    pub(super) fn refresh(&mut self, index: &FileIndex, candidates: &[Candidate<'_>]) {
        let ids: BTreeSet<u64> = candidates.iter().map(|candidate| candidate.stamp.id).collect();
        self.suspected_at.retain(|id, _| ids.contains(id));
        self.etags.clear();
        self.heads.clear();

        let sizes: BTreeSet<u64> = candidates.iter().map(|candidate| candidate.stamp.size).collect();
        for (name, entry) in index.present().filter(|(_, entry)| sizes.contains(&entry.stamp.size)) {
            let group = (entry.stamp.size, partition_values(name));
            if let Some(content) = entry.content {
                self.heads.entry(group.clone()).or_default().insert(content.head);
            }
            self.etags.insert((group, entry.stamp.id ^ hash(name)));
        }
    }

    /// Returns whether `candidate` must wait, because it looks like a copy whose original may yet be deleted.
    pub(super) fn must_wait(
        &mut self,
        source: &Source,
        candidate: &Candidate<'_>,
        now: SystemTime,
    ) -> Result<bool, SourceError> {
        let Candidate { name, stamp, .. } = *candidate;
        let group = (stamp.size, partition_values(name));
        let heads = self.heads.get(&group);
        let shares_etag = !self.etags.insert((group, stamp.id ^ hash(name)));
        if (!shares_etag && heads.is_none()) || !stamp.changed_within(MAX_COPY_AGE, now) {
            return Ok(false);
        }
        if let Some(since) = self.suspected_at.get(&stamp.id) {
            return Ok((*since - SETTLE_TIME..*since + SETTLE_TIME).contains(&now));
        }

        let Some(head) = read_head(source, name)? else { return Ok(false) };
        let is_suspect = shares_etag || heads.is_some_and(|heads| heads.contains(&head));
        if is_suspect {
            self.suspected_at.insert(stamp.id, now);
        }
        Ok(is_suspect)
    }
}

/// Returns an object that `listing` no longer has and a recent copy of it, if the job has begun to read both.
pub(super) fn find_slow_rename(
    index: &FileIndex,
    listing: &Listing,
    now: SystemTime,
) -> Option<(String, String)> {
    let identify = |name: &str, entry: &TrackedFile| {
        Some((entry.stamp.size, entry.content?.opening, partition_values(name)))
    };
    let deleted: BTreeMap<_, _> = (index.present())
        .filter(|(name, _)| listing.stamp(name).is_none())
        .filter_map(|(name, entry)| Some((identify(name, entry)?, (name, entry))))
        .collect();
    if deleted.is_empty() {
        return None;
    }

    let mut recent = index.present().filter(|(_, entry)| entry.stamp.changed_within(MAX_RENAME_TIME, now));
    recent.find_map(|(name, copy)| {
        let (old_name, original) = deleted.get(&identify(name, copy)?)?;
        let differs = copy.done && copy.content?.all != original.content?.all;
        let is_copy = !differs && listing.stamp(name)?.changed_ns >= original.stamp.changed_ns;
        is_copy.then(|| ((*old_name).to_owned(), name.to_owned()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    // MinIO cannot store most of these keys, but Amazon S3 can.
    #[test]
    fn keys_that_cannot_be_addressed_are_reported_and_markers_are_not() {
        let dir = Directory { path: "s3://b/in".into(), recursive: true, ..Directory::default() };
        let selection = &FileSelection::new(&dir);
        let mut selector = ObjectSelector {
            dir: &dir,
            selection,
            outputs: &[],
            listing: Listing::default(),
            excluded: None,
        };
        let hadoop = format!("d{HADOOP_MARKER_SUFFIX}");
        for name in
            ["", "../a.csv", "/a.csv", "/b.csv", "a\r.csv", "d.csv/", "d.csv/a.csv", "d//a.csv", &hadoop]
        {
            selector.add(ListedObject {
                name: name.to_owned(),
                size: 0,
                etag: String::new(),
                modified_ns: 0,
                tier: StorageTier::Online,
            });
        }
        assert!(selector.listing.files.iter().map(|(name, _)| name).eq(["d.csv/a.csv"]));
        assert_eq!(selector.listing.skipped.describe(), "../, /, a\r.csv, d//");
    }
}
