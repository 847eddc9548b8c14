//! The keys with which a file source archives or deletes the files that it has committed.

use std::path::{Path, PathBuf};
use std::time::Duration;

use super::Directory;
use crate::language::job::parse::section::Section;
use crate::language::job::parse::validate::read_path;
use crate::language::job::{Source, is_valid_segment};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CleanupMode {
    Off,
    Archive,
    Delete,
}

pub(super) const CLEANUP_MODES: [(&str, CleanupMode); 3] =
    [("off", CleanupMode::Off), ("archive", CleanupMode::Archive), ("delete", CleanupMode::Delete)];

/// How a source removes the files that it has committed.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SourceCleanup {
    /// `None` if they are deleted, which only objects are.
    pub archive_path: Option<PathBuf>,
    /// For how long a file of an endless job must be unchanged.
    pub delay: Duration,
}

impl SourceCleanup {
    /// Returns whether a listing of `source` could find files in `archive`.
    pub(crate) fn overlaps(source: &Path, archive: &Path) -> bool {
        let is_listed = |rest: &Path| !rest.to_string_lossy().starts_with(['.', '_']);
        source.starts_with(archive) || archive.strip_prefix(source).is_ok_and(is_listed)
    }
}

impl Source {
    /// Returns whether the job deletes its input files, so that it cannot compute its output again.
    pub fn deletes_input(&self) -> bool {
        self.directory().is_some_and(|dir| dir.cleanup.is_some() && dir.archive_path().is_none())
    }
}

impl Directory {
    pub(crate) fn archive_path(&self) -> Option<&Path> {
        self.cleanup.as_ref()?.archive_path.as_deref()
    }
}

pub(super) fn read_cleanup(section: &mut Section<'_>, dir: &Directory) -> Option<SourceCleanup> {
    let mode = section.choice("cleanup", &CLEANUP_MODES);
    if mode != CleanupMode::Archive && section.has("archive_path") {
        section.reject("archive_path", "needs `cleanup = \"archive\"`");
    }
    if mode == CleanupMode::Off {
        if section.has("cleanup_delay") {
            section.reject("cleanup_delay", "needs `cleanup = \"archive\"` or `\"delete\"`");
        }
        return None;
    }

    if dir.ignore_table_log {
        section.report("cleanup", "cannot be combined with `ignore_table_log`: it would corrupt the table");
    }
    let archive_path = (mode == CleanupMode::Archive).then(|| read_archive_path(section, dir));
    if dir.bucket.is_none() && mode == CleanupMode::Delete {
        let message = "\"delete\" is only for S3: it would lose the later records of a file that another user, \
                       container or host keeps open; use \"archive\" with an `archive_path` on the source's mount";
        section.report("cleanup", message);
    }
    Some(SourceCleanup { archive_path, delay: section.duration("cleanup_delay") })
}

fn read_archive_path(section: &mut Section<'_>, dir: &Directory) -> PathBuf {
    let path = match &dir.bucket {
        None => read_path(section, "archive_path"),
        Some(bucket) => {
            let text = section.text("archive_path");
            let root = format!("s3://{}/", bucket.config.bucket);
            let prefix = text.strip_prefix(&root).unwrap_or_default();
            if !text.is_empty() && !prefix.trim_end_matches('/').split('/').all(is_valid_segment) {
                section.report(
                    "archive_path",
                    format!("must be a prefix in the source's bucket, such as {root}_done"),
                );
            }
            text.into()
        }
    };

    if !path.as_os_str().is_empty() && SourceCleanup::overlaps(&dir.path, &path) {
        let message = "overlaps `source.path`, so the job could read its own archive; choose a directory beside it, \
                       or one within it whose name starts with `_`";
        section.report("archive_path", message);
    }
    path
}
