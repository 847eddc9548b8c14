//! The engine's run of one batch: from its plan, through the slots and the commit, to its published output.

use std::collections::BTreeMap;
use std::time::Duration;

use tepui_std_ext::clock::unix_time_ms;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::debug;

use super::early_merge::EarlyMerge;
use super::small_batches::MAX_UNSTORED_TIME;
use super::storage::RegisterWriter;
use super::{BatchWork, EarlyResults, Engine, SlotExecutor, absences, blocking, drift, millis};
use crate::connectors::sink::SampledRow;
use crate::connectors::source::{Scan, SourceError};
use crate::language::job::SinkCapability;
use crate::runtime::batch::local_times::{self, LocalHistory};
use crate::runtime::batch::schedule::has_frequent_batches;
use crate::runtime::batch::screen::screen_rows;
use crate::runtime::batch::{self, BatchOutcome, SlotFailure, SlotResult, SlotTask, backpressure};
use crate::runtime::driver::EngineError;
use crate::runtime::driver::deduplication::Deduplication;
use crate::runtime::driver::merge::Merger;
use crate::storage::position::Range;
use crate::storage::probe::{Point, Probe};
use crate::storage::register::{BatchStats, Plan, Register, RegisterExtension, RegisterStore, StateRefs};
use crate::storage::shared_dirs;
use crate::storage::stall::StallReason;
use crate::storage::wal::client::WalClient;

impl<S: RegisterStore, X: SlotExecutor, P: Probe> Engine<S, X, P> {
    /// Takes one batch from its plan to its published output.
    pub(super) async fn run_batch(&mut self, plan: Plan) -> Result<(), EngineError> {
        let batch = plan.batch;
        self.setup.probe.reach(Point::Planned, batch).await?;

        if self.has_lost_input(&plan, false).await? {
            return Box::pin(self.drop_plan(&plan)).await;
        }

        let plans_ahead = self.plans_ahead();
        let ran = self.run_slots(&plan, plans_ahead).await;
        let has_failed = matches!(ran, Err(EngineError::Slot(_) | EngineError::Source(_)));
        if (ran.is_ok() || has_failed) && self.has_lost_input(&plan, has_failed).await? {
            return Box::pin(self.drop_plan(&plan)).await;
        }

        let (mut results, next_scan, slot_time) = ran?;
        self.check_source(&next_scan)?;
        let mut extension = self.accept_results(&plan, &results)?;
        self.check_changes(&results, &mut extension)?;
        Box::pin(self.check_upgraded_mirror(&mut extension)).await;
        drift::collect(&self.setup.job.source, &results, &mut extension.drift).await?;

        let merge_started = Instant::now();
        self.stalls.begin(StallReason::Checkpoint);
        let watermark_ms = self.advance_watermark(&plan, &mut results, &mut extension.watermark);
        let mut outcome = self.merge(&plan, results, watermark_ms).await?;
        self.stalls.set(StallReason::Checkpoint, None);

        self.report_zeroed_columns(&outcome.results);

        // Excludes the time spent scanning the next batch's input.
        let ms = millis(slot_time + merge_started.elapsed());
        self.pacer.record_batch(&self.setup.job, &plan, &outcome.results, Duration::from_millis(ms));

        let next_plan = if plans_ahead && !plan.end_of_input {
            self.plan(batch + 1, &next_scan, &mut extension).await?
        } else {
            None
        };
        let sample = outcome.take_sample();
        let mut register = batch::next_register(&self.register, outcome, next_plan)?;
        let bad_records = register.totals.bad_records;
        // Rows that the sink would reject are removed now, because committed output must be published in full.
        let screening =
            screen_rows(&mut *self.publisher, &self.setup.job, self.setup.disk, &mut register, &self.stalls);
        Box::pin(screening).await?;
        Box::pin(self.prepare_output(&mut register, &mut extension)).await?;

        register.unread_bytes = next_scan.unread_bytes;
        self.update_status(&mut register, &mut extension, plan.records, ms);
        register.limit_records =
            backpressure::next_limit(&self.setup.job, register.limit_records, &register.stats);
        // Back-pressure limits the planned number, which includes offsets without a record. The status must not.
        if let Some(stats) = register.stats.last_mut() {
            stats.records = register.totals.records - self.register.totals.records;
        }
        if !plans_ahead && has_frequent_batches(&self.setup.job) {
            register.merge_last_stats();
        }

        // The commit point: one fenced write holds the position, the state, the list of outputs and the next plan.
        self.setup.probe.reach(Point::BeforeCommit, batch).await?;
        let commit_ms = self.write_extended(register, extension).await?;
        self.record_commit(plan.records, commit_ms);
        debug!(batch, records = plan.records, ms, commit_ms, "batch committed");
        self.setup.probe.reach(Point::Committed, batch).await?;

        // Publishing follows the commit, so a fenced driver never shows its output.
        Box::pin(self.publish_with_sample(sample, bad_records)).await?;
        self.setup.probe.reach(Point::Published, batch).await?;

        // Sweeping follows the publication, because it may delete the staged output.
        self.sweep().await;
        self.remove_superseded_letters(batch).await;
        self.history.record(&self.register.stats, &self.setup.store).await;
        Ok(())
    }

    /// Publishes the committed batch, and shows its sample to viewers as soon as the sink cannot reject a row.
    async fn publish_with_sample(
        &mut self,
        sample: Vec<SampledRow>,
        bad_records: u64,
    ) -> Result<(), EngineError> {
        if self.setup.job.sink.has(SinkCapability::LateRejections) {
            self.publish().await?;
            self.record_sample(sample, bad_records);
            Ok(())
        } else {
            self.record_sample(sample, bad_records);
            self.publish().await
        }
    }

    /// `bad_records` is the total before the sink saw the batch. A row that it has rejected may be in the sample.
    fn record_sample(&self, sample: Vec<SampledRow>, bad_records: u64) {
        if self.register.totals.bad_records == bad_records {
            self.tail.record(self.register.committed.batch, unix_time_ms(), sample);
        } else {
            self.tail.skip(self.register.committed.batch);
        }
    }

    /// Runs the slots of `plan`. Meanwhile, it merges their deltas and, if it `plans_ahead`, scans the input of the
    /// next batch. Returns the results, that scan, and the time that the slots took.
    async fn run_slots(
        &mut self,
        plan: &Plan,
        plans_ahead: bool,
    ) -> Result<(Vec<SlotResult>, Scan, Duration), EngineError> {
        let started = Instant::now();
        let next_position = self.register.planned_position();
        let mut work = self.batch_work(plan);
        let planned_work = work.clone();
        let deduplication = Deduplication::new(&self.setup.job, &self.sink, self.setup.disk, &work.tasks);
        let early_merge = EarlyMerge::subscribe(&mut work, self.shards.take(), deduplication);

        let limits = self.scan_limits();
        let skipped_scan = self.assume_no_input();
        let enumerator = &mut self.enumerator;
        let stalls = &self.stalls;
        let slots_done = CancellationToken::new();
        let scanning = async {
            let scan = if plan.end_of_input {
                Scan::default()
            } else if plans_ahead {
                enumerator.scan(&next_position, limits, stalls).await?
            } else {
                skipped_scan
            };
            slots_done.run_until_cancelled(Box::pin(enumerator.watch_availability(stalls))).await;
            stalls.set(StallReason::Source, scan.stall_reason.as_deref());
            Ok::<_, SourceError>(scan)
        };

        let slots = &mut self.setup.slots;
        let driver_slot = &mut self.driver_slot;
        let probe = &self.setup.probe;
        let executing = Box::pin(async move {
            let Some(result) = driver_slot.run(&work.tasks, started).await else {
                return slots.run(work, stalls).await;
            };
            let reached = probe.reach(Point::MidSlots, work.batch).await;
            reached.map(|()| vec![result]).map_err(|stopped| SlotFailure::transient(stopped.to_string()))
        });

        let merging = Box::pin(early_merge.run(stalls));
        let running = async {
            let (results, merged) = tokio::join!(executing, merging);
            slots_done.cancel();
            (results, merged, started.elapsed())
        };

        let expects_screening = self.setup.job.sink.has(SinkCapability::RowLimits)
            && has_frequent_batches(&self.setup.job)
            && !self.register.committed.outputs.is_empty();
        let publisher = &mut self.publisher;
        let preparing = async {
            if expects_screening {
                stalls.begin(StallReason::Sink);
                publisher.prefetch_limits().await;
                stalls.set(StallReason::Sink, None);
            }
        };

        let writer = RegisterWriter {
            store: &self.setup.store,
            job: &self.setup.job,
            disk: self.setup.disk,
            generation: self.setup.generation,
            version: self.version,
            spilled: &self.spilled,
        };
        let storing = Box::pin(async {
            let is_overdue = self.has_unstored_plan
                && slots_done.run_until_cancelled(sleep(MAX_UNSTORED_TIME)).await.is_some();
            if is_overdue {
                Some(Box::pin(writer.write(&self.register, &self.extension)).await)
            } else {
                None
            }
        });

        let (scan, (results, merged, slot_time), (), stored) =
            tokio::join!(scanning, running, preparing, storing);
        // Even the write that records an error needs the new version.
        if let Some(receipt) = stored.transpose()? {
            self.version = receipt.version;
            self.spilled = receipt.spilled;
            self.has_unstored_plan = false;
        }

        // If merging has failed, so have the slots that waited for it.
        let merged = merged?;
        let mut results = match results {
            Ok(results) => results,
            Err(failure) => Box::pin(self.rerun_with_moved_files(plan, &planned_work, failure)).await?,
        };

        // A delta that is already in the state must not be merged again.
        if let Some(merged) = merged {
            self.shards = Some(Box::pin(merged.finish(&mut results, &self.stalls)).await?);
        }
        Ok((results, scan?, slot_time))
    }

    /// Checks the results against the plan, and returns the register extension to commit with them.
    fn accept_results(
        &mut self,
        plan: &Plan,
        results: &[SlotResult],
    ) -> Result<RegisterExtension, EngineError> {
        let records = results.iter().map(|result| result.records).sum();
        let bytes = results.iter().map(|result| result.bytes).sum();
        let absent = results.iter().map(|result| result.absent).sum();
        self.enumerator.update_estimates(records, absent, bytes);
        batch::validate_results(plan, results)?;
        self.report_deleted_offsets(results);

        let mut extension = self.extension.clone();
        extension.files = extension.planned_files.take();
        extension.end_offsets = extension.end_offsets.after_commit(plan.end_of_input);
        extension.leader_epochs.commit();
        extension.paths = shared_dirs::list_paths(&self.setup.job);
        extension.withholds_rows = self.setup.job.writes_final_rows();
        self.count_kept_records(plan.batch, results, &mut extension.kept_late);
        extension.rewrites_keys = false;
        local_times::accept(&self.setup.job, results, &mut extension.local_marks, self.stalls.problems());

        // The last batch is published, so its output is no longer read.
        extension.embedded_output = results.iter().filter_map(SlotResult::find_embedded_output).collect();
        self.serve_embedded_output(&extension);

        // A column is absent only while no slot of any batch has seen it.
        extension.cut_columns.extend(results.iter().flat_map(|result| result.cut_columns.clone()));
        let absent = results.iter().map(|result| &result.absent_columns).chain([&extension.absent_columns]);
        extension.absent_columns = absent.flatten().cloned().reduce(|left, right| &left & &right);
        absences::judge(
            &self.setup.job,
            plan.batch_time_ms,
            results,
            &mut extension,
            self.stalls.problems(),
        )?;

        // The samples are written only after the commit.
        for result in results {
            self.details.add_samples(plan.batch, &result.samples);
        }
        Ok(extension)
    }

    /// Sets what the job's status shows after a batch that has processed `records` in `ms`.
    fn update_status(
        &self,
        register: &mut Register,
        extension: &mut RegisterExtension,
        records: u64,
        ms: u64,
    ) {
        self.report_drops(register, extension);
        self.update_notes(register, extension);
        register.trouble = None;
        extension.pinned_error = None;

        let stats = BatchStats {
            records,
            ms,
            delay_ms: self.delay_ms,
            ..register.batch_stats(unix_time_ms().cast_signed())
        };
        register.push_stats(stats);
        register.warning = self.find_warning();
    }

    fn record_commit(&mut self, records: u64, commit_ms: u64) {
        if records > 0 {
            self.active_at = Instant::now();
        }

        // The commit latency is known only now, so it reaches the register with the next write.
        if let Some(stats) = self.register.stats.last_mut() {
            stats.commit_ms = commit_ms;
            stats.at = unix_time_ms().cast_signed();
        }
    }

    /// Must precede the next scan, which changes the file index.
    fn batch_work(&self, plan: &Plan) -> BatchWork {
        let plan_hash = plan.hash();
        let steady_time_ms = self.find_steady_time(plan);
        let late_room = self.extension.stamp.unwrap_or_default().late_room;
        let job = &self.setup.job;
        let silent_disks = job.source.receiver().map(|_| WalClient::of(job).list_suspects());

        let task = |(slot, ranges): (usize, &Vec<Range>)| SlotTask {
            generation: self.setup.generation,
            batch: plan.batch,
            plan_hash: plan_hash.clone(),
            slot: u32::try_from(slot).unwrap_or(u32::MAX),
            attempt: String::new(),
            ranges: ranges.clone(),
            batch_time_ms: Some(plan.batch_time_ms),
            steady_time_ms: Some(steady_time_ms),
            clock_ms: self.extension.stamp.map(|stamp| stamp.steady_ms.max(plan.batch_time_ms)),
            max_late_bytes: self.setup.job.find_late_bound().map(|_| late_room),
            watermark_ms: self.register.committed.watermark_ms,
            legacy: self.extension.legacy,
            rules: self.extension.rules,
            revisions: self.extension.revisions.select(plan.batch),
            local_history: LocalHistory::select(
                &self.setup.job.source,
                &self.extension.local_marks,
                plan,
                slot,
            ),
            silent_disks: silent_disks.clone().unwrap_or_default(),
            moved: BTreeMap::new(),
            tables: self.extension.absences.list_tables(),
            sends_keys: false,
            isolates_calls: false,
            stamps_changes: self.setup.job.stamps_changes(),
            max_embedded_bytes: self.find_max_embedded_bytes(plan),
            heads: ranges.iter().map(|range| self.enumerator.files()?.head(&range.file)).collect(),
            access_points: self
                .enumerator
                .files()
                .map(|files| files.access_points.select(ranges))
                .unwrap_or_default(),
        };
        BatchWork {
            batch: plan.batch,
            tasks: plan.slots.iter().enumerate().map(task).collect(),
            early_results: EarlyResults::default(),
        }
    }

    async fn merge(
        &mut self,
        plan: &Plan,
        results: Vec<SlotResult>,
        watermark_ms: Option<i64>,
    ) -> Result<BatchOutcome, EngineError> {
        let Some(mut shards) = self.shards.take() else {
            let state = StateRefs::default();
            return Ok(BatchOutcome {
                results,
                state,
                closed_output: Vec::new(),
                closed_sample: Vec::new(),
                windows_closed: 0,
                bad_groups: 0,
                watermark_ms,
            });
        };

        if self.extension.rewrites_keys {
            shards.mark_all_updated();
        }

        let merger = Merger {
            job: self.setup.job.clone(),
            sink: self.sink.clone(),
            disk: self.setup.disk,
            batch: plan.batch,
            generation: self.setup.generation,
            watermark_ms,
            batch_time_ms: plan.batch_time_ms,
            steady_time_ms: self.find_steady_time(plan),
            end_of_input: plan.end_of_input,
        };
        let (outcome, shards) = blocking(move || (merger.merge(&mut shards, results), shards)).await?;
        self.shards = Some(shards);
        outcome
    }
}
