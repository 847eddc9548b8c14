//! Merges slot results into the keyed state, and stages the rows that are due. Only file I/O and exact arithmetic; the
//! engine makes the decisions.

mod parts;

use std::thread;

use self::parts::PartWriter;
use super::error::EngineError;
use crate::connectors::sink::files::FileSink;
use crate::connectors::sink::{SampledRow, rejection_reason};
use crate::language::job::{Job, SinkFormat};
use crate::language::value::Value;
use crate::operators::{Aggregator, BadGroup, GroupOutput};
use crate::runtime::batch::{BadGroups, BatchOutcome, SlotFailure, SlotResult};
use crate::storage::Disk;
use crate::storage::register::OutputFile;
use crate::storage::state::ShardedState;

/// The parameters of one batch's merge.
pub(crate) struct Merger {
    pub(super) job: Job,
    pub(super) sink: FileSink,
    pub(super) disk: Disk,
    pub(super) batch: u64,
    pub(super) generation: u64,
    pub(super) watermark_ms: Option<i64>,
    pub(super) batch_time_ms: i64,
    pub(super) steady_time_ms: i64,
    pub(super) end_of_input: bool,
}

impl Merger {
    /// Merges `results` into `shards`, advances the watermark, and stages the rows of closed windows or of updated
    /// groups. A job that writes final rows stages all of them at the end of its input.
    pub(super) fn merge(
        &self,
        shards: &mut ShardedState,
        mut results: Vec<SlotResult>,
    ) -> Result<BatchOutcome, EngineError> {
        // Slot order is input order, on which `first` and `last` depend.
        results.sort_by_key(|result| result.slot);
        let operators = shards.operators().clone();
        for delta in results.iter().filter_map(|result| result.delta.as_ref()) {
            shards.add(delta)?;
        }

        let watermark_ms = operators.watermark_after(self.steady_time_ms, self.watermark_ms);
        let Emitted { files: closed_output, sample: closed_sample, windows_closed, bad_groups } =
            match &operators.aggregator {
                Some(aggregator) => thread::scope(|scope| {
                    self.emit(aggregator, shards, watermark_ms, PartWriter::new(self, scope))
                })?,
                None => {
                    shards.expire(watermark_ms);
                    Emitted::default()
                }
            };

        if self.job.source.finite {
            shards.defer_compaction();
        }

        // The state is saved last, so that new bases omit the windows that have just closed.
        let state = shards.save(self.disk, self.batch, self.generation)?;
        Ok(BatchOutcome {
            results,
            state,
            closed_output,
            closed_sample,
            windows_closed,
            bad_groups,
            watermark_ms,
        })
    }

    /// Advances the watermark, and stages the rows that are due.
    fn emit(
        &self,
        aggregator: &Aggregator,
        shards: &mut ShardedState,
        watermark_ms: Option<i64>,
        parts: PartWriter<'_, '_>,
    ) -> Result<Emitted, EngineError> {
        for table in shards.tables() {
            let checked = aggregator.check_arrays(table, self.job.max_array_bytes);
            checked.map_err(|error| SlotFailure::fatal(error.to_string()))?;
        }

        let computes_values = self.job.aggregate.as_ref().is_some_and(|all| all.computes_output());
        let checks_values =
            computes_values && matches!(self.job.sink.format, SinkFormat::Copy | SinkFormat::Lines);
        let mut output = StagedOutput { parts, bad_groups: BadGroups::default(), checks_values };
        let mut selector = aggregator.output().start(self.batch_time_ms, &mut output);
        let push = |group: &[Value]| selector.push(group);

        let operators = shards.operators();
        let windows_closed = if !operators.withholds_rows {
            shards.advance(watermark_ms, push)?
        } else if self.end_of_input || !operators.writes_final_rows {
            // A finite job that is resumed as an endless one writes what it has withheld, and then continues.
            let windows = shards.release(self.end_of_input, push)?;
            shards.expire(watermark_ms);
            windows
        } else {
            shards.expire(watermark_ms);
            0
        };
        selector.finish()?;

        let StagedOutput { parts, bad_groups, .. } = output;
        let (files, sample) = parts.finish()?;
        let bad_groups = bad_groups.publish(&self.job, self.batch, self.generation, self.disk)?;
        Ok(Emitted { files, sample, windows_closed, bad_groups })
    }
}

/// What the aggregation has emitted in a batch.
#[derive(Default)]
struct Emitted {
    files: Vec<OutputFile>,
    sample: Vec<SampledRow>,
    windows_closed: u64,
    bad_groups: u64,
}

/// Takes the output rows of an aggregation, and the groups that have none.
struct StagedOutput<'scope, 'env> {
    parts: PartWriter<'scope, 'env>,
    bad_groups: BadGroups,
    /// Whether a row can have a value that the sink cannot write. The slots check only the input of the aggregation.
    checks_values: bool,
}

impl GroupOutput for StagedOutput<'_, '_> {
    type Error = EngineError;

    fn write(&mut self, row: &[Value]) -> Result<(), EngineError> {
        let job = &self.parts.merger.job;
        if self.checks_values
            && let Some(reason) = row.iter().find_map(|value| rejection_reason(job.sink.format, value))
        {
            return self.reject(BadGroup::new(reason.to_owned(), &job.output_columns(), row));
        }
        Ok(self.parts.push(row)?)
    }

    fn reject(&mut self, group: BadGroup) -> Result<(), EngineError> {
        Ok(self.bad_groups.add(&self.parts.merger.job, group)?)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::language::job::Job;
    use crate::operators::StatefulOperators;
    use crate::runtime::batch::SlotTask;
    use crate::runtime::batch::slot::SlotRunner;
    use crate::runtime::driver::deduplication::Deduplication;
    use crate::storage::position::Range;
    use crate::storage::register::Committed;

    /// Runs a job without event time, with a new driver for each batch. A batch is its time, the key of its only
    /// record, and its expected output row. Finally checks that all state has expired at `end_ms`, but not before.
    fn check_batches(settings: &str, batches: &[(i64, &str, &str)], end_ms: i64) {
        let (dir, disk) = (tempfile::tempdir().unwrap(), Disk::VOLATILE);
        let text = format!(
            "name = 't'\nsource = {{ kind = 'files', path = 'in', columns = [{{ name = 'k' }}] }}\n\
             sink = {{ kind = 'files', path = 'out' }}\ncheckpoint.path = 'state'\n{settings}"
        );
        let job = Job::from_toml_str(&text).unwrap().with_base(dir.path()).unwrap();
        let sink = FileSink::new(&job, disk);
        sink.prepare().unwrap();
        disk.prepare(&job.checkpoint.state_dir()).unwrap();
        fs::create_dir(dir.path().join("in")).unwrap();
        let merge = |committed: &Committed, batch_time_ms, tasks: &[SlotTask]| {
            let operators = StatefulOperators::new(&job).unwrap();
            let mut shards = ShardedState::load(operators, &job.checkpoint, committed).unwrap();
            let mut results: Vec<_> =
                tasks.iter().map(|task| SlotRunner::new(&job, disk).run(task).unwrap()).collect();
            if let Some(mut deduplication) = Deduplication::new(&job, &sink, disk, tasks) {
                deduplication.complete(&mut shards, &mut results[0]).unwrap();
                deduplication.store_keys(&mut shards).unwrap();
            }

            let watermark_ms = committed.watermark_ms;
            let merger = Merger {
                job: job.clone(),
                sink: sink.clone(),
                disk,
                batch: 1,
                generation: 1,
                watermark_ms,
                batch_time_ms,
                steady_time_ms: batch_time_ms,
                end_of_input: false,
            };
            merger.merge(&mut shards, results).unwrap()
        };
        let mut committed = Committed::default();
        for (time_ms, key, expected) in batches {
            let (file, line) = (format!("{key}.csv"), format!("{key}\n"));
            fs::write(dir.path().join("in").join(&file), format!("k\n{line}")).unwrap();
            let task = SlotTask {
                ranges: vec![Range {
                    file,
                    start: 2,
                    end: 4,
                    records: 1,
                    crc: crc32fast::hash(line.as_bytes()),
                }],
                batch_time_ms: Some(*time_ms),
                watermark_ms: committed.watermark_ms,
                ..SlotTask::default()
            };
            let outcome = merge(&committed, *time_ms, &[task]);
            let staged = outcome.closed_output.iter().chain(&outcome.results[0].output);
            let text: String = staged
                .map(|file| fs::read_to_string(sink.staging().path.join(&file.staged)).unwrap())
                .collect();
            assert_eq!(text.lines().skip(1).collect::<String>(), *expected, "at {time_ms}");
            (committed.state, committed.watermark_ms) = (outcome.state, outcome.watermark_ms);
        }
        let has_state = |time_ms| merge(&committed, time_ms, &[]).state.files().count() > 0;
        assert!(has_state(end_ms - 1) && !has_state(end_ms));
    }

    #[test]
    fn running_aggregates_expire_in_batch_time_even_if_the_clock_steps_back() {
        check_batches(
            "aggregate = { keys = ['k'], values = [{ function = 'count', as = 'n' }], expire_after = '100ms' }",
            &[
                (0, "a", "a,1"),
                (99, "a", "a,2"),
                (198, "a", "a,3"),
                (298, "a", "a,1"),
                (500, "b", "b,1"),
                (300, "a", "a,1"),
                (599, "a", "a,2"),
            ],
            699,
        );
    }

    #[test]
    fn seen_keys_expire_in_batch_time_even_if_the_clock_steps_back() {
        check_batches(
            "deduplicate.within = '100ms'",
            &[
                (0, "a", "a"),
                (99, "a", ""),
                (100, "a", "a"),
                (500, "b", "b"),
                (150, "a", "a"),
                (599, "a", ""),
            ],
            600,
        );
    }
}
