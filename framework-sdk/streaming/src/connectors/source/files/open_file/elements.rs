//! Reading of a JSON document: finds the records among the elements of its array, a bounded part at a time.

use super::{MAX_RECORD_BYTES, OpenFile, Records};
use crate::connectors::source::error::SourceError;
use crate::connectors::source::format::bad_record;
use crate::connectors::source::format::content::READ_BYTES;
use crate::connectors::source::format::document::{DocumentPart, JsonDocument, find_element_start};
use crate::connectors::source::scan::ScanLimits;

impl OpenFile {
    pub(super) fn document(&self) -> Option<&JsonDocument> {
        self.layout.as_ref()?.document.as_ref()
    }

    /// Like [`Self::read_records`], from the current offset of a document.
    pub(super) fn read_elements(
        &mut self,
        document: &JsonDocument,
        limits: ScanLimits,
    ) -> Result<Records, SourceError> {
        let start = self.offset;
        let mut ends = Vec::new();
        let mut end = 0;
        let mut at_end = false;
        while !at_end && (ends.len() as u64) < limits.records && (end as u64) < limits.bytes {
            let rest = &self.buffer[end..];
            match document.frame(&self.source, rest, self.remainder()) {
                Ok(DocumentPart::Record(len)) if len as u64 <= MAX_RECORD_BYTES => {
                    end += len;
                    ends.push(end);
                }
                Ok(DocumentPart::Trailer) => at_end = true,
                Ok(DocumentPart::Incomplete) if rest.len() as u64 <= MAX_RECORD_BYTES => {
                    at_end = self.is_exhausted;
                    if !at_end {
                        // A long element is searched again after each read, so these reads double.
                        self.fill(rest.len().max(READ_BYTES))?;
                    }
                }
                // The records before a fault are committed first.
                _ if !ends.is_empty() => break,
                Ok(_) => {
                    let file = self.name.clone();
                    return Err(SourceError::RecordTooLong { file, offset: start, limit: MAX_RECORD_BYTES });
                }
                Err(error) => {
                    let offset = start + find_element_start(rest) as u64;
                    return Err(bad_record(&self.source, &self.name, offset, error));
                }
            }
        }

        Ok(Records { start, data: self.consume(end), ends, at_end })
    }
}
