//! Lake tables: directories whose log says which of their files count. A Delta Lake, Iceberg or Hudi table keeps the
//! files of deleted and rewritten rows, and Spark's streaming file sink keeps those of failed tasks. Read as plain
//! files, they give wrong rows, so they are refused.
//!
//! Only files that a table may own are refused. A CSV export beside a table's Parquet files is input like any other.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::listing::{Listing, is_hidden};
use crate::connectors::source::error::SourceError;
use crate::language::job::{Directory, FileFormat, is_valid_segment};

const ICEBERG_DIR: &str = "metadata";
/// Most files in Iceberg's directory show what it is, so only this many are looked at.
const MAX_PROBED_NAMES: usize = 1000;

/// The tables that a listing has come across, by the relative path of their root, which is empty or ends with `/`.
pub(super) type ListedTables = BTreeMap<String, TableFormat>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TableFormat {
    Delta,
    Hudi,
    Iceberg,
    SparkStream,
}

impl TableFormat {
    const ALL: [Self; 4] = [Self::Delta, Self::Hudi, Self::Iceberg, Self::SparkStream];

    fn log_dir(self) -> &'static str {
        match self {
            Self::Delta => "_delta_log",
            Self::Hudi => ".hoodie",
            Self::Iceberg => ICEBERG_DIR,
            Self::SparkStream => "_spark_metadata",
        }
    }

    fn describe(self) -> &'static str {
        match self {
            Self::Delta => "a Delta Lake table",
            Self::Hudi => "a Hudi table",
            Self::Iceberg => "an Iceberg table",
            Self::SparkStream => "the output of Spark Structured Streaming",
        }
    }

    fn describe_harm(self) -> &'static str {
        match self {
            Self::Delta | Self::Hudi | Self::Iceberg => "deleted and rewritten rows",
            Self::SparkStream => "uncommitted and duplicate rows",
        }
    }

    /// Returns whether a file in the directory `path`, relative to the table's root, may be part of the table.
    fn owns(self, path: &str, format: FileFormat) -> bool {
        let mut dirs = path.split('/').filter(|name| !name.is_empty());
        match self {
            Self::SparkStream => dirs.all(|name| name.contains('=')),
            Self::Delta | Self::Hudi | Self::Iceberg => {
                format == FileFormat::Parquet && dirs.all(|name| !is_hidden(name) || name.contains('='))
            }
        }
    }

    /// Returns whether a directory entry of this name is, or may become, the log of a table.
    pub(super) fn may_be_log(name: &str) -> bool {
        Self::ALL.into_iter().any(|format| format.log_dir() == name)
    }

    /// Returns the format whose log the local directory entry `name` at `path` is.
    pub(super) fn of_entry(name: &str, path: impl FnOnce() -> PathBuf) -> Option<Self> {
        Self::ALL.into_iter().find(|format| format.log_dir() == name).filter(|format| format.is_log(&path()))
    }

    /// Returns the root and the format of the table whose log has the object `key`.
    pub(super) fn of_key(key: &str) -> Option<(&str, Self)> {
        let mut start = 0;
        for (end, _) in key.match_indices('/') {
            let format = Self::ALL.into_iter().find(|format| format.log_dir() == &key[start..end]);
            if let Some(format) = format.filter(|format| format.is_log_file(&key[end + 1..])) {
                return Some((&key[..start], format));
            }
            start = end + 1;
        }
        None
    }

    fn is_log(self, path: &Path) -> bool {
        if self != Self::Iceberg {
            return path.is_dir();
        }
        let mut entries = fs::read_dir(path).into_iter().flatten().flatten().take(MAX_PROBED_NAMES);
        entries.any(|entry| self.is_log_file(&entry.file_name().to_string_lossy()))
    }

    /// Many directories are named `metadata`, so for Iceberg the names of the files decide.
    fn is_log_file(self, name: &str) -> bool {
        if self != Self::Iceberg {
            return true;
        }

        // Hadoop's checksum files sort first.
        let name = name.strip_prefix('.').and_then(|name| name.strip_suffix(".crc")).unwrap_or(name);
        let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        if let Some(stem) = name.strip_suffix(".avro") {
            return stem.starts_with("snap-")
                || stem.rsplit_once("-m").is_some_and(|(_, count)| is_number(count));
        }

        let version = name.strip_prefix('v').unwrap_or(name).split(['-', '.']).next();
        name.trim_end_matches(".gz").ends_with(".metadata.json") && version.is_some_and(is_number)
    }

    /// Returns whether `root`, which is on the storage of `dir`, is a table. What may not be listed is not.
    fn is_at(self, dir: &Directory, root: &Path) -> Result<bool, SourceError> {
        let log = root.join(self.log_dir());
        let Some(bucket) = &dir.bucket else { return Ok(self.is_log(&log)) };

        let objects = bucket.client().probe(&log).map_err(SourceError::io(&log.display().to_string()))?;
        Ok(objects.iter().any(|object| self.is_log_file(&object.name)))
    }
}

/// A table that is refused as input.
#[derive(Debug)]
pub(crate) struct LakeTable {
    root: PathBuf,
    format: TableFormat,
}

impl LakeTable {
    /// Returns why `input`, which the caller names, is not read, and what to do.
    pub(crate) fn explain(&self, input: &Path) -> String {
        let Self { root, format } = self;
        let subject = if root == input { "it".to_owned() } else { root.display().to_string() };
        format!(
            "{subject} is {} (it has `{}`), whose files also hold {}; read it with Spark or Flink, or export it to \
             plain files in another directory",
            format.describe(),
            format.log_dir(),
            format.describe_harm()
        )
    }

    fn refuse(self, dir: &Directory) -> SourceError {
        let error = io::Error::new(io::ErrorKind::InvalidData, RefusedSource(self.explain(&dir.path)));
        SourceError::io(&dir.path.display().to_string())(error)
    }
}

/// The error of a source that would read a table.
#[derive(Debug, thiserror::Error)]
#[error("{0}. To read all its files regardless, set `source.ignore_table_log = true`")]
struct RefusedSource(String);

/// Returns whether `error` refuses a table, which no other selection of files and no waiting resolves.
pub(crate) fn is_table_error(error: &SourceError) -> bool {
    matches!(error, SourceError::Io { source, .. } if source.get_ref().is_some_and(|cause| cause.is::<RefusedSource>()))
}

/// Refuses a directory that is a table, or whose input files include those of a table below it.
pub(super) fn check_listing(dir: &Directory, listing: &Listing) -> Result<(), SourceError> {
    if dir.ignore_table_log {
        return Ok(());
    }

    for (root, format) in &listing.tables {
        let first = listing.files.partition_point(|(name, _)| name < root);
        let mut files = listing.files[first..].iter().map_while(|(name, _)| name.strip_prefix(root.as_str()));
        let is_owned = |name: &str| {
            let path = parent_of(name);
            format.owns(path, dir.format_of(name)) || path == format.log_dir()
        };

        if files.any(is_owned) || (root.is_empty() && listing.files.is_empty()) {
            let root = dir.path.join(root).components().collect();
            return Err(LakeTable { root, format: *format }.refuse(dir));
        }
    }
    Ok(())
}

/// Refuses a directory without input files that has a table among its first `skipped` subdirectories. The advice to
/// read them would only lead to this error.
pub(super) fn check_skipped<'a>(
    dir: &Directory,
    skipped: impl Iterator<Item = &'a str>,
) -> Result<(), SourceError> {
    if dir.ignore_table_log {
        return Ok(());
    }

    for name in
        skipped.filter_map(|name| name.strip_suffix('/')).filter(|name| name.split('/').all(is_valid_segment))
    {
        if let Some(table) = find_table_at(dir, &dir.path.join(name))? {
            return Err(table.refuse(dir));
        }
    }
    Ok(())
}

/// Refuses a directory within a table, such as a partition, if the table may own its input files.
pub(super) fn check_ancestors(dir: &Directory, listing: &Listing) -> Result<(), SourceError> {
    let Some((name, _)) = listing.files.first() else { return Ok(()) };
    if dir.ignore_table_log {
        return Ok(());
    }

    match find_owner(dir, dir.format_of(name), 1)? {
        Some(table) => Err(table.refuse(dir)),
        None => Ok(()),
    }
}

/// Returns the table that the local `path` is, or is a file of.
pub(crate) fn find_lake_table(path: &Path) -> Option<LakeTable> {
    let path = path.canonicalize().ok()?;
    let dir = Directory { path: path.parent()?.to_owned(), ..Directory::default() };
    if path.is_dir() {
        let inner = Directory { path, ..dir };
        return find_owner(&inner, FileFormat::Parquet, 0).ok()?;
    }
    find_owner(&dir, dir.format_of(&path.file_name()?.to_string_lossy()), 0).ok()?
}

fn find_table_at(dir: &Directory, root: &Path) -> Result<Option<LakeTable>, SourceError> {
    for format in TableFormat::ALL {
        if format.is_at(dir, root)? {
            return Ok(Some(LakeTable { root: root.to_owned(), format }));
        }
    }
    Ok(None)
}

/// Returns the nearest table, at least `levels` above `dir`, that may own files of `file_format` in it.
fn find_owner(
    dir: &Directory,
    file_format: FileFormat,
    levels: usize,
) -> Result<Option<LakeTable>, SourceError> {
    // The ancestors of a URI end with its bucket.
    let (path, min_components) = match dir.bucket {
        Some(_) => (dir.path.clone(), 2),
        None => (dir.path.canonicalize().unwrap_or_else(|_| dir.path.clone()), 1),
    };

    for root in path.ancestors().skip(levels).take_while(|root| root.components().count() >= min_components) {
        let relative = path.strip_prefix(root).unwrap_or(&path).to_string_lossy();
        for format in TableFormat::ALL {
            if format.owns(&relative, file_format) && format.is_at(dir, root)? {
                return Ok(Some(LakeTable { root: root.to_owned(), format }));
            }
        }
    }
    Ok(None)
}

fn parent_of(name: &str) -> &str {
    name.rsplit_once('/').map_or("", |(parent, _)| parent)
}
