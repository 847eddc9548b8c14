//! Slot execution on an executor: reads exactly the slot's ranges, applies the operators, and stages the results.
//!
//! A slot commits nothing, so running it twice only leaves a second set of staged files.

use std::collections::BTreeMap;

use super::bad_record::{FatalRecordError, RecordError};
use super::dead_letters::DeadLetters;
use super::task::{SlotFailure, SlotResult, SlotTask};
use crate::files::Disk;
use crate::job::{Input, Job, OnBadRecord, Operator};
use crate::names;
use crate::ops::{Aggregator, Observed, PartialAggregates, Pipeline};
use crate::sink::files::FileSink;
use crate::sink::{EncodedRows, rejection_reason};
use crate::source::decode::{CsvDecoder, DecodeError, Row};
use crate::source::kafka::{Message, MessageDecoder};
use crate::source::{Range, RangeData, RangeReader, RawRecords, SourceError};
use crate::state::{self, StateError};
use crate::storage::StorageLocation;
use crate::value::Value;

/// Runs the slots of one job, one at a time.
pub(crate) struct SlotRunner {
    job: Job,
    pipeline: Pipeline,
    /// Whether one record can become several.
    fans_out: bool,
    aggregator: Option<Aggregator>,
    reader: RangeReader,
    sink: FileSink,
    state_dir: StorageLocation,
    disk: Disk,
}

/// The results of a slot so far.
#[derive(Default)]
struct SlotProgress {
    records: u64,
    absent: u64,
    bytes: u64,
    filtered: u64,
    late: u64,
    bad: u64,
    max_event_ms: Option<i64>,
    newest_ms: BTreeMap<String, i64>,
    dead_letters: DeadLetters,
    groups: PartialAggregates,
    output: EncodedRows,
    /// Output rows of the last record. The buffer is reused to avoid an allocation per record.
    rows: Vec<Vec<Value>>,
}

impl SlotRunner {
    pub(crate) fn new(job: &Job, disk: Disk) -> Self {
        let fans_out = |operator: &Operator| matches!(operator, Operator::Split(_) | Operator::Call(_));
        Self {
            job: job.clone(),
            pipeline: Pipeline::new(job),
            fans_out: job.operators.iter().any(fans_out),
            aggregator: Aggregator::new(job),
            reader: RangeReader::new(job),
            sink: FileSink::new(job, disk),
            state_dir: job.checkpoint.state_dir(),
            disk,
        }
    }

    /// Runs one attempt.
    ///
    /// # Errors
    /// Transient failures may be retried. Others are caused by the data or the job.
    pub(crate) fn run(&mut self, task: &SlotTask) -> Result<SlotResult, SlotFailure> {
        let mut progress = SlotProgress::default();
        self.pipeline
            .refresh()
            .map_err(|error| SlotFailure { message: error.message, transient: error.transient })?;
        for range in &task.ranges {
            let (mut at, mut records) = (range.start, 0);
            while at < range.end {
                let piece = self.reader.read(range, &mut at).map_err(source_failure)?;
                records += match &piece {
                    RawRecords::Lines(content) => self.process_lines(range, content, task, &mut progress)?,
                    RawRecords::Messages(messages) => {
                        self.process_messages(range, messages, task, &mut progress)?
                    }
                };
            }
            progress.records += records;
            progress.absent += range.records.saturating_sub(records);
        }
        progress
            .dead_letters
            .publish(&self.job, task, self.disk)
            .map_err(|error| SlotFailure::transient(error.to_string()))?;
        let mut delta = None;
        let groups = progress.groups.into_groups();
        if !groups.is_empty() {
            let name = names::unique(task.batch, task.generation, &format!("delta{:05}", task.slot));
            let written = state::write(self.disk, &self.state_dir, &name, &groups);
            delta = Some(written.map_err(state_failure)?);
        }
        let output = self
            .sink
            .stage_encoded(task.batch, task.generation, task.slot, &progress.output)
            .map_err(|error| SlotFailure::transient(error.to_string()))?;
        Ok(SlotResult {
            generation: task.generation,
            batch: task.batch,
            plan_hash: task.plan_hash.clone(),
            slot: task.slot,
            attempt: task.attempt.clone(),
            records: progress.records,
            absent: progress.absent,
            bytes: progress.bytes,
            filtered: progress.filtered,
            late: progress.late,
            bad: progress.bad,
            max_event_ms: progress.max_event_ms,
            newest_ms: progress.newest_ms,
            delta,
            output,
        })
    }

    /// Processes messages and returns their number.
    fn process_messages(
        &self,
        range: &Range,
        messages: &[Message],
        task: &SlotTask,
        progress: &mut SlotProgress,
    ) -> Result<u64, SlotFailure> {
        let (format, parts) = match &self.job.source.input {
            Input::Kafka(topic) => (topic.format, &topic.taken),
            Input::Received(receiver) => (receiver.format, &receiver.taken),
            Input::Files(_) | Input::Generator(_) => return Ok(0),
        };
        let decoder = MessageDecoder::new(&self.job.source, format, parts);
        let mut newest_ms = None;
        for message in messages {
            progress.bytes += message.bytes();
            let decoded = decoder.decode(message).map_err(decode_error).and_then(|row| {
                let event_ms = row.event_ms;
                self.process_row(row, task, progress)?;
                newest_ms = newest_ms.max(event_ms);
                Ok(())
            });
            if let Err(error) = decoded {
                let (partition, offset) = (range.file.clone(), message.offset);
                self.handle_bad_record(&partition, offset, error, message.text(), progress)
                    .map_err(|error| SourceError::BadMessage { partition, offset, detail: error.to_string() })
                    .map_err(source_failure)?;
            }
            self.check_output_size(progress)?;
        }
        if let Some(newest_ms) = newest_ms {
            let latest_ms = progress.newest_ms.entry(range.file.clone()).or_insert(newest_ms);
            *latest_ms = newest_ms.max(*latest_ms);
        }
        Ok(messages.len() as u64)
    }

    /// Processes CSV lines and returns the number of records, which must match the plan.
    fn process_lines(
        &self,
        range: &Range,
        content: &RangeData,
        task: &SlotTask,
        progress: &mut SlotProgress,
    ) -> Result<u64, SlotFailure> {
        let decoder =
            CsvDecoder::new(&self.job.source, &range.file, &content.header).map_err(source_failure)?;
        let mut reader =
            csv::ReaderBuilder::new().has_headers(false).flexible(true).from_reader(content.data.as_slice());
        let mut record = csv::ByteRecord::new();
        let mut records = 0;
        loop {
            let start = usize::try_from(reader.position().byte()).unwrap_or(usize::MAX);
            let offset = range.start + start as u64;
            match reader.read_byte_record(&mut record) {
                Ok(false) => break,
                Ok(true) => records += 1,
                Err(error) => {
                    return Err(SlotFailure::fatal(format!("{}, byte {offset}: {error}", range.file)));
                }
            }
            let decoded = decoder
                .decode(&record)
                .map_err(decode_error)
                .and_then(|row| self.process_row(row, task, progress));
            match decoded {
                Ok(()) => {}
                Err(error) => {
                    let end = usize::try_from(reader.position().byte()).unwrap_or(usize::MAX);
                    let text = content.data.get(start..end).unwrap_or_default();
                    // The CSV reader attributes a line ending and blank lines to the following record.
                    let before = text.iter().take_while(|byte| matches!(byte, b'\r' | b'\n')).count();
                    let (text, offset) = (&text[before..], offset + before as u64);
                    let file = range.file.clone();
                    self.handle_bad_record(&file, offset, error, text, progress)
                        .map_err(|error| SourceError::BadRecord { file, offset, detail: error.to_string() })
                        .map_err(source_failure)?;
                }
            }
            self.check_output_size(progress)?;
        }
        if records != range.records {
            let detail = format!("{} records planned, {records} found", range.records);
            return Err(source_failure(SourceError::Changed { file: range.file.clone(), detail }));
        }
        Ok(records)
    }

    /// Fails the slot if split or function output takes too much memory. The output is buffered until the slot ends and
    /// a plan is never re-split, so an executor that ran out of memory would do so on every retry.
    fn check_output_size(&self, progress: &SlotProgress) -> Result<(), SlotFailure> {
        let mib = self.job.executors.mem_mib;
        if !self.fans_out || (progress.output.text.len() as u64) < mib << 19 {
            return Ok(());
        }
        Err(SlotFailure::fatal(format!(
            "a slot's output exceeds half of the executor's {mib} MiB; raise `executors.mem`"
        )))
    }

    /// Handles a bad record according to `source.on_bad_record`.
    ///
    /// # Errors
    /// If the job is to fail.
    fn handle_bad_record(
        &self,
        file: &str,
        offset: u64,
        error: Box<RecordError>,
        text: &[u8],
        progress: &mut SlotProgress,
    ) -> Result<(), FatalRecordError> {
        progress.bad += 1;
        match self.job.source.on_bad_record {
            OnBadRecord::Skip => Ok(()),
            OnBadRecord::DeadLetter => progress.dead_letters.add(file, offset, error, text),
            OnBadRecord::Fail => Err(FatalRecordError::NotTolerated(error)),
        }
    }

    fn process_row(
        &self,
        row: Row,
        task: &SlotTask,
        progress: &mut SlotProgress,
    ) -> Result<(), Box<RecordError>> {
        let Row { values, event_ms } = row;
        let mut rows = std::mem::take(&mut progress.rows);
        rows.clear();
        let applied =
            self.pipeline.apply(values, &mut rows).map_err(|error| RecordError::Operator(error).into());
        let added = applied.and_then(|()| self.add_rows(&rows, event_ms, task, progress));
        progress.rows = rows;
        added
    }

    /// Rejects an event time far in the future. The watermark is monotonic, so one such record would close all windows
    /// permanently.
    fn check_event_time(&self, event_ms: Option<i64>, task: &SlotTask) -> Result<(), Box<RecordError>> {
        if let (Some(event_ms), Some(now_ms)) = (event_ms, task.batch_time_ms)
            && event_ms > now_ms
            && let (Some(_), Some(time)) = (&self.aggregator, &self.job.source.event_time)
            && u128::from(event_ms.abs_diff(now_ms)) > time.max_ahead.as_millis()
        {
            return Err(RecordError::TooFarAhead { column: time.column.clone() }.into());
        }
        Ok(())
    }

    /// Adds all the rows produced from one record, or none of them.
    fn add_rows(
        &self,
        rows: &[Vec<Value>],
        event_ms: Option<i64>,
        task: &SlotTask,
        progress: &mut SlotProgress,
    ) -> Result<(), Box<RecordError>> {
        let event_time = event_ms.filter(|_| self.aggregator.is_some()).map(Value::Time);
        let rejection_of = |value: &Value| rejection_reason(self.job.sink.format, value);
        for values in rows {
            let reason = match &self.aggregator {
                Some(aggregator) => aggregator
                    .input_columns()
                    .map(|index| &values[index])
                    .chain(&event_time)
                    .find_map(rejection_of),
                None => values.iter().find_map(rejection_of),
            };
            if let Some(reason) = reason {
                return Err(RecordError::Unwritable(reason).into());
            }
        }
        // Check filtered records too, since their event time also advances the watermark.
        self.check_event_time(event_ms, task)?;
        progress.filtered += u64::from(rows.is_empty());
        match (&self.aggregator, event_ms) {
            (Some(aggregator), Some(event_ms)) => {
                // The rows share their record's event time, so either all are late or none is.
                let mut observed = Observed::Added;
                for values in rows {
                    observed = aggregator
                        .observe(&mut progress.groups, values, event_ms, task.watermark_ms)
                        .map_err(RecordError::Overflow)?;
                }
                progress.late += u64::from(observed == Observed::Late);
            }
            (Some(_), None) if !rows.is_empty() => return Err(RecordError::NoEventTime.into()),
            (Some(_), None) => {}
            (None, _) => rows.iter().for_each(|values| self.sink.encode(values, &mut progress.output)),
        }
        progress.max_event_ms = progress.max_event_ms.max(event_ms);
        Ok(())
    }
}

fn decode_error(error: Box<DecodeError>) -> Box<RecordError> {
    Box::new(RecordError::Decode(error))
}

fn source_failure(error: SourceError) -> SlotFailure {
    SlotFailure { transient: error.is_transient(), message: error.to_string() }
}

fn state_failure(error: StateError) -> SlotFailure {
    SlotFailure::transient(error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_that_exceeds_executor_memory_fails_the_slot() {
        let dir = tempfile::tempdir().unwrap();
        let (root, words) = (dir.path().display(), "a ".repeat(2000));
        let job = Job::from_toml_str(&format!(
            "name = 'a'\noperators = [{{ map = \"'{words}'\", as = 'text' }}, {{ split = {{ column = 'text' }} }}]\n\
             [source]\nkind = 'generator'\n[sink]\nkind = 'files'\npath = '{root}/out'\n\
             [checkpoint]\npath = '{root}/state'\n[executors]\nmem = 16\n"
        ))
        .unwrap();
        FileSink::new(&job, Disk::VOLATILE).prepare().unwrap();
        let run = |records: u64| {
            let range = Range { file: "generator".to_owned(), start: 0, end: records, records, crc: 0 };
            SlotRunner::new(&job, Disk::VOLATILE).run(&SlotTask {
                generation: 1,
                batch: 1,
                plan_hash: String::new(),
                slot: 0,
                attempt: String::new(),
                ranges: vec![range],
                watermark_ms: None,
                batch_time_ms: None,
            })
        };
        assert_eq!(run(10).unwrap().output.unwrap().rows, 20_000);
        let failure = run(200).unwrap_err();
        assert!(!failure.transient && failure.message.ends_with("raise `executors.mem`"), "{failure}");
    }
}
