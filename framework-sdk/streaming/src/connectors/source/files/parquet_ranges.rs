//! Parquet range reader: reaches a range by the number of its first row, and not by rendering all that precedes it.
//!
//! Nothing here decides an error. Whatever cannot be read or verified this way is left to the reader of byte ranges.

use std::fs::File;
use std::sync::{Arc, Mutex};
use std::time::UNIX_EPOCH;

use serde::{Deserialize, Serialize};
use tepui_std_ext::sync::get_unshared;

use super::objects::object_id;
use super::reader::MAX_OPEN_FILES;
use crate::connectors::parquet::RowReader;
use crate::connectors::source::format::content::{directory_of, open_parquet};
use crate::connectors::source::format::layout::Remainder;
use crate::connectors::source::format::{Layout, RangeData};
use crate::language::job::Source;
use crate::storage::InputFile;
use crate::storage::file_index::{FileStamp, TrackedFile};
use crate::storage::position::Range;

/// Where a range is in its Parquet file. The range alone says the same, so an executor may ignore this.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RowLocation {
    pub(crate) first_row: u64,
    /// That of the file in which the driver found the range.
    pub(crate) stamp: FileStamp,
}

impl RowLocation {
    /// Returns the location of `range`, and moves `end` to its start. `end` is the entry of the file after that range.
    pub(super) fn find_before(end: &mut TrackedFile, range: &Range) -> Option<Self> {
        if end.offset != range.end {
            return None;
        }

        end.records = end.records.checked_sub(range.records)?;
        end.offset = range.start;
        Some(Self { first_row: end.records, stamp: end.stamp })
    }
}

/// What shows the version of an open file.
enum VersionSource {
    Local(File),
    /// The [`FileStamp::id`] of an object. All requests are conditional on its ETag.
    Object(u64),
}

/// An open Parquet file.
pub(crate) struct ParquetFile {
    pub(crate) rows: RowReader,
    pub(crate) layout: Arc<Layout>,
    name: String,
    planned: FileStamp,
    version: VersionSource,
}

impl ParquetFile {
    fn open(source: &Source, name: &str, planned: FileStamp) -> Option<Self> {
        if !name.split('/').all(crate::storage::is_plain_name) {
            return None;
        }

        let dir = directory_of(source, name).ok()?;
        let file = dir.location().open_input(name).ok()?;
        let version = match &file {
            InputFile::Local(file) => VersionSource::Local(file.try_clone().ok()?),
            InputFile::Object(object) => VersionSource::Object(object_id(name, object.etag())),
        };

        let rows = open_parquet(file, Some(source), name).ok()?;
        let layout =
            Layout::detect(dir, &source.columns, &source.optional_columns, name, &[], Remainder::Nothing);
        Some(Self { rows, layout: Arc::new(layout.ok()??), name: name.to_owned(), planned, version })
    }

    /// Returns whether this is the very file that the driver has read, and has not been written since.
    pub(crate) fn is_as_planned(&self) -> bool {
        match &self.version {
            VersionSource::Local(file) => {
                file.metadata().is_ok_and(|now| self.planned.is_current(FileStamp::new(&now, UNIX_EPOCH)))
            }
            VersionSource::Object(id) => self.planned.id == *id,
        }
    }
}

/// The files that are partly read. A later range continues within their current pages. The mutex is never
/// locked; it makes them `Sync`, as the engine must be.
#[derive(Default)]
pub(crate) struct ParquetFiles(Mutex<Vec<ParquetFile>>);

impl ParquetFiles {
    /// Returns the file `name`, positioned at `location`.
    pub(crate) fn take(&mut self, source: &Source, name: &str, location: RowLocation) -> Option<ParquetFile> {
        let files = get_unshared(&mut self.0);
        let kept = files.iter().position(|file| file.name == name).map(|index| files.remove(index));
        let mut file = match kept {
            Some(file) if file.planned == location.stamp => file,
            _ => ParquetFile::open(source, name, location.stamp)?,
        };
        file.rows.seek(location.first_row).ok()?;
        Some(file)
    }

    /// Takes back a file that was read without an error.
    pub(crate) fn put_back(&mut self, file: ParquetFile) {
        if !file.rows.is_at_end() {
            let files = get_unshared(&mut self.0);
            files.push(file);
            files.drain(..files.len().saturating_sub(MAX_OPEN_FILES));
        }
    }

    /// Returns the rendering of a range, if that has the planned length and checksum.
    pub(crate) fn render(
        &mut self,
        source: &Source,
        range: &Range,
        location: RowLocation,
    ) -> Option<RangeData> {
        let mut file = self.take(source, &range.file, location)?;
        let length = usize::try_from(range.end.checked_sub(range.start)?).ok()?;
        let data = file.rows.render_next(range.records, length).ok()?;
        if data.len() != length || crc32fast::hash(&data) != range.crc {
            return None;
        }

        let content = RangeData { layout: file.layout.clone(), start: range.start, data };
        self.put_back(file);
        Some(content)
    }
}
