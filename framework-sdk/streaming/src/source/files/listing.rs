//! Listing of a source directory. Files are consumed in name order.

use std::path::Path;

use crate::job::Compression;
use crate::source::error::SourceError;
use crate::source::position::{Position, Range};

/// Maximum number of input files in a directory.
const MAX_FILES: usize = 10_000;

/// One input file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct InputFile {
    pub(crate) name: String,
    pub(crate) size: u64,
    pub(crate) gzip: bool,
}

impl InputFile {
    /// Returns the number of bytes after `position`. A partly read compressed file counts in full.
    pub(crate) fn unread_bytes(&self, position: &Position) -> u64 {
        match position.get(&self.name) {
            Some(at) if at.done && at.size == self.size => 0,
            Some(at) if !self.gzip => self.size.saturating_sub(at.offset),
            _ => self.size,
        }
    }
}

/// Lists the `.csv` and `.csv.gz` files in `dir`. Names that start with `.` or `_` are treated as incomplete and
/// skipped.
pub(crate) fn list(dir: &Path, compression: Compression) -> Result<Vec<InputFile>, SourceError> {
    let dir_name = dir.display().to_string();
    let mut entries = Vec::new();
    for item in std::fs::read_dir(dir).map_err(SourceError::io(&dir_name))? {
        let item = item.map_err(SourceError::io(&dir_name))?;
        let Ok(name) = item.file_name().into_string() else { continue };
        let is_data = name.ends_with(".csv") || name.ends_with(".csv.gz");
        if !is_data || name.starts_with(['.', '_']) {
            continue;
        }
        // Follows symlinks. A file that vanished between the two calls is not listed.
        let Ok(metadata) = std::fs::metadata(item.path()) else { continue };
        if !metadata.is_file() {
            continue;
        }
        let gzip = match compression {
            Compression::None => false,
            Compression::Gzip => true,
            Compression::Auto => name.ends_with(".gz"),
        };
        entries.push(InputFile { name, size: metadata.len(), gzip });
        if entries.len() > MAX_FILES {
            return Err(SourceError::TooManyFiles { folder: dir_name, limit: MAX_FILES }); // released
        }
    }
    entries.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(entries)
}

/// Rejects a listing that is inconsistent with the position. A file may only grow, if uncompressed, or vanish, once
/// consumed.
pub(crate) fn check(position: &Position, listing: &[InputFile]) -> Result<(), SourceError> {
    for (name, at) in position {
        let found = listing.binary_search_by(|e| e.name.as_str().cmp(name)).ok().map(|index| &listing[index]);
        match found {
            None if at.done => {}
            None => return Err(SourceError::Missing { file: name.clone() }),
            Some(entry) if entry.size < at.size => {
                return Err(SourceError::Shrunk { file: name.clone(), was: at.size, is: entry.size });
            }
            Some(entry) if entry.gzip && entry.size != at.size => {
                let detail = format!("a compressed file of {} bytes now has {}", at.size, entry.size);
                return Err(SourceError::Changed { file: name.clone(), detail });
            }
            Some(_) => {}
        }
    }
    Ok(())
}

/// Returns the first file of `ranges` that no longer exists in `dir`. Returns `None` if the directory is unreadable
/// or empty, since it may be an unmounted mount point.
pub(crate) fn find_deleted<'r>(dir: &Path, ranges: impl IntoIterator<Item = &'r Range>) -> Option<String> {
    let is_deleted = |range: &&Range| matches!(dir.join(&range.file).try_exists(), Ok(false));
    let found = ranges.into_iter().find(is_deleted)?;
    let is_mounted = dir.read_dir().is_ok_and(|mut files| files.next().is_some());
    is_mounted.then(|| found.file.clone())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::source::position::FilePosition;

    #[test]
    fn lists_data_files_by_name() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["b.csv", "a.csv.gz", ".c.csv", "_d.csv", "e.txt", "c.csv.tmp"] {
            std::fs::write(dir.path().join(name), "x").unwrap();
        }
        std::fs::create_dir(dir.path().join("z.csv")).unwrap();
        let listing = list(dir.path(), Compression::Auto).unwrap();
        let seen: Vec<(&str, bool)> = listing.iter().map(|e| (e.name.as_str(), e.gzip)).collect();
        assert_eq!(seen, [("a.csv.gz", true), ("b.csv", false)]);
        let error = list(&dir.path().join("nowhere"), Compression::Auto).unwrap_err();
        assert!(error.to_string().contains("nowhere"));
    }

    #[test]
    fn a_listing_must_be_consistent_with_the_position() {
        let at = |size, done| FilePosition { offset: 5, records: 1, size, done, event_ms: None };
        let entry = |size, gzip| InputFile { name: "a".into(), size, gzip };
        let cases: [(FilePosition, Option<InputFile>, Option<&str>); 6] = [
            (at(10, false), Some(entry(10, false)), None),
            (at(10, false), Some(entry(12, false)), None),
            (at(10, true), None, None),
            (at(10, false), Some(entry(9, false)), Some("a has shrunk from 10 to 9 bytes")),
            (at(10, true), Some(entry(12, true)), Some("a has changed")),
            (at(10, false), None, Some("a was removed")),
        ];
        for (at, entry, message) in cases {
            let position = Position::from([("a".to_owned(), at)]);
            let result = check(&position, &entry.into_iter().collect::<Vec<_>>());
            match message {
                None => assert!(result.is_ok()),
                Some(message) => assert!(result.unwrap_err().to_string().contains(message)),
            }
        }
    }
}
