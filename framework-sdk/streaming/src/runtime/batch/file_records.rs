//! Slot execution for files and generators: decodes the records of a range and passes them to the operators.

use std::fmt::Display;

use super::dead_letters::OriginalRecord;
use super::slot::{SlotProgress, SlotRunner, decode_error, source_failure};
use super::task::{SlotFailure, SlotTask};
use crate::connectors::source::SourceError;
use crate::connectors::source::alignment::aligns_splits;
use crate::connectors::source::format::{Decoded, RangeData, RecordDecoder, bad_record};
use crate::language::job::{Correction, Operator};
use crate::storage::position::Range;

impl SlotRunner {
    /// Processes the records of a range and returns their number. The plan also counts empty rows and repeated headers.
    pub(super) fn process_lines(
        &self,
        range: &Range,
        content: &RangeData,
        task: &SlotTask,
        progress: &mut SlotProgress,
    ) -> Result<u64, SlotFailure> {
        let source = &self.job.source;
        // A job with a filter may remove total rows itself.
        let has_filter = self.job.operators.iter().any(|operator| match operator {
            Operator::Call(call) => call.replaces_record(),
            other => matches!(other, Operator::Filter(_)),
        });
        let rejects_totals = self.job.rules.applies(Correction::TotalRows) && !has_filter;
        let mut decoder = RecordDecoder::new(source, &range.file, content).with_total_check(rejects_totals);
        let fail =
            |offset, error: &dyn Display| source_failure(bad_record(source, &range.file, offset, error));

        let mut pending = self.defer_records(&range.file, task, |text, record, progress| {
            let offset = record.offset;
            if let Err(error) = self.add_computed(record, task, progress) {
                self.handle_bad_record(&range.file, offset, error, OriginalRecord::Line(text), progress)
                    .map_err(|error| fail(offset, &error))?;
            }
            self.check_output_size(progress)
        });

        // Set aside, so that the records leave the latest time of this range at no cost of their own.
        let earlier_max_ms = progress.max_event_ms.take();
        let mut found = 0;
        let mut ignored = 0;
        while let Some(record) = decoder.next() {
            found += 1;
            let processed = match record.decoded {
                Decoded::Row(mut row) => {
                    decoder.place_row(&mut row, &mut progress.local_times.order);
                    if let Some(pending) = &mut pending {
                        pending.push(record.text, record.offset, Ok(&mut row), progress)?;
                        decoder.recycle(row.values);
                        continue;
                    }

                    let processed = self.process_values(&mut row.values, row.event_ms, task, progress);
                    decoder.recycle(row.values);
                    processed
                }
                Decoded::Bad(error) => Err(decode_error(error)),
                Decoded::Fatal(error) => return Err(fail(record.offset, &error)),
                Decoded::Unreadable(error) => return Err(source_failure(*error)),
                Decoded::Ignored => {
                    ignored += 1;
                    continue;
                }
            };

            if let Err(error) = processed {
                if let Some(pending) = &mut pending {
                    pending.push(record.text, record.offset, Err(error), progress)?;
                    continue;
                }
                self.handle_bad_record(&range.file, record.offset, error, record.text.into(), progress)
                    .map_err(|error| fail(record.offset, &error))?;
            }
            self.check_output_size(progress)?;
        }
        if let Some(pending) = &mut pending {
            pending.flush(progress)?;
        }

        if found != range.records {
            let detail = format!(
                "{} records planned, {found} found; if `quote`, `escape` or `delimiter` was changed since, \
                 start the job from the beginning",
                range.records
            );
            return Err(source_failure(SourceError::Changed { file: range.file.clone(), detail }));
        }

        decoder.merge_cut(&mut progress.cut_columns);
        self.record_newest_time(range, earlier_max_ms, progress);
        decoder.finish_drift(&mut progress.drift).map_err(source_failure)?;
        decoder.merge_absent(&mut progress.absent_columns);
        decoder.append_tally(&mut progress.absences.members);
        Ok(found - ignored)
    }

    /// Notes the latest time of a range for its file, and then adds that of the earlier ranges again.
    pub(super) fn record_newest_time(
        &self,
        range: &Range,
        earlier_max_ms: Option<i64>,
        progress: &mut SlotProgress,
    ) {
        if let Some(newest_ms) = progress.max_event_ms
            && self.job.source.directory().is_some()
            && aligns_splits(&self.job)
        {
            let latest_ms = progress.newest_ms.entry(range.file.clone()).or_insert(newest_ms);
            *latest_ms = newest_ms.max(*latest_ms);
        }
        progress.max_event_ms = progress.max_event_ms.max(earlier_max_ms);
    }
}
