//! The driver's engine: runs batches in sequence and commits each with one compare-and-set.
//!
//! ```text
//! claim ─▶ recover ─▶ plan ─▶ run slots ─▶ merge, stage ─▶ commit ─▶ publish ─▶ sweep ─┐
//!                      ▲        ▲                                                      │
//!                      │        └── with a backlog, the commit holds the next plan ◀───┤
//!                      └─────────── otherwise, wait for input and the schedule ◀───────┘
//! ```
//!
//! All its state is in the register or derived from it, and it never publishes output before the register commits it.
//! It has no knowledge of sockets or masters: the register, the executors and the probe are injected.

mod absences;
mod change;
mod change_stream;
mod cut_digits;
mod dead_letters;
mod drift;
mod drops;
mod early_merge;
mod hazards;
mod kafka;
mod lost_input;
mod notes;
mod output;
mod planning;
mod restore;
mod small_batches;
mod storage;
mod sweep;
mod termination;
mod waiting;
mod watermark;

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use tepui_std_ext::clock::unix_time_ms;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use self::dead_letters::DeadLetterKeeper;
use self::early_merge::EarlyMerge;
pub(crate) use self::early_merge::EarlyResults;
use self::planning::ScanSummary;
use self::small_batches::MAX_UNSTORED_TIME;
use self::storage::RegisterWriter;
use self::sweep::ReleasePace;
use self::watermark::JobTime;
use super::deduplication::Deduplication;
use super::details::DetailsWriter;
use super::error::EngineError;
use super::history::BatchHistory;
use super::merge::Merger;
use super::publisher::Publisher;
use crate::connectors::sink::files::FileSink;
use crate::connectors::source::{Scan, SourceError, SplitEnumerator};
use crate::language::job::{Input, Job, Rules, Signature};
use crate::operators::StatefulOperators;
use crate::runtime::batch::local_times::{self, LocalHistory};
use crate::runtime::batch::pacing::Pacer;
use crate::runtime::batch::schedule::has_frequent_batches;
use crate::runtime::batch::{self, BatchOutcome, SlotFailure, SlotResult, SlotTask, backpressure};
use crate::runtime::environment::DriverOptions;
use crate::runtime::probe::{Point, Probe};
use crate::storage::position::Range;
use crate::storage::register::{BatchStats, Plan, Register, RegisterExtension, RegisterStore, StateRefs};
use crate::storage::stall::{StallReason, StallTracker};
use crate::storage::state::{ShardedState, StateError};
use crate::storage::{Disk, FileRef, shared_dirs};

/// Maximum length in characters of an error or warning stored in the register.
const MAX_ERROR_CHARS: usize = 1000;
/// Timeout for storing the last error while the driver exits.
const LAST_ERROR_TIMEOUT: Duration = Duration::from_secs(5);

/// The slots of one planned batch, to be run on any executor.
#[derive(Clone, Debug)]
pub(crate) struct BatchWork {
    pub(crate) batch: u64,
    /// One task per slot, without attempt IDs.
    pub(crate) tasks: Vec<SlotTask>,
    pub(crate) early_results: EarlyResults,
}

/// Runs slots, retrying them on other executors if necessary.
pub(crate) trait SlotExecutor: Send {
    /// Returns one result per task, or a failure that no retry will fix.
    fn run(
        &mut self,
        work: BatchWork,
        stalls: &StallTracker,
    ) -> impl Future<Output = Result<Vec<SlotResult>, SlotFailure>> + Send;

    /// Returns a warning if some executors are unable to work.
    fn warning(&self) -> Option<String> {
        None
    }
}

/// The dependencies of an engine.
pub(crate) struct EngineSetup<S, X, P> {
    pub(crate) job: Job,
    pub(crate) store: S,
    pub(crate) slots: X,
    pub(crate) probe: P,
    pub(crate) disk: Disk,
    pub(crate) generation: u64,
    /// The address at which executors connect to this driver.
    pub(crate) address: Option<String>,
    pub(crate) options: DriverOptions,
}

/// Runs one job as one driver generation.
pub(crate) struct Engine<S, X, P> {
    setup: EngineSetup<S, X, P>,
    sink: FileSink,
    publisher: Publisher,
    /// Held during a publication.
    publishing: Arc<Mutex<()>>,
    enumerator: SplitEnumerator,
    /// Keyed state, once loaded. `None` if the job does not aggregate.
    shards: Option<ShardedState>,
    register: Register,
    extension: RegisterExtension,
    /// The signature of the job, while the register is still that of another job file.
    pending_change: Option<Signature>,
    version: u64,
    /// `register` has a plan that is only in memory.
    has_unstored_plan: bool,
    /// Files that the register's last encoding refers to.
    spilled: Vec<FileRef>,
    release_pace: ReleasePace,
    uploads_swept_at: Instant,
    dead_letters: DeadLetterKeeper,
    history: BatchHistory,
    details: DetailsWriter,
    pacer: Pacer,
    /// `None` before this driver's first scan.
    last_scan: Option<ScanSummary>,
    stalls: StallTracker,
    /// How late the current batch started, in milliseconds.
    delay_ms: u64,
    /// When the source last had records or was unavailable.
    active_at: Instant,
    /// The watermark that the idle timeout has advanced to.
    idle_watermark_ms: Option<i64>,
    time: JobTime,
    /// When to look for purged late records again.
    purge_check_at: Instant,
}

impl<S: RegisterStore, X: SlotExecutor, P: Probe> Engine<S, X, P> {
    pub(crate) fn new(setup: EngineSetup<S, X, P>) -> Self {
        let job = &setup.job;
        let stalls = StallTracker::default();
        job.sink.location().retry_forever(stalls.clone());
        if let Input::Files(dir) = &job.source.input {
            dir.location().retry_forever(stalls.clone());
        }

        let sink = FileSink::new(job, setup.disk);
        Self {
            publisher: Publisher::new(job, &sink, setup.disk),
            publishing: Arc::default(),
            sink,
            enumerator: SplitEnumerator::new(job),
            shards: None,
            register: Register::new(job),
            extension: RegisterExtension::default(),
            pending_change: None,
            version: 0,
            has_unstored_plan: false,
            spilled: Vec::new(),
            release_pace: ReleasePace::default(),
            uploads_swept_at: Instant::now(),
            dead_letters: DeadLetterKeeper::new(Instant::now()),
            history: BatchHistory::default(),
            details: DetailsWriter::new(job),
            pacer: Pacer::default(),
            last_scan: None,
            stalls,
            delay_ms: 0,
            active_at: Instant::now(),
            idle_watermark_ms: None,
            time: JobTime::start(None, 0),
            purge_check_at: Instant::now(),
            setup,
        }
    }

    /// Runs until the input has ended and everything is published. In publish-only mode, just publishes. Call
    /// [`Engine::claim`] first.
    ///
    /// # Errors
    /// Any error that makes it impossible or unsafe to continue. If an operator must fix it, it is also stored in the
    /// register.
    pub(crate) async fn run(&mut self) -> Result<(), EngineError> {
        let result = if let Some(error) = self.setup.options.fatal_error.clone() {
            Err(SlotFailure::fatal(error).into())
        } else if self.setup.options.publish_only {
            self.run_publish_only().await
        } else {
            self.run_batches().await
        };

        // Unreadable state or input may be readable on another agent, but operators should still see the error.
        if let Err(error) = &result
            && (error.is_final() || matches!(error, EngineError::State(_) | EngineError::Source(_)))
        {
            let last_error = Some(self.record_error(error));
            let register = Register { trouble: last_error, ..self.register.clone() };
            match timeout(LAST_ERROR_TIMEOUT, self.write_register(register)).await {
                Ok(Ok(_)) => {}
                // The original error may have been caused by this driver's successor.
                Ok(Err(error @ (EngineError::Fenced { .. } | EngineError::Superseded { .. }))) => {
                    return Err(error);
                }
                Ok(Err(error)) => warn!(%error, "failed to store the last error in the register"),
                Err(_) => warn!("timed out storing the last error in the register"),
            }
        }
        result
    }

    async fn run_batches(&mut self) -> Result<(), EngineError> {
        self.setup.probe.reach(Point::Claimed, self.register.committed.batch).await?;
        self.recover().await?;
        self.setup.probe.reach(Point::Recovered, self.register.committed.batch).await?;

        self.follow_schedule().await?;

        self.flush_mirror().await?;
        self.sweep().await;
        for note in &self.extension.notes {
            info!(note, "note on the job");
        }
        if self.register.totals.dropped_late > 0 {
            warn!(
                late = self.register.totals.dropped_late,
                "the result is incomplete: late records are not in it"
            );
        }
        info!(batch = self.register.committed.batch, records = self.register.totals.records, "job finished");
        Ok(())
    }

    /// Checks that the job may use its directories, loads its state, and brings the sink up to the last commit.
    async fn recover(&mut self) -> Result<(), EngineError> {
        let mistake = self.setup.job.expression_error().or_else(|| self.setup.job.sink.new_job_error());
        if let Some(error) = mistake
            && !self.extension.legacy
        {
            return Err(SlotFailure::fatal(error).into());
        }
        Box::pin(self.details.flush(&self.setup.store, self.register.finished)).await;

        self.stalls.begin(StallReason::Checkpoint);
        let job = self.setup.job.clone();
        let owner = blocking(move || shared_dirs::claim_owner(&job)).await??;
        if owner != self.setup.job.name {
            return Err(EngineError::OtherOwner(owner));
        }

        // Restored rows may have been published before the first batch, by a stop.
        let has_restored_rows = self.extension.waiting_output.is_some();
        // A change may have dropped the first plan, and has then left a revision.
        let has_planned = self.register.plan.is_some() || !self.extension.revisions.is_empty();
        if self.register.committed.batch == 0 && !has_planned && !has_restored_rows {
            // No slot of this job has run, so any batch files belong to another job, possibly a namesake on another
            // cluster.
            let job = self.setup.job.clone();
            if let Some(dir) = blocking(move || shared_dirs::find_used_dir(&job)).await?? {
                return Err(EngineError::Used(dir));
            }

            let state_dir = self.setup.job.checkpoint.state_dir();
            let generation = self.setup.generation;
            blocking(move || state_dir.check_bucket(generation)).await??;
            self.reset_high_water().await?;
        }

        Box::pin(self.realign_sink()).await?;
        Box::pin(self.apply_change()).await?;
        Box::pin(self.reset_watermark()).await?;
        self.resume_time();
        for batch in [self.register.committed.batch, self.register.committed.batch + 1] {
            self.remove_superseded_letters(batch).await;
        }
        self.resume_offsets();
        Box::pin(self.check_moved_dirs()).await?;
        self.check_rolled_output().await?;
        self.load_state().await?;
        self.stalls.set(StallReason::Checkpoint, None);

        // The previous driver may have died between its commit and the publication. That output must be published
        // before the next commit replaces the list of its files.
        self.publish().await?;
        Box::pin(self.publisher.check_marker(&self.register, &self.stalls)).await
    }

    async fn run_publish_only(&mut self) -> Result<(), EngineError> {
        Box::pin(self.realign_sink()).await?;
        Box::pin(self.apply_change()).await?;
        Box::pin(self.reset_watermark()).await?;
        self.publish().await?;
        Box::pin(self.close_files()).await?;
        self.mark_published().await?;
        self.flush_mirror().await?;
        info!(batch = self.register.committed.batch, "all committed output is published; stopping");
        Ok(())
    }

    /// Records in the register that the last batch is published, unless it already does.
    async fn mark_published(&mut self) -> Result<(), EngineError> {
        // An unstored plan sets the flag only in memory.
        let is_recorded = self.register.published && !self.has_unstored_plan;
        if is_recorded || self.register.committed.batch == 0 {
            return Ok(());
        }
        self.write_register(Register { published: true, ..self.register.clone() }).await.map(drop)
    }

    pub(crate) fn register(&self) -> &Register {
        &self.register
    }

    /// Returns the rules that the job's batches run under, once the register is claimed.
    pub(crate) fn rules(&self) -> Rules {
        self.setup.job.rules
    }

    pub(crate) fn stalls(&self) -> StallTracker {
        self.stalls.clone()
    }

    /// Takes one batch from its plan to its published output.
    async fn run_batch(&mut self, plan: Plan) -> Result<(), EngineError> {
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
        drift::collect(&self.setup.job.source, &results, &mut extension.drift).await?;

        let merge_started = Instant::now();
        self.stalls.begin(StallReason::Checkpoint);
        let watermark_ms = self.advance_watermark(&plan, &mut results, &mut extension.watermark);
        let outcome = self.merge(&plan, results, watermark_ms).await?;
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
        let mut register = batch::next_register(&self.register, outcome, next_plan)?;
        // Rows that the sink would reject are removed now, because committed output must be published in full.
        self.publisher.screen(&self.setup.job, self.setup.disk, &mut register, &self.stalls).await?;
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
        self.publish().await?;
        self.setup.probe.reach(Point::Published, batch).await?;

        // Sweeping follows the publication, because it may delete the staged output.
        self.sweep().await;
        self.remove_superseded_letters(batch).await;
        self.history.record(&self.register.stats, &self.setup.store).await;
        Ok(())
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
        let merging = Box::pin(early_merge.run(stalls));
        let running = async {
            let (results, merged) = tokio::join!(slots.run(work, stalls), merging);
            slots_done.cancel();
            (results, merged, started.elapsed())
        };

        let expects_output =
            has_frequent_batches(&self.setup.job) && !self.register.committed.outputs.is_empty();
        let publisher = &mut self.publisher;
        let preparing = async {
            if expects_output {
                publisher.prepare_screening(stalls).await;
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
            moved: BTreeMap::new(),
            tables: self.extension.absences.list_tables(),
            sends_keys: false,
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

    async fn load_state(&mut self) -> Result<(), EngineError> {
        let RegisterExtension { files, planned_files, legacy, .. } = self.extension.clone();
        // The next scan starts after the stored plan, if there is one.
        let index = planned_files.or(files);
        match self.enumerator.with_files(move |enumerator| enumerator.resume(index, legacy)).await? {
            Some(Err(error)) if error.is_absent() => return Err(EngineError::NoState(error)),
            resumed => resumed.transpose()?,
        };

        if self.extension.holds_watermark {
            self.enumerator.with_files(|enumerator| enumerator.keep_path_order()).await?;
        }

        let Some(mut operators) = StatefulOperators::new(&self.setup.job) else { return Ok(()) };
        operators.withholds_rows = self.extension.withholds_rows;
        let checkpoint = self.setup.job.checkpoint.clone();
        let committed = self.register.committed.clone();
        let shards = match blocking(move || ShardedState::load(operators, &checkpoint, &committed)).await? {
            Err(StateError::File(error)) if error.is_absent() => return Err(EngineError::NoState(error)),
            loaded => loaded?,
        };
        self.shards = Some(shards);
        Ok(())
    }

    async fn publish(&mut self) -> Result<(), EngineError> {
        let _publishing = Arc::clone(&self.publishing).lock_owned().await;
        if let Publisher::Kafka(sink) = &mut self.publisher {
            sink.legacy = self.extension.legacy;
        }
        self.publisher.publish(&self.register, &self.setup.store, &self.setup.probe, &self.stalls).await?;
        Box::pin(self.review_mirror()).await?;
        Box::pin(self.finish_publication()).await?;
        self.stalls.set_published(self.register.committed.batch);
        self.mirror_position();
        Ok(())
    }
}

// File I/O runs on blocking threads, so that it does not delay leases, heartbeats and connections.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, EngineError> {
    tokio::task::spawn_blocking(work).await.map_err(|error| EngineError::Thread(error.to_string()))
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
