//! File range reader: reads exactly one planned range and verifies it against the plan's checksum.

use std::io::Read;
use std::path::PathBuf;

use super::listing::InputFile;
use super::open_file::OpenFile;
use crate::job::{Compression, Directory};
use crate::source::error::SourceError;
use crate::source::position::Range;
use crate::source::scan::RangeData;

/// Maximum number of compressed files kept open for the next range.
const MAX_OPEN_FILES: usize = 4;

/// Reads ranges from one directory. Keeps a few compressed files open, because they can only be read forward.
pub(crate) struct FileRangeReader {
    dir: PathBuf,
    compression: Compression,
    open: Vec<OpenFile>,
}

impl FileRangeReader {
    pub(crate) fn new(dir: &Directory) -> Self {
        Self { dir: dir.path.clone(), compression: dir.compression, open: Vec::new() }
    }

    /// Returns the planned bytes.
    ///
    /// # Errors
    /// If the file cannot be read, or its bytes have changed since the range was planned.
    pub(crate) fn read(&mut self, range: &Range) -> Result<RangeData, SourceError> {
        if !crate::files::is_plain_name(&range.file) {
            let detail = "not a plain file name in the source directory".to_owned();
            return Err(SourceError::Changed { file: range.file.clone(), detail });
        }
        let cached = self.open.iter().position(|f| f.name == range.file && f.can_reuse_at(range.start));
        let mut file = match cached {
            Some(index) => self.open.remove(index),
            None => OpenFile::open(&self.dir, &self.entry(&range.file), true)?,
        };
        file.seek_to(range.start)?;
        let length = range.end.saturating_sub(range.start);
        let mut data = Vec::new();
        file.by_ref().take(length).read_to_end(&mut data).map_err(SourceError::io(&range.file))?;
        let changed = |detail: String| SourceError::Changed { file: range.file.clone(), detail };
        if data.len() as u64 != length {
            return Err(changed(format!("it ends before byte {}, the end of the planned range", range.end)));
        }
        let mut crc = flate2::Crc::new();
        crc.update(&data);
        if crc.sum() != range.crc {
            return Err(changed(format!(
                "bytes {} to {} do not match the planned checksum",
                range.start, range.end
            )));
        }
        let header = file.header.clone();
        if file.gzip {
            if self.open.len() == MAX_OPEN_FILES {
                self.open.remove(0);
            }
            self.open.push(file);
        }
        Ok(RangeData { header, data })
    }

    fn entry(&self, name: &str) -> InputFile {
        let gzip = match self.compression {
            Compression::None => false,
            Compression::Gzip => true,
            Compression::Auto => name.ends_with(".gz"),
        };
        InputFile { name: name.to_owned(), size: 0, gzip }
    }
}
