//! File range reader: reads exactly one planned range and verifies it against the plan's checksum.

use super::open_file::OpenFile;
use crate::connectors::source::error::SourceError;
use crate::connectors::source::format::{AccessPoint, RangeData};
use crate::language::job::Source;
use crate::storage::file_index::Fingerprint;
use crate::storage::position::Range;

/// Maximum number of compressed files and objects kept open for the next range.
pub(super) const MAX_OPEN_FILES: usize = 4;

/// A file that is kept open for a later range.
struct KeptFile {
    file: OpenFile,
    /// False once an access point has led to other bytes than the planned ones.
    trusts_points: bool,
    /// The file with the lowest priority is closed first.
    priority: u64,
}

/// Reads ranges from one directory. Keeps a few compressed files open, because they can only be read forward.
pub(crate) struct FileRangeReader {
    source: Box<Source>,
    open: Vec<KeptFile>,
    /// The priority of the file that was closed last.
    base_priority: u64,
}

impl FileRangeReader {
    pub(crate) fn new(source: &Source) -> Self {
        Self { source: Box::new(source.clone()), open: Vec::new(), base_priority: 0 }
    }

    /// Returns the planned bytes. `head` is how the file began then: under another header they would be other rows.
    /// `point` is a faster way to them.
    ///
    /// # Errors
    /// If the file cannot be read, or its bytes have changed since the range was planned.
    pub(crate) fn read(
        &mut self,
        range: &Range,
        head: Option<Fingerprint>,
        point: Option<&AccessPoint>,
    ) -> Result<RangeData, SourceError> {
        if !range.file.split('/').all(crate::storage::is_plain_name) {
            return Err(describe_change(range, "not a path within the source directory".to_owned()));
        }

        let is_reusable =
            |kept: &KeptFile| kept.file.name == range.file && kept.file.can_reuse_at(range.start);
        let (mut kept, has_planned_head) = match self.open.iter().position(is_reusable) {
            Some(index) => (self.open.remove(index), true),
            None => {
                let mut file = OpenFile::open(&self.source, &range.file, true)?;
                let has_planned_head = match head {
                    Some(head) => file.fingerprint(head.length())? == head,
                    None => true,
                };
                (KeptFile { file, trusts_points: true, priority: 0 }, has_planned_head)
            }
        };

        if let Some(point) = point.filter(|point| kept.trusts_points && point.offset <= range.start) {
            kept.file.jump(point)?;
        }
        let content = match read_verified(&mut kept.file, range) {
            // Only reading the file from its start shows whether the file or the access point is at fault.
            Err(_) if kept.file.has_jumped() => return self.read_without_points(range, head),
            content => content?,
        };
        if !has_planned_head {
            let detail = "its header or first record differs from the planned one";
            return Err(describe_change(range, detail.to_owned()));
        }

        if kept.file.is_worth_keeping() {
            self.keep(kept);
        }
        Ok(content)
    }

    fn read_without_points(
        &mut self,
        range: &Range,
        head: Option<Fingerprint>,
    ) -> Result<RangeData, SourceError> {
        self.open.retain(|kept| kept.file.name != range.file);
        let content = self.read(range, head, None)?;
        for kept in self.open.iter_mut().filter(|kept| kept.file.name == range.file) {
            kept.trusts_points = false;
        }
        Ok(content)
    }

    /// Closes files by the GreedyDual algorithm: one stays open until it would have been as costly to open the others
    /// again. If small files displaced a large one in each batch, that would be decoded in quadratic time.
    fn keep(&mut self, kept: KeptFile) {
        self.open.push(KeptFile { priority: self.base_priority.saturating_add(kept.file.offset()), ..kept });
        if self.open.len() > MAX_OPEN_FILES
            && let Some(index) = (0..self.open.len()).min_by_key(|index| self.open[*index].priority)
        {
            self.base_priority = self.open.remove(index).priority;
        }
    }
}

fn read_verified(file: &mut OpenFile, range: &Range) -> Result<RangeData, SourceError> {
    let detail = match file.read_range(range.start, range.end)? {
        Some((content, crc)) if crc == range.crc => return Ok(content),
        Some(_) => format!("bytes {} to {} do not match the planned checksum", range.start, range.end),
        None => format!("it ends before byte {}, the end of the planned range", range.end),
    };
    Err(describe_change(range, detail))
}

fn describe_change(range: &Range, detail: String) -> SourceError {
    SourceError::Changed { file: range.file.clone(), detail }
}
