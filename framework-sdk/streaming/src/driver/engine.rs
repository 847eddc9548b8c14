//! The driver's engine: runs batches in sequence and commits each with one compare-and-set.
//!
//! ```text
//! claim ─▶ recover ─▶ plan ─▶ run slots ─▶ merge, stage ─▶ commit N, plan N+1 ─▶ publish ─▶ sweep ─┐
//!                               ▲                                                                 │
//!                               └───────────────────────── pace ◀─────────────────────────────────┘
//! ```
//!
//! All its state is in the register or derived from it, and it never publishes output before the register commits it.
//! It has no knowledge of sockets or masters: the register, the executors and the probe are injected.

use std::collections::BTreeSet;
use std::future::Future;
use std::io::ErrorKind;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use super::error::EngineError;
use super::history::BatchHistory;
use super::merge::Merger;
use super::publisher::Publisher;
use crate::batch::{self, BatchOutcome, SlotFailure, SlotResult, SlotTask, backpressure, plan_next};
use crate::environment::DriverOptions;
use crate::files::Disk;
use crate::job::{Input, Job};
use crate::names;
use crate::ops::{Aggregator, watermark_event_ms, watermark_ms};
use crate::probe::{Point, Probe};
use crate::register::{
    self, BatchStats, CasOutcome, DriverAddress, Plan, Register, RegisterStore, StateRefs, StoreError,
};
use crate::savepoint::{Savepoint, SavepointError};
use crate::shared_dirs;
use crate::sink::files::FileSink;
use crate::source::{self, Scan, ScanLimits, SourceError, SplitEnumerator};
use crate::stall::{StallReason, StallTracker};
use crate::state::{ShardedState, StateError};

/// Maximum number of attempts to claim a register that is being written concurrently.
const MAX_CLAIM_ATTEMPTS: u32 = 100;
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
    enumerator: SplitEnumerator,
    /// Keyed state, once loaded. `None` if the job does not aggregate.
    shards: Option<ShardedState>,
    register: Register,
    version: u64,
    /// Files that the register's last encoding refers to.
    spilled: Vec<String>,
    history: BatchHistory,
    stalls: StallTracker,
    /// How late the current batch started, in milliseconds.
    delay_ms: u64,
}

impl<S: RegisterStore, X: SlotExecutor, P: Probe> Engine<S, X, P> {
    pub(crate) fn new(setup: EngineSetup<S, X, P>) -> Self {
        let job = &setup.job;
        let sink = FileSink::new(job, setup.disk);
        Self {
            publisher: Publisher::new(job, &sink, setup.disk),
            sink,
            enumerator: SplitEnumerator::new(job),
            shards: None,
            register: Register::new(job),
            version: 0,
            spilled: Vec::new(),
            history: BatchHistory::default(),
            stalls: StallTracker::default(),
            delay_ms: 0,
            setup,
        }
    }

    /// Claims the register for this driver, which fences older generations. Returns whether the job has already
    /// finished.
    ///
    /// # Errors
    /// If a newer generation exists, or the register belongs to another job.
    pub(crate) async fn claim(&mut self) -> Result<bool, EngineError> {
        let (sink, disk, dir) = (self.sink.clone(), self.setup.disk, self.setup.job.checkpoint.state_dir());
        blocking(move || {
            sink.prepare()?;
            disk.prepare(&dir)
        })
        .await??;
        for _ in 0..MAX_CLAIM_ATTEMPTS {
            let (version, mut register) = match self.setup.store.get().await? {
                None => (0, self.initial_register().await?),
                Some(found) => (found.version, self.decode(found.value).await?),
            };
            let own_generation = self.setup.generation;
            if register.generation > own_generation {
                return Err(EngineError::Fenced { mine: own_generation, current: register.generation });
            }
            register.generation = own_generation;
            (register.trouble, register.warning) = (None, None);
            register.guarantee = Some(self.setup.job.guarantee().to_string());
            let kind = match self.setup.job.source.input {
                Input::Files(_) => "files",
                Input::Kafka(_) => "kafka",
                Input::Generator(_) => "generator",
                Input::Received(_) => "receivers",
            };
            register.source_kind = Some(kind.to_owned());
            register.driver = match self.setup.address.clone() {
                Some(address) => {
                    let mark = self.write_sentinels(&register).await?;
                    Some(DriverAddress { address, generation: own_generation, mark })
                }
                None => None,
            };
            let (bytes, spilled) = self.encode(&register).await?;
            match self.setup.store.cas(version, bytes).await? {
                CasOutcome::Ok { version } => {
                    info!(generation = own_generation, batch = register.committed.batch, "register claimed");
                    self.set_register(register, version, spilled);
                    return Ok(self.register.finished);
                }
                CasOutcome::Conflict { version } => {
                    debug!(version, "register changed while it was being claimed")
                }
                CasOutcome::Fenced { generation } => {
                    return Err(EngineError::Fenced { mine: own_generation, current: generation });
                }
            }
        }
        Err(StoreError("failed to claim it: too many concurrent writes".to_owned()).into())
    }

    // This takes effect only when the register is created, which happens once. So a savepoint is never restored twice.
    async fn initial_register(&self) -> Result<Register, EngineError> {
        let (job, generation, disk) = (self.setup.job.clone(), self.setup.generation, self.setup.disk);
        let Some(savepoint) = self.setup.options.savepoint.clone() else {
            return Ok(Register::initial(&job));
        };
        Ok(blocking(move || Savepoint::open(&savepoint)?.restore(&job, generation, disk)).await??)
    }

    /// Writes the sentinel files by which executors verify the shared directories. A driver that runs no batches needs
    /// none.
    async fn write_sentinels(&self, register: &Register) -> Result<Option<String>, EngineError> {
        if register.finished || self.setup.options.publish_only {
            return Ok(None);
        }
        let (job, disk, generation) = (self.setup.job.clone(), self.setup.disk, self.setup.generation);
        let batch = register.committed.batch;
        Ok(Some(blocking(move || shared_dirs::write_sentinels(&job, disk, batch, generation)).await??))
    }

    /// Runs until the input has ended and everything is published. In publish-only mode, just publishes. Call
    /// [`Engine::claim`] first.
    ///
    /// # Errors
    /// Any error that makes it impossible or unsafe to continue. If an operator must fix it, it is also stored in the
    /// register.
    pub(crate) async fn run(&mut self) -> Result<(), EngineError> {
        let result = if self.setup.options.publish_only {
            self.run_publish_only().await
        } else {
            self.run_batches().await
        };
        // Unreadable state may be readable on another agent, but operators should still see the error.
        if let Err(error) = &result
            && (error.is_final() || matches!(error, EngineError::State(_)))
        {
            let last_error = Some(error.to_string().chars().take(MAX_ERROR_CHARS).collect());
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
        self.stalls.begin(StallReason::Checkpoint);
        let job = self.setup.job.clone();
        let owner = blocking(move || shared_dirs::claim_owner(&job)).await??;
        if owner != self.setup.job.name {
            return Err(EngineError::OtherOwner(owner));
        }
        if self.register.committed.batch == 0 && self.register.plan.is_none() {
            // No slot of this job has run, so any batch files belong to another job, possibly a namesake on another
            // cluster.
            let job = self.setup.job.clone();
            if let Some(dir) = blocking(move || shared_dirs::find_used_dir(&job)).await?? {
                return Err(EngineError::Used(dir));
            }
        }
        self.load_state().await?;
        self.stalls.set(StallReason::Checkpoint, None);
        self.publish().await?;
        self.setup.probe.reach(Point::Recovered, self.register.committed.batch).await?;
        let mut due = Instant::now();
        while !self.register.finished {
            let started = Instant::now();
            self.delay_ms = millis(started.saturating_duration_since(due));
            match self.register.plan.clone() {
                Some(plan) => self.run_batch(plan).await?,
                None => self.plan_first().await?,
            }
            due = started + self.batch_interval();
            if !self.register.finished {
                tokio::time::sleep_until(due).await;
            }
        }
        self.sweep().await;
        info!(batch = self.register.committed.batch, records = self.register.totals.records, "job finished");
        Ok(())
    }

    async fn run_publish_only(&mut self) -> Result<(), EngineError> {
        self.publish().await?;
        self.mark_published().await?;
        info!(batch = self.register.committed.batch, "all committed output is published; stopping");
        Ok(())
    }

    /// Records in the register that the last batch is published, unless it already does.
    async fn mark_published(&mut self) -> Result<(), EngineError> {
        if self.register.published || self.register.committed.batch == 0 {
            return Ok(());
        }
        self.write_register(Register { published: true, ..self.register.clone() }).await.map(drop)
    }

    pub(crate) fn register(&self) -> &Register {
        &self.register
    }

    pub(crate) fn stalls(&self) -> StallTracker {
        self.stalls.clone()
    }

    // The first plan runs immediately. Without input, the source is polled once per interval.
    fn batch_interval(&self) -> Duration {
        let is_first_plan = self.register.plan.as_ref().is_some_and(|plan| plan.batch == 1);
        if is_first_plan { Duration::ZERO } else { self.setup.job.batch.interval }
    }

    async fn plan_first(&mut self) -> Result<(), EngineError> {
        let limits = self.scan_limits();
        let is_first_batch = self.register.committed.batch == 0;
        let scan = match self.enumerator.scan(&self.register.committed.position, limits, &self.stalls).await {
            // Later, a missing directory may be a mount that comes back. At the start it is a configuration error.
            Err(SourceError::Io { file, source })
                if is_first_batch && source.kind() == ErrorKind::NotFound =>
            {
                return Err(SourceError::Absent { path: file }.into());
            }
            scan => scan?,
        };
        self.check_source(&scan)?;
        let Some(plan) = self.plan(self.register.committed.batch + 1, &scan) else {
            return self.mark_published().await;
        };
        let (source, unread_bytes) = (scan.source, scan.unread_bytes);
        let planned = Register { plan: Some(plan), source, unread_bytes, ..self.register.clone() };
        self.write_register(planned).await.map(drop)
    }

    /// Rejects a source that was replaced, since positions are meaningless in a different source.
    fn check_source(&self, scan: &Scan) -> Result<(), SourceError> {
        let known = self.register.source.as_ref().zip(scan.source.as_ref());
        if known.is_some_and(|(old, new)| old != new) {
            let detail = "it was deleted and recreated under the same name".to_owned();
            return Err(SourceError::Changed { file: "the topic".to_owned(), detail });
        }
        Ok(())
    }

    fn plan(&self, batch: u64, scan: &Scan) -> Option<Plan> {
        let job = &self.setup.job;
        plan_next(batch, scan, job.slots, job.source.finite, now_ms())
    }

    async fn run_batch(&mut self, plan: Plan) -> Result<(), EngineError> {
        let batch = plan.batch;
        self.setup.probe.reach(Point::Planned, batch).await?;
        let started = Instant::now();
        let next_position = self.register.planned_position();
        let work = self.batch_work(&plan);
        // Scan the input of the next batch while this one runs.
        let (limits, enumerator, stalls) = (self.scan_limits(), &mut self.enumerator, &self.stalls);
        let slots_done = CancellationToken::new();
        let scanning = async {
            let scan = if plan.end_of_input {
                Scan::default()
            } else {
                enumerator.scan(&next_position, limits, stalls).await?
            };
            slots_done.run_until_cancelled(Box::pin(enumerator.watch_availability(stalls))).await;
            stalls.set(StallReason::Source, scan.stall_reason.as_deref());
            Ok::<_, SourceError>(scan)
        };
        let slots = &mut self.setup.slots;
        let running = async {
            let results = slots.run(work, stalls).await;
            slots_done.cancel();
            (results, started.elapsed())
        };
        let (scan, (results, slot_time)) = tokio::join!(scanning, running);
        let results = match results {
            Ok(results) => results,
            Err(failure) => return Err(self.classify_slot_failure(&plan, failure).await),
        };
        let scan = scan?;
        self.check_source(&scan)?;
        let sum = |of: fn(&SlotResult) -> u64| results.iter().map(of).sum();
        self.enumerator.update_estimates(sum(|result| result.records), sum(|result| result.bytes));
        batch::validate_results(&plan, &results)?;
        let merging = Instant::now();
        self.stalls.begin(StallReason::Checkpoint);
        let outcome = self.merge(&plan, results).await?;
        self.stalls.set(StallReason::Checkpoint, None);
        // Excludes the time spent scanning the next batch's input.
        let ms = millis(slot_time + merging.elapsed());
        let next = if plan.end_of_input { None } else { self.plan(batch + 1, &scan) };
        let mut register = batch::next_register(&self.register, outcome, next)?;
        register.unread_bytes = scan.unread_bytes;
        let (records, delay_ms) = (plan.records, self.delay_ms);
        let stats = BatchStats { records, ms, delay_ms, ..register.batch_stats(now_ms()) };
        register.push_stats(stats);
        register.limit_records =
            backpressure::next_limit(&self.setup.job, register.limit_records, &register.stats);
        register.warning =
            self.setup.slots.warning().map(|text| text.chars().take(MAX_ERROR_CHARS).collect());
        self.setup.probe.reach(Point::BeforeCommit, batch).await?;
        let commit_ms = self.write_register(register).await?;
        // The commit latency is known only now, so it reaches the register with the next write.
        if let Some(stats) = self.register.stats.last_mut() {
            (stats.commit_ms, stats.at) = (commit_ms, now_ms());
        }
        debug!(batch, records = plan.records, ms, commit_ms, "batch committed");
        self.setup.probe.reach(Point::Committed, batch).await?;
        self.publish().await?;
        self.setup.probe.reach(Point::Published, batch).await?;
        self.sweep().await;
        self.history.record(&self.register.stats, &self.setup.store).await;
        Ok(())
    }

    /// Classifies a slot failure. A slot cannot tell a deleted file from one that only its host cannot see. If the
    /// driver cannot see it either, the error is permanent.
    async fn classify_slot_failure(&self, plan: &Plan, failure: SlotFailure) -> EngineError {
        let Input::Files(dir) = &self.setup.job.source.input else { return failure.into() };
        if !failure.transient {
            return failure.into();
        }
        let (dir, slots) = (dir.path.clone(), plan.slots.clone());
        match blocking(move || source::find_deleted(&dir, slots.iter().flatten())).await {
            Ok(Some(file)) => SourceError::Missing { file }.into(),
            _ => failure.into(),
        }
    }

    fn batch_work(&self, plan: &Plan) -> BatchWork {
        let plan_hash = plan.hash();
        let task = |(slot, ranges): (usize, &Vec<_>)| SlotTask {
            generation: self.setup.generation,
            batch: plan.batch,
            plan_hash: plan_hash.clone(),
            slot: u32::try_from(slot).unwrap_or(u32::MAX),
            attempt: String::new(),
            ranges: ranges.clone(),
            batch_time_ms: Some(plan.batch_time_ms),
            watermark_ms: self.register.committed.watermark_ms,
        };
        BatchWork { batch: plan.batch, tasks: plan.slots.iter().enumerate().map(task).collect() }
    }

    async fn merge(&mut self, plan: &Plan, results: Vec<SlotResult>) -> Result<BatchOutcome, EngineError> {
        let committed = &self.register.committed;
        let max_event_ms =
            results.iter().map(|result| result.max_event_ms).max().flatten().max(committed.max_event_ms);
        let event_ms = watermark_event_ms(
            &self.setup.job,
            &batch::position_after(&self.register, &results),
            max_event_ms,
        );
        let watermark_ms =
            committed.watermark_ms.max(watermark_ms(&self.setup.job, event_ms, plan.end_of_input));
        let Some(mut shards) = self.shards.take() else {
            let state = StateRefs::default();
            return Ok(BatchOutcome { results, state, closed_output: None, windows_closed: 0, watermark_ms });
        };
        let merger = Merger {
            sink: self.sink.clone(),
            disk: self.setup.disk,
            batch: plan.batch,
            generation: self.setup.generation,
            watermark_ms,
        };
        let (outcome, shards) = blocking(move || (merger.merge(&mut shards, results), shards)).await?;
        self.shards = Some(shards);
        outcome
    }

    /// Writes the register and returns the latency in milliseconds.
    async fn write_register(&mut self, register: Register) -> Result<u64, EngineError> {
        let (bytes, spilled) = self.encode(&register).await?;
        let started = Instant::now();
        let version = match self.setup.store.cas(self.version, bytes.clone()).await? {
            CasOutcome::Ok { version } => version,
            CasOutcome::Fenced { generation } => {
                return Err(EngineError::Fenced { mine: self.setup.generation, current: generation });
            }
            CasOutcome::Conflict { version } => match self.setup.store.get().await? {
                // The register holds exactly these bytes, so an earlier attempt of this write was applied.
                Some(found) if found.value == bytes => found.version,
                _ => return Err(EngineError::Superseded { version }),
            },
        };
        self.set_register(register, version, spilled);
        Ok(millis(started.elapsed()))
    }

    fn set_register(&mut self, register: Register, version: u64, spilled: Vec<String>) {
        self.register = register;
        self.version = version;
        self.spilled = spilled;
    }

    async fn load_state(&mut self) -> Result<(), EngineError> {
        let Some(aggregator) = Aggregator::new(&self.setup.job) else { return Ok(()) };
        let (checkpoint, committed) = (self.setup.job.checkpoint.clone(), self.register.committed.clone());
        self.shards =
            Some(match blocking(move || ShardedState::load(aggregator, &checkpoint, &committed)).await? {
                Err(StateError::File(error)) if error.is_absent() => return Err(EngineError::NoState(error)),
                loaded => loaded?,
            });
        Ok(())
    }

    async fn publish(&mut self) -> Result<(), EngineError> {
        self.publisher.publish(&self.register, &self.setup.store, &self.setup.probe, &self.stalls).await
    }

    // Staged files can be removed two commits after their batch, and all of them once the job has finished.
    async fn sweep(&mut self) {
        let committed = &self.register.committed;
        let batch = if self.register.finished { committed.batch } else { committed.batch.saturating_sub(2) };
        let driver = self.register.driver.as_ref().filter(|_| !self.register.finished);
        let keep: BTreeSet<String> = committed
            .state
            .names()
            .chain(self.spilled.iter().map(String::as_str))
            .chain(driver.and_then(|driver| driver.mark.as_deref()))
            .map(str::to_owned)
            .collect();
        let (staging, state) = (self.sink.staging().to_owned(), self.setup.job.checkpoint.state_dir());
        let generation = self.setup.generation;
        let swept = blocking(move || {
            let staged = names::sweep(&staging, batch, generation, &keep)?;
            Ok::<_, EngineError>(staged + names::sweep(&state, batch, generation, &keep)?)
        });
        match swept.await {
            Ok(Ok(0)) => {}
            Ok(Ok(count)) => debug!(count, "removed orphaned files"),
            Ok(Err(error)) | Err(error) => warn!(%error, "failed to remove orphaned files"),
        }
    }

    fn scan_limits(&self) -> ScanLimits {
        let batch = &self.setup.job.batch;
        let records = if self.setup.job.back_pressure.enabled {
            self.register.limit_records
        } else {
            batch.max_records
        };
        ScanLimits { records: records.clamp(1, batch.max_records), bytes: batch.max_bytes }
    }

    async fn encode(&self, register: &Register) -> Result<(Vec<u8>, Vec<String>), EngineError> {
        let (register, disk) = (register.clone(), self.setup.disk);
        let dir = self.setup.job.checkpoint.state_dir();
        let (batch, generation) = (register.committed.batch, self.setup.generation);
        let encoded = blocking(move || {
            let mut names = Vec::new();
            let bytes = register::encode(&register, disk, &dir, || {
                names.push(names::unique(batch, generation, "register"));
                names.last().cloned().unwrap_or_default()
            })?;
            Ok::<_, EngineError>((bytes, names))
        });
        encoded.await?
    }

    async fn decode(&self, bytes: Vec<u8>) -> Result<Register, EngineError> {
        let dir = self.setup.job.checkpoint.state_dir();
        let mut register = blocking(move || register::decode(&bytes, &dir)).await??;
        let own_hash = self.setup.job.topology_hash();
        if register.job != self.setup.job.name {
            return Err(EngineError::OtherJob(register.job));
        }
        if !self.setup.job.can_resume(&register.topology_hash) {
            return Err(EngineError::OtherTopology { found: register.topology_hash, mine: own_hash });
        }
        register.topology_hash = own_hash;
        let savepoint = &self.setup.options.savepoint;
        if savepoint.is_some() && *savepoint != register.from {
            return Err(SavepointError::HasPosition(register.job).into());
        }
        Ok(register)
    }
}

// File I/O runs on blocking threads, so that it does not delay leases, heartbeats and connections.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, EngineError> {
    tokio::task::spawn_blocking(work).await.map_err(|error| EngineError::Thread(error.to_string()))
}

fn now_ms() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
