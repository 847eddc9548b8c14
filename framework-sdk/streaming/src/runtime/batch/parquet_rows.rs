//! Slot execution for Parquet: passes typed rows to the operators.
//!
//! A bad or late record is reported with its rendering and its offset in that rendering. So from the first such record
//! on, a range is rendered and processed like lines. So is a range of a file that may have changed since the plan,
//! because the plan's checksum covers the rendering.

#[cfg(test)]
mod tests;

use super::bad_record::RecordError;
use super::slot::{SlotProgress, SlotRunner, read_failure, source_failure};
use super::task::{SlotFailure, SlotTask};
use crate::connectors::source::RawRecords;
use crate::connectors::source::files::{ParquetFile, ParquetFiles, RowLocation};
use crate::connectors::source::format::{RangeData, RecordDecoder, TypedDecoder, bad_record};
use crate::storage::file_index::Fingerprint;
use crate::storage::position::Range;

/// The open files of both ways to read. Each only moves forward, which spares it the start of a row group.
#[derive(Default)]
pub(super) struct ParquetReaders {
    typed: ParquetFiles,
    rendering: ParquetFiles,
}

/// The rows at the start of a range that were processed in typed form.
#[derive(Default)]
struct TypedPrefix {
    rows: u64,
    /// Why the operators have rejected the last of them.
    rejection: Option<Box<RecordError>>,
    /// The file cannot be read further.
    has_failed: bool,
}

impl SlotRunner {
    /// Processes all records of a range.
    pub(super) fn process_parquet(
        &mut self,
        range: &Range,
        head: Option<Fingerprint>,
        location: RowLocation,
        task: &SlotTask,
        progress: &mut SlotProgress,
    ) -> Result<(), SlotFailure> {
        let Some(mut file) = self.parquet.typed.take(&self.job.source, &range.file, location) else {
            let content = self.render_range(range, head, location)?;
            return self.process_lines(range, &content, task, progress).map(drop);
        };

        let earlier_max_ms = progress.max_event_ms.take();
        let prefix = self.process_typed(&mut file, range.records, task, progress)?;
        self.record_newest_time(range, earlier_max_ms, progress);

        let start = RangeData { layout: file.layout.clone(), start: range.start, data: Vec::new() };
        if !prefix.has_failed {
            self.parquet.typed.put_back(file);
        }

        let has_typed_rows = prefix.rows > 0;
        if prefix.rows < range.records || prefix.rejection.is_some() {
            let content = self.render_range(range, head, location)?;
            self.process_rest(range, content, prefix, task, progress)?;
        }

        // The only drift of a Parquet file is in its schema and its path, and is found at the start of the file.
        if has_typed_rows {
            let mut decoder = RecordDecoder::new(&self.job.source, &range.file, &start);
            decoder.finish_drift(&mut progress.drift).map_err(source_failure)?;
        }
        Ok(())
    }

    fn process_typed(
        &self,
        file: &mut ParquetFile,
        count: u64,
        task: &SlotTask,
        progress: &mut SlotProgress,
    ) -> Result<TypedPrefix, SlotFailure> {
        let mut prefix = TypedPrefix::default();
        let layout = file.layout.clone();
        let Some(mut decoder) = TypedDecoder::new(&self.job.source, &layout, &file.rows, task.legacy) else {
            return Ok(prefix);
        };

        while prefix.rows < count && prefix.rejection.is_none() {
            let decoded = decoder.decode(&mut file.rows, count - prefix.rows);
            // Checked after reading, so that a write at any earlier moment is noticed.
            prefix.has_failed = decoded.is_err() || !file.is_as_planned();
            let rows = match decoded {
                Ok(Some(rows)) if !prefix.has_failed => rows,
                _ => break,
            };

            for row in rows {
                prefix.rows += 1;
                if let Err(error) = self.process_values(&mut row.values, row.event_ms, task, progress) {
                    prefix.rejection = Some(error);
                    break;
                }
                self.check_output_size(progress)?;
            }
            decoder.merge_cut(&mut progress.cut_columns);
        }

        if prefix.rows > 0 {
            decoder.merge_absent(&mut progress.absent_columns);
        }
        Ok(prefix)
    }

    /// Returns the verified rendering of a range.
    fn render_range(
        &mut self,
        range: &Range,
        head: Option<Fingerprint>,
        location: RowLocation,
    ) -> Result<RangeData, SlotFailure> {
        if let Some(content) = self.parquet.rendering.render(&self.job.source, range, location) {
            return Ok(content);
        }

        match self.reader.read(range, head, &mut { range.start }) {
            Ok(RawRecords::Lines(content)) => Ok(content),
            Ok(RawRecords::Messages(_)) => {
                Err(SlotFailure::fatal("the task has rows of a Parquet file, but the job reads no files"))
            }
            Err(error) => Err(read_failure(&self.job, error)),
        }
    }

    /// Handles the rejected row of `prefix`, and processes the lines after it.
    fn process_rest(
        &self,
        range: &Range,
        mut content: RangeData,
        prefix: TypedPrefix,
        task: &SlotTask,
        progress: &mut SlotProgress,
    ) -> Result<(), SlotFailure> {
        let mut last = 0..0;
        for end in memchr::memchr_iter(b'\n', &content.data).take(prefix.rows as usize) {
            last = last.end..end + 1;
        }

        if let Some(error) = prefix.rejection {
            let offset = range.start + last.start as u64;
            let line = content.data[last.clone()].trim_ascii_end();
            self.handle_bad_record(&range.file, offset, error, line.into(), progress)
                .map_err(|error| source_failure(bad_record(&self.job.source, &range.file, offset, error)))?;
            self.check_output_size(progress)?;
        }

        content.data.drain(..last.end);
        content.start += last.end as u64;
        let rest = Range { start: content.start, records: range.records - prefix.rows, ..range.clone() };
        self.process_lines(&rest, &content, task, progress).map(drop)
    }
}
