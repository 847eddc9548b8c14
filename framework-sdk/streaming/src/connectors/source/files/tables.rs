//! The job's lookup tables that are in its source directory.
//!
//! Such a file is not input, unless `include` names it, a finite job has no other, or the job has already begun to read
//! it. It is never cleaned up.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::SystemTime;

use super::listing::list_and_watch;
use crate::language::job::{Directory, Source};
use crate::storage::file_index::FileSelection;

/// Returns the paths of these tables, relative to the directory. A table need not exist yet, and is known by its name,
/// because it may be replaced at any time.
pub(super) fn find_tables(dir: &Directory) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    if dir.tables.is_empty() || dir.bucket.is_some() {
        return names;
    }

    let root = dir.path.canonicalize().unwrap_or_else(|_| dir.path.clone());
    let resolve_parent = |path: &Path| Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?));
    for path in dir.tables.values() {
        // Either path may have symbolic links or `..`, and the table itself may be a link.
        let resolved = [resolve_parent(path), path.canonicalize().ok()];
        let relative = resolved.iter().flatten().flat_map(|path| path.strip_prefix(&root));
        let relative = relative.chain(path.strip_prefix(&dir.path));
        names.extend(relative.filter_map(Path::to_str).map(str::to_owned));
    }
    names
}

/// Like [`find_tables`], without those that `include` names, as for a file that is joined with itself.
pub(super) fn find_unrequested_tables(dir: &Directory) -> BTreeSet<String> {
    let mut names = find_tables(dir);
    names.retain(|name| !dir.include.iter().any(|included| Path::new(name).ends_with(included)));
    names
}

/// Returns whether a job that has read nothing can only mean to join its tables with themselves. An endless job may
/// yet get other files, and one with cleanup may have removed them.
pub(crate) fn has_only_tables(source: &Source, dir: &Directory) -> bool {
    let tables = find_unrequested_tables(dir);
    if tables.is_empty() || !source.finite || dir.cleanup.is_some() {
        return false;
    }

    let listing = list_and_watch(dir, &mut FileSelection::new(dir), &[], &tables, SystemTime::now(), None);
    listing.is_ok_and(|listing| listing.files.is_empty())
}
