//! Slot execution with Python functions: holds records back, so that their rows reach a function in batches.
//!
//! ```text
//! record → operators → queue → Python → operators → queue → Python → operators → settled
//! ```
//!
//! Every queue keeps the order of the records. So when a row of one record leaves the last function, all earlier
//! records are complete. They are *settled* in order, each with all of its rows or with an error, as in any other job.

use std::collections::VecDeque;
use std::ops::Range;

use super::{SlotProgress, SlotRunner};
use crate::connectors::source::decode::Row;
use crate::language::job::{Call, CallError};
use crate::language::value::Value;
use crate::operators::{MAX_SPLIT_BYTES, OperatorError, memory_bytes};
use crate::runtime::batch::bad_record::RecordError;
use crate::runtime::batch::task::{SlotFailure, SlotTask};
use crate::runtime::python::{MAX_REQUEST_ROWS, PythonError, PythonFunctions, RequestRows, Response};

const MAX_QUEUE_BYTES: usize = 512 << 10;

/// A record that has passed all operators.
pub(in crate::runtime::batch) struct ComputedRecord<'a> {
    pub(in crate::runtime::batch) offset: u64,
    pub(in crate::runtime::batch) event_ms: Option<i64>,
    precise_time: Option<i64>,
    rows: Result<&'a [Vec<Value>], Box<RecordError>>,
}

/// Records of one split on their way through the functions. `O` is what `settle` needs to know of a record's origin.
pub(in crate::runtime::batch) struct PendingRecords<'a, O, F> {
    runner: &'a SlotRunner,
    python: &'a PythonFunctions,
    split: &'a str,
    isolates_calls: bool,
    settle: F,
    records: VecDeque<PendingRecord<O>>,
    /// The number of settled records, which is also that of the first pending one.
    settled: usize,
    /// For each function, its step in the pipeline.
    steps: Vec<usize>,
    queues: Vec<CallQueue>,
    /// The output so far of the first pending record.
    output: Vec<Vec<Value>>,
    /// Rows between an operator and a queue. Kept only for its allocation.
    scratch: Vec<Vec<Value>>,
}

struct PendingRecord<O> {
    origin: O,
    offset: u64,
    event_ms: Option<i64>,
    precise_time: Option<i64>,
    bytes_left: usize,
    error: Option<Box<RecordError>>,
}

/// The rows that wait for one function.
#[derive(Default)]
struct CallQueue {
    rows: RequestRows,
    /// The number of each row's record.
    owners: Vec<usize>,
    /// The whole rows, if the function gets only its arguments.
    kept: Vec<Vec<Value>>,
    kept_bytes: usize,
}

impl CallQueue {
    fn push_all(&mut self, call: &Call, owner: usize, rows: &[Vec<Value>]) {
        for row in rows {
            self.owners.push(owner);
            let Some(arguments) = &call.arguments else {
                self.rows.push(row);
                continue;
            };

            self.rows.push_arguments(arguments, row);
            self.kept_bytes += row.iter().map(memory_bytes).sum::<usize>();
            self.kept.push(row.clone());
        }
    }

    fn is_full(&self) -> bool {
        self.owners.len() >= MAX_REQUEST_ROWS || self.rows.bytes() + self.kept_bytes >= MAX_QUEUE_BYTES
    }
}

impl SlotRunner {
    /// Returns `None` for a job without Python, whose records are processed one at a time.
    pub(in crate::runtime::batch) fn defer_records<'a, O, F>(
        &'a self,
        split: &'a str,
        task: &SlotTask,
        settle: F,
    ) -> Option<PendingRecords<'a, O, F>>
    where
        F: FnMut(O, ComputedRecord<'_>, &mut SlotProgress) -> Result<(), SlotFailure>,
    {
        let python = self.python.as_deref()?;
        Some(PendingRecords {
            runner: self,
            python,
            split,
            isolates_calls: task.isolates_calls,
            settle,
            records: VecDeque::new(),
            settled: 0,
            steps: self.pipeline.list_python_steps(),
            queues: python.calls.iter().map(|_| CallQueue::default()).collect(),
            output: Vec::new(),
            scratch: Vec::new(),
        })
    }

    /// Adds the rows of a record to the slot's results, or returns why it is bad.
    pub(in crate::runtime::batch) fn add_computed(
        &self,
        record: ComputedRecord<'_>,
        task: &SlotTask,
        progress: &mut SlotProgress,
    ) -> Result<(), Box<RecordError>> {
        progress.precise_time = record.precise_time;
        self.add_rows(record.rows?, record.event_ms, task, progress)
    }
}

impl<O, F> PendingRecords<'_, O, F>
where
    F: FnMut(O, ComputedRecord<'_>, &mut SlotProgress) -> Result<(), SlotFailure>,
{
    /// Adds a record, which may be bad already. Afterward its values are good only for their allocations.
    // Stays out of the loops that all jobs run.
    #[inline(never)]
    pub(in crate::runtime::batch) fn push(
        &mut self,
        origin: O,
        offset: u64,
        row: Result<&mut Row, Box<RecordError>>,
        progress: &mut SlotProgress,
    ) -> Result<(), SlotFailure> {
        let mut record = PendingRecord {
            origin,
            offset,
            event_ms: None,
            precise_time: None,
            bytes_left: MAX_SPLIT_BYTES,
            error: None,
        };
        record.error = row.and_then(|row| self.enqueue(&mut record, row)).err();
        self.records.push_back(record);

        if self.records.len() >= MAX_REQUEST_ROWS || self.queues[0].is_full() {
            self.flush(progress)?;
        }
        Ok(())
    }

    /// Settles all records. Call it after the last one.
    pub(in crate::runtime::batch) fn flush(
        &mut self,
        progress: &mut SlotProgress,
    ) -> Result<(), SlotFailure> {
        for operator in 0..self.queues.len() {
            self.drain(operator, progress)?;
        }
        self.settle_before(usize::MAX, progress)
    }

    /// Applies the operators before the first function.
    fn enqueue(&mut self, record: &mut PendingRecord<O>, row: &mut Row) -> Result<(), Box<RecordError>> {
        let aggregator = self.runner.stateful.as_ref().and_then(|stateful| stateful.aggregator.as_ref());
        record.precise_time = aggregator.and_then(|aggregator| aggregator.read_precise_time(&row.values));
        record.event_ms = row.event_ms;

        self.scratch.clear();
        self.runner.pipeline.apply(&mut row.values, &mut self.scratch).map_err(RecordError::Operator)?;
        self.queues[0].push_all(&self.python.calls[0], self.settled + self.records.len(), &self.scratch);
        if let Some(values) = self.scratch.pop() {
            row.values = values;
        }
        Ok(())
    }

    /// Calls a function for all rows in its queue.
    fn drain(&mut self, operator: usize, progress: &mut SlotProgress) -> Result<(), SlotFailure> {
        let python = self.python;
        let queue = std::mem::take(&mut self.queues[operator]);
        let mut start = 0;
        while start < queue.owners.len() {
            let count = if self.isolates_calls { 1 } else { python.count_request_rows(operator) };
            let range = start..queue.owners.len().min(start + count);
            let owners = &queue.owners[range.clone()];

            let fail = |error: PythonError| python.fail(&error, &self.locate(operator, owners));
            let text =
                python.call(operator, &queue.rows, &range, &self.runner.call_progress).map_err(fail)?;
            let response =
                Response::parse(&text, owners.len(), python.calls[operator].columns.len()).map_err(fail)?;

            let kept = queue.kept.get(range).unwrap_or_default();
            self.accept(operator, owners, kept, &response, progress)?;
            start += response.counts.len();
        }
        Ok(())
    }

    fn accept(
        &mut self,
        operator: usize,
        owners: &[usize],
        kept: &[Vec<Value>],
        response: &Response<'_>,
        progress: &mut SlotProgress,
    ) -> Result<(), SlotFailure> {
        let mut first_row = 0;
        for (input, (&owner, &count)) in owners.iter().zip(&response.counts).enumerate() {
            match self.queues.get(operator + 1).map(CallQueue::is_full) {
                None => self.settle_before(owner, progress)?,
                Some(true) => self.drain(operator + 1, progress)?,
                Some(false) => {}
            }

            let index = owner - self.settled;
            let kept = kept.get(input).map_or(&[][..], Vec::as_slice);
            if self.records[index].error.is_none()
                && let Err(error) =
                    self.resume(operator, owner, kept, response, input, first_row..first_row + count)
            {
                self.records[index].error = Some(Box::new(RecordError::Operator(error)));
            }
            first_row += count;
        }
        Ok(())
    }

    /// Takes the `rows` that a function has returned for one `input` to the next queue, or to the output.
    fn resume(
        &mut self,
        operator: usize,
        owner: usize,
        kept: &[Value],
        response: &Response<'_>,
        input: usize,
        rows: Range<usize>,
    ) -> Result<(), Box<OperatorError>> {
        let call = &self.python.calls[operator];
        let reject = |error: CallError| {
            Box::new(OperatorError::Call { function: call.function.clone(), error: Box::new(error) })
        };
        if let Some(reason) = response.errors.get(&input) {
            return Err(reject(CallError::Rejected(reason.clone())));
        }

        let bytes_left = &mut self.records[owner - self.settled].bytes_left;
        self.scratch.clear();
        for index in rows {
            let row = response.read_row(index, &call.columns).map_err(reject)?;
            self.runner.pipeline.resume(
                self.steps[operator],
                call,
                kept,
                row,
                &mut self.scratch,
                bytes_left,
            )?;
        }

        match self.queues.get_mut(operator + 1) {
            Some(queue) => queue.push_all(&self.python.calls[operator + 1], owner, &self.scratch),
            None => self.output.append(&mut self.scratch),
        }
        Ok(())
    }

    fn settle_before(&mut self, number: usize, progress: &mut SlotProgress) -> Result<(), SlotFailure> {
        while self.settled < number
            && let Some(record) = self.records.pop_front()
        {
            let PendingRecord { origin, offset, event_ms, precise_time, error, .. } = record;
            let rows = error.map_or(Ok(self.output.as_slice()), Err);
            (self.settle)(origin, ComputedRecord { offset, event_ms, precise_time, rows }, progress)?;

            self.output.clear();
            self.settled += 1;
        }
        Ok(())
    }

    /// Names the function and the records of a request.
    fn locate(&self, operator: usize, owners: &[usize]) -> String {
        let first = self.records[owners[0] - self.settled].offset;
        let last = self.records[owners[owners.len() - 1] - self.settled].offset;
        let offsets =
            if first == last { format!("offset {first}") } else { format!("offsets {first} to {last}") };
        format!("`{}` for {} at {offsets}", self.python.calls[operator].function, self.split)
    }
}
