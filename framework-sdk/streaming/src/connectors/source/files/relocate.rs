//! Relocation of planned ranges: a file can be renamed, rotated, compressed or deleted between planning and reading.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::time::SystemTime;

use super::index::FileIndex;
use super::listing::{self};
use crate::connectors::source::format::partition_values;
use crate::language::job::{Directory, Job};
use crate::storage::file_index::{FileStamp, IndexSnapshot};
use crate::storage::position::Range;

/// Returns the current names of those files of `ranges` that are found under another name. `planned` is the index that
/// was stored with the plan. Files that cannot be found are left out, so that the slot's own error is reported.
pub(crate) fn find_moved<'r>(
    job: &Job,
    dir: &Directory,
    planned: IndexSnapshot,
    ranges: impl IntoIterator<Item = &'r Range>,
) -> Option<BTreeMap<String, String>> {
    let mut index = FileIndex::load(planned, &job.checkpoint.state_dir()).ok()?;
    let outputs = [job.sink.path.as_path(), &job.checkpoint.path];
    let listing = listing::list(dir, &mut index.selection, &outputs, SystemTime::now()).ok()?;
    let changed: Vec<_> = (listing.files.iter())
        .filter(|(name, stamp)| {
            index.get(name).is_none_or(|entry| entry.is_copy || !entry.stamp.is_current(*stamp))
        })
        .collect();

    let find = |name: &String| {
        let entry = index.get(name)?;
        let has_content =
            |other: &str| entry.content.is_some_and(|c| c.matches(&job.source, other).unwrap_or(false));
        if listing.stamp(name).is_some_and(|stamp| entry.stamp.is_current(stamp) || has_content(name)) {
            return None;
        }

        let is_related =
            |(other, stamp): &&&(String, FileStamp)| stamp.id == entry.stamp.id || other.starts_with(name);
        let same_partition =
            changed.iter().filter(|(other, _)| partition_values(other) == partition_values(name));
        let (found, _) =
            changed.iter().filter(is_related).chain(same_partition).find(|(other, _)| has_content(other))?;
        Some((name.clone(), found.clone()))
    };

    let names: BTreeSet<&String> = ranges.into_iter().map(|range| &range.file).collect();
    Some(names.into_iter().filter_map(find).collect())
}

/// Returns the first file of `ranges` that no longer exists in `dir`. Returns `None` if the directory is unreadable
/// or empty, since it may be an unmounted mount point.
pub(crate) fn find_deleted<'r>(
    dir: &Directory,
    ranges: impl IntoIterator<Item = &'r Range>,
) -> Option<String> {
    if dir.bucket.is_some() {
        let is_deleted = |range: &&Range| {
            dir.location().open_input(&range.file).is_err_and(|error| error.kind() == ErrorKind::NotFound)
        };
        return ranges.into_iter().find(is_deleted).map(|range| range.file.clone());
    }

    let is_deleted = |range: &&Range| matches!(dir.path.join(&range.file).try_exists(), Ok(false));
    let found = ranges.into_iter().find(is_deleted)?;
    let is_mounted = dir.path.read_dir().is_ok_and(|mut files| files.next().is_some());
    is_mounted.then(|| found.file.clone())
}
