//! File range reader: reads exactly one planned range and verifies it against the plan's checksum.

use super::open_file::OpenFile;
use crate::connectors::source::error::SourceError;
use crate::connectors::source::format::RangeData;
use crate::language::job::Source;
use crate::storage::file_index::Fingerprint;
use crate::storage::position::Range;

/// Maximum number of compressed files and objects kept open for the next range.
pub(super) const MAX_OPEN_FILES: usize = 4;

/// Reads ranges from one directory. Keeps a few compressed files open, because they can only be read forward.
pub(crate) struct FileRangeReader {
    source: Box<Source>,
    open: Vec<OpenFile>,
}

impl FileRangeReader {
    pub(crate) fn new(source: &Source) -> Self {
        Self { source: Box::new(source.clone()), open: Vec::new() }
    }

    /// Returns the planned bytes. `head` is how the file began then: under another header they would be other rows.
    ///
    /// # Errors
    /// If the file cannot be read, or its bytes have changed since the range was planned.
    pub(crate) fn read(
        &mut self,
        range: &Range,
        head: Option<Fingerprint>,
    ) -> Result<RangeData, SourceError> {
        let changed = |detail: String| SourceError::Changed { file: range.file.clone(), detail };
        if !range.file.split('/').all(crate::storage::is_plain_name) {
            return Err(changed("not a path within the source directory".to_owned()));
        }

        let cached = self.open.iter().position(|f| f.name == range.file && f.can_reuse_at(range.start));
        let mut file = match cached {
            Some(index) => self.open.remove(index),
            None => OpenFile::open(&self.source, &range.file, true)?,
        };
        let has_planned_head = match head {
            Some(head) if cached.is_none() => file.fingerprint(head.length())? == head,
            _ => true,
        };

        let Some((content, crc)) = file.read_range(range.start, range.end)? else {
            return Err(changed(format!("it ends before byte {}, the end of the planned range", range.end)));
        };
        if crc != range.crc {
            return Err(changed(format!(
                "bytes {} to {} do not match the planned checksum",
                range.start, range.end
            )));
        }
        if !has_planned_head {
            return Err(changed("its header or first record differs from the planned one".to_owned()));
        }

        if file.is_worth_keeping() {
            if self.open.len() == MAX_OPEN_FILES {
                self.open.remove(0);
            }
            self.open.push(file);
        }
        Ok(content)
    }
}
