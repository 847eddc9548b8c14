//! Matching of files that have no index entry with the files that are gone.
//!
//! Equal content alone does not make two files one: a drop directory can receive the same records twice.

use std::collections::{BTreeMap, BTreeSet};

use super::fingerprint::{ContentHasher, read_head};
use super::index::{FileIndex, former_name, is_deleted};
use super::listing::Listing;
use crate::connectors::source::error::SourceError;
use crate::connectors::source::format::{classify, partition_values};
use crate::language::job::{Directory, SimilarFiles, Source};
use crate::storage::file_index::{FileStamp, Fingerprint, TrackedFile};

/// A listed file that has no entry.
pub(super) struct Candidate<'a> {
    pub(super) name: &'a str,
    pub(super) stamp: FileStamp,
    /// `None` if it has no record yet, or no file is gone.
    pub(super) head: Option<Fingerprint>,
    /// It may be the beginning of a gone file.
    pub(super) may_be_partial: bool,
    /// The read contents of gone files that it begins with, shortest first.
    pub(super) matches: Vec<Fingerprint>,
}

/// What it means if a file begins with some content.
#[derive(Default)]
struct KnownPrefix {
    /// The content is all that was read of a gone file.
    is_complete: bool,
    /// The read length of the longest gone file that has it as its opening, or 0.
    longest: u64,
}

/// The contents of the gone files, by their head.
#[derive(Default)]
pub(super) struct GoneContents(BTreeMap<Fingerprint, BTreeMap<Fingerprint, KnownPrefix>>);

impl GoneContents {
    pub(super) fn new(index: &FileIndex) -> Self {
        let mut contents = Self::default();
        for content in index.gone().filter_map(|(_, entry)| entry.content) {
            let prefixes = contents.0.entry(content.head).or_default();
            prefixes.entry(content.all).or_default().is_complete = true;
            let longest = &mut prefixes.entry(content.opening).or_default().longest;
            *longest = content.all.length().max(*longest);
        }
        contents
    }

    /// Compares a file with all gone files in one pass.
    pub(super) fn compare<'a>(
        &self,
        source: &Source,
        name: &'a str,
        stamp: FileStamp,
    ) -> Result<Candidate<'a>, SourceError> {
        let head = if self.0.is_empty() { None } else { read_head(source, name)? };
        let mut matches = Vec::new();
        let mut may_be_partial = head.is_none() && !self.0.is_empty();

        if let Some(prefixes) = head.and_then(|head| self.0.get(&head)) {
            let mut hasher = ContentHasher::open(source, name, 0)?;
            let mut seen = Fingerprint::default();
            let mut has_ended = false;
            let mut possible_length = 0;
            // Fingerprints are ordered by length.
            for (prefix, known) in prefixes {
                if !has_ended {
                    seen = hasher.advance(prefix.length())?;
                    has_ended = seen.length() < prefix.length();
                }
                if has_ended || seen == *prefix {
                    possible_length = known.longest.max(possible_length);
                    if known.is_complete && !has_ended {
                        matches.push(*prefix);
                    }
                }
            }
            may_be_partial = matches.is_empty() && seen.length() < possible_length;
        }

        Ok(Candidate { name, stamp, head, may_be_partial, matches })
    }
}

/// The files that vanished while they were waiting to be read. Such a file is known to be distinct from all others, and
/// stays so when it is renamed or compressed.
#[derive(Default)]
pub(super) struct VanishedUnread {
    pub(super) ids: BTreeSet<(u64, u64)>,
    pub(super) names: BTreeSet<String>,
}

/// What a candidate shares with a gone file besides the content.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Evidence {
    Inode(u64),
    Name(String),
    /// The same bytes in another partition are other rows.
    Partition(Vec<(String, Option<String>)>),
}

/// A candidate that begins with all that was read of a gone file.
pub(super) struct Resemblance<'a> {
    pub(super) name: &'a str,
    pub(super) stamp: FileStamp,
    pub(super) former: &'a str,
    pub(super) old: TrackedFile,
}

impl Resemblance<'_> {
    /// Returns whether the candidate continues the gone file.
    ///
    /// # Errors
    /// If only the job file can decide that.
    pub(super) fn is_same_file(&self, dir: &Directory, listing: &Listing) -> Result<bool, SourceError> {
        let Self { name, stamp, former, old } = *self;
        let is_deleted = is_deleted(old);
        let is_namesake = classify(name).unrotated == classify(former).unrotated;
        // An object that is uploaded again has its old ID, and so may a new file that has no birth time.
        let has_birth_time = || dir.path.join(name).metadata().is_ok_and(|file| file.created().is_ok());
        let is_same_inode =
            stamp.id == old.stamp.id && dir.bucket.is_none() && (!is_deleted || has_birth_time());
        if !old.done || is_same_inode || (is_namesake && !is_deleted) {
            return Ok(true);
        }

        match dir.similar_files {
            SimilarFiles::Continue => Ok(true),
            SimilarFiles::New => Ok(false),
            SimilarFiles::Fail if is_deleted && !is_namesake => Ok(false),
            SimilarFiles::Fail if !is_deleted && self.looks_moved(dir, listing) => Ok(true),
            SimilarFiles::Fail => {
                let detail = format!(
                    "it begins like {former}, which was read and is gone; set `source.similar_files` to \"new\" to \
                     read all of such a file, or to \"continue\" to skip the records that were read before"
                );
                Err(SourceError::invalid(name, detail))
            }
        }
    }

    /// Recognizes the ways to move a file that give it another inode and another name.
    fn looks_moved(&self, dir: &Directory, listing: &Listing) -> bool {
        let is_compressed = |name: &str| classify(name).uncompressed != name;
        let was_compressed = is_compressed(self.name) && !is_compressed(self.former);
        let was_truncated = listing.stamp(self.former).is_some_and(|stamp| stamp.id == self.old.stamp.id);

        let has_same_file_name = self.name.rsplit('/').next() == self.former.rsplit('/').next();
        let was_copied =
            self.stamp.size == self.old.stamp.size && (dir.bucket.is_some() || has_same_file_name);
        was_compressed || was_truncated || was_copied
    }
}

/// Gives each gone file's entry to the candidate that fits it best, and removes that from `candidates`.
///
/// # Errors
/// If two candidates fit equally well, or one may as well be a new file.
pub(super) fn continue_gone_files(
    index: &mut FileIndex,
    candidates: &mut Vec<Candidate<'_>>,
    unread: &VanishedUnread,
    dir: &Directory,
    listing: &Listing,
) -> Result<(), SourceError> {
    let strongest_first: [fn(&str, FileStamp) -> Evidence; 3] = [
        |_, stamp| Evidence::Inode(stamp.id),
        |name, _| Evidence::Name(classify(name).unrotated.to_owned()),
        |name, _| Evidence::Partition(partition_values(name)),
    ];
    for evidence_of in strongest_first {
        if candidates.iter().all(|candidate| candidate.matches.is_empty()) {
            break;
        }

        let mut gone = BTreeMap::<_, Vec<String>>::new();
        let mut guesses = BTreeMap::new();
        for (key, entry) in index.gone() {
            if let Some(content) = entry.content {
                gone.entry((content.all, evidence_of(former_name(key), entry.stamp)))
                    .or_default()
                    .push(key.clone());
            }
        }

        for &Candidate { name, stamp, ref matches, .. } in candidates.iter() {
            let plain = classify(name).uncompressed;
            let is_guess = matches!(evidence_of(name, stamp), Evidence::Partition(_));
            if is_guess && (unread.ids.contains(&(stamp.id, stamp.size)) || unread.names.contains(plain)) {
                continue;
            }

            let groups = || matches.iter().rev().map(|content| (*content, evidence_of(name, stamp)));
            let mut predecessor = None;
            for group in groups() {
                if let Some(keys) = gone.get_mut(&group)
                    && let Some(key) = keys.last()
                    && let Some(old) = index.get(key)
                    && (Resemblance { name, stamp, former: former_name(key), old })
                        .is_same_file(dir, listing)?
                {
                    predecessor = keys.pop().map(|key| (key, group));
                    break;
                }
            }

            if let Some((key, group)) = predecessor {
                transfer(index, &key, name, stamp);
                if is_guess {
                    guesses.insert(group, (key, name));
                }
            } else if let Some((key, rival)) = groups().find_map(|group| guesses.get(&group))
                && *rival != plain
            {
                let former = former_name(key);
                let detail = format!(
                    "both it and {rival} begin with the records of {former}, which is gone; \
                     remove one of them, or rename one to {former} to count the other as a new file"
                );
                return Err(SourceError::invalid(name, detail));
            }
        }

        candidates.retain(|candidate| index.get(candidate.name).is_none());
    }
    Ok(())
}

fn transfer(index: &mut FileIndex, key: &str, name: &str, stamp: FileStamp) {
    let Some(entry) = index.remove(key) else { return };
    let done = entry.done && (stamp.id, stamp.size) == (entry.stamp.id, entry.stamp.size);
    index.set(name, TrackedFile { stamp, done, ..entry });

    let former = former_name(key);
    let records = entry.records;
    if former != name {
        let known = match records {
            1 => "record is".to_owned(),
            _ => format!("{records} records are"),
        };
        index.add_event(format!("{name} continues {former}: its first {known} not read again"));
    }
}
