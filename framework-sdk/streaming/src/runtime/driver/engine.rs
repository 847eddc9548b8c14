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
//!
//! The engine is the shell of the [`CommitProtocol`]. Features take part as `participants` or as `observers`.

mod absences;
mod batch_run;
mod change;
mod change_stream;
mod dead_letters;
mod drops;
mod early_merge;
mod hazards;
mod lost_input;
mod observers;
mod output;
mod participants;
mod planning;
mod reporting;
mod restore;
mod slot_run;
mod small_batches;
mod storage;
mod sweep;
mod termination;
#[cfg(test)]
mod tests;
mod waiting;
mod watermark;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};
use tracing::{info, warn};

use self::dead_letters::DeadLetterKeeper;
pub(crate) use self::early_merge::EarlyResults;
use self::observers::Observers;
use self::planning::Planner;
use self::sweep::SweepTimes;
use self::watermark::JobTime;
use super::error::EngineError;
use super::tail::TailBuffer;
use crate::connectors::sink::files::FileSink;
use crate::connectors::sink::{Publication, PublishRetry, Publisher, open_publisher};
use crate::connectors::source::{SplitEnumerator, open_enumerator};
use crate::language::job::{Correction, Job, Rules, Signature};
use crate::operators::StatefulOperators;
use crate::runtime::batch::{SlotFailure, SlotResult, SlotTask};
use crate::runtime::commit::CommitProtocol;
use crate::runtime::environment::DriverOptions;
use crate::storage::conditions::{Conditions, StallReason};
use crate::storage::probe::{Point, Probe};
use crate::storage::register::{JobState, Register, RegisterStore, Sections};
use crate::storage::state::{ShardedState, StateError};
use crate::storage::{Disk, shared_dirs};

const LAST_ERROR_TIMEOUT: Duration = Duration::from_secs(5);

/// The slots of one planned batch, to be run on any executor.
#[derive(Clone, Debug)]
pub(crate) struct BatchWork {
    pub(crate) batch: u64,
    /// The batch's scan has left input unread.
    pub(crate) has_backlog: bool,
    /// More executors could shorten the batch.
    pub(crate) is_parallel: bool,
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
        conditions: &Conditions,
    ) -> impl Future<Output = Result<Vec<SlotResult>, SlotFailure>> + Send;

    /// Returns a warning if some executors are unable to work.
    fn warning(&self) -> Option<String> {
        None
    }

    /// Returns how often an executor has disconnected or fallen silent.
    fn count_losses(&self) -> u64 {
        0
    }

    /// Returns how many standing executors are connected and respond, if slots run on executors.
    fn count_responsive(&self) -> Option<u64> {
        None
    }
}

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
    protocol: CommitProtocol,
    /// The signature of the job, while the register is still that of another job file.
    pending_change: Option<Signature>,
    enumerator: Box<dyn SplitEnumerator>,
    planner: Planner,
    time: JobTime,
    /// Keyed state, once loaded. `None` if the job does not aggregate.
    shards: Option<ShardedState>,
    sink: FileSink,
    publisher: Box<dyn Publisher>,
    /// Held during a publication.
    publishing: Arc<Mutex<()>>,
    sweeps: SweepTimes,
    dead_letters: DeadLetterKeeper,
    observers: Observers,
    conditions: Conditions,
    /// Those of the job under the rules of its position. Every commit repeats them.
    time_warnings: Vec<String>,
}

impl<S: RegisterStore, X: SlotExecutor, P: Probe> Engine<S, X, P> {
    pub(crate) fn new(setup: EngineSetup<S, X, P>) -> Self {
        let job = &setup.job;
        let conditions = Conditions::default();
        job.sink.location().retry_forever(conditions.clone());
        if let Some(dir) = job.source.directory() {
            dir.location().retry_forever(conditions.clone());
        }

        let sink = FileSink::new(job, setup.disk);
        Self {
            protocol: CommitProtocol::new(
                setup.generation,
                JobState::new(Register::new(job), Sections::default()),
            ),
            pending_change: None,
            enumerator: open_enumerator(job),
            planner: Planner::default(),
            time: JobTime::start(None, 0),
            shards: None,
            publisher: open_publisher(job, &sink, setup.disk),
            sink,
            publishing: Arc::default(),
            sweeps: SweepTimes::new(Instant::now()),
            dead_letters: DeadLetterKeeper::new(Instant::now()),
            observers: Observers::new(job),
            conditions,
            time_warnings: Vec::new(),
            setup,
        }
    }

    /// Makes the engine record its samples of committed rows in `tail`.
    pub(crate) fn set_tail(&mut self, tail: TailBuffer) {
        self.observers.tail.buffer = tail;
    }

    /// Runs until the input has ended or `source.until` is met, and everything is published. In publish-only mode, just
    /// publishes. Call [`Engine::claim`] first.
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
            self.restore_notes();
            self.report_error(error);
            let mut next = self.protocol.propose();
            if error.is_final() {
                next.sections_mut().tables.release();
            }
            match timeout(LAST_ERROR_TIMEOUT, Box::pin(self.write(next))).await {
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
        self.setup.probe.reach(Point::Claimed, self.protocol.committed.batch).await?;
        self.recover().await?;
        self.setup.probe.reach(Point::Recovered, self.protocol.committed.batch).await?;

        self.follow_schedule().await?;
        if !self.protocol.finished {
            return Box::pin(self.close_output()).await;
        }

        self.store_last_conditions().await?;
        self.sweep().await;
        for note in &self.protocol.sections.status.notes {
            info!(note, "note on the job");
        }
        if self.protocol.totals.dropped_late > 0 {
            warn!(
                late = self.protocol.totals.dropped_late,
                "the result is incomplete: late records are not in it"
            );
        }
        info!(batch = self.protocol.committed.batch, records = self.protocol.totals.records, "job finished");
        Ok(())
    }

    /// Checks that the job may use its directories, loads its state, and brings the sink up to the last commit.
    async fn recover(&mut self) -> Result<(), EngineError> {
        let mistake =
            self.setup.job.expression_error().or_else(|| self.setup.job.sink.spec().new_job_error());
        if let Some(error) = mistake
            && self.setup.job.rules.applies(Correction::StartupChecks)
        {
            return Err(SlotFailure::fatal(error).into());
        }
        Box::pin(self.observers.details.flush(&self.setup.store, self.protocol.finished)).await;

        self.conditions.begin_stall(StallReason::Checkpoint);
        let job = self.setup.job.clone();
        let owner = blocking(move || shared_dirs::acquire_checkpoint(&job)).await??;
        if owner != self.setup.job.name {
            return Err(EngineError::OtherOwner(owner));
        }

        // Restored rows may have been published before the first batch, by a stop.
        let has_restored_rows = self.protocol.sections.output.waiting_output.is_some();
        // A change may have dropped the first plan, and has then left a revision.
        let has_planned =
            self.protocol.plan.is_some() || !self.protocol.sections.definition.revisions.is_empty();
        if self.protocol.committed.batch == 0 && !has_planned && !has_restored_rows {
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
        for batch in [self.protocol.committed.batch, self.protocol.committed.batch + 1] {
            self.remove_superseded_letters(batch).await;
        }
        self.enumerator.resume(&self.protocol.sections.source);
        Box::pin(self.check_moved_dirs()).await?;
        self.check_rolled_output().await?;
        self.load_state().await?;
        self.conditions.set_stall(StallReason::Checkpoint, None);

        // The previous driver may have died between its commit and the publication. That output must be published
        // before the next commit replaces the list of its files.
        self.publish().await?;
        self.await_consent().await?;
        self.publisher.check_position(&self.protocol.view(), &self.conditions).await?;
        Box::pin(self.recover_tables()).await
    }

    async fn run_publish_only(&mut self) -> Result<(), EngineError> {
        Box::pin(self.realign_sink()).await?;
        Box::pin(self.apply_change()).await?;
        Box::pin(self.reset_watermark()).await?;
        self.publish().await?;
        Box::pin(self.close_output()).await
    }

    /// Publishes the rows that wait for a rolled file, before a job stops that will be resumed.
    async fn close_output(&mut self) -> Result<(), EngineError> {
        Box::pin(self.close_files()).await?;
        self.record_publication().await?;
        self.store_last_conditions().await?;
        info!(batch = self.protocol.committed.batch, "all committed output is published; stopping");
        Ok(())
    }

    /// Records in the register that the last batch is published, unless it already does.
    async fn record_publication(&mut self) -> Result<(), EngineError> {
        let Some(next) = self.protocol.propose_publication() else { return Ok(()) };
        self.write(next).await.map(drop)
    }

    pub(crate) fn register(&self) -> Register {
        self.protocol.view()
    }

    /// Returns the rules that the job's batches run under, once the register is claimed.
    pub(crate) fn rules(&self) -> Rules {
        self.setup.job.rules
    }

    pub(crate) fn conditions(&self) -> Conditions {
        self.conditions.clone()
    }

    async fn load_state(&mut self) -> Result<(), EngineError> {
        let source = &self.protocol.sections.source;
        // The next scan starts after the stored plan, if there is one.
        let index = source.planned_files.as_ref().or(source.files.as_ref()).cloned();
        match self.enumerator.with_files(move |enumerator| enumerator.resume(index)).await? {
            Some(Err(error)) if error.is_absent() => return Err(EngineError::NoState(error)),
            resumed => resumed.transpose()?,
        };

        if self.protocol.sections.time.holds_watermark {
            self.enumerator.with_files(|enumerator| enumerator.keep_path_order()).await?;
        }

        let Some(mut operators) = StatefulOperators::new(&self.setup.job) else { return Ok(()) };
        operators.withholds_rows = self.protocol.sections.output.withholds_rows;
        let checkpoint = self.setup.job.checkpoint.clone();
        let committed = self.protocol.committed.clone();
        let shards = match blocking(move || ShardedState::load(operators, &checkpoint, &committed)).await? {
            Err(StateError::File(error)) if error.is_absent() => return Err(EngineError::NoState(error)),
            loaded => loaded?,
        };
        self.shards = Some(shards);
        Ok(())
    }

    async fn publish(&mut self) -> Result<(), EngineError> {
        let _publishing = Arc::clone(&self.publishing).lock_owned().await;
        let register = self.protocol.view();
        let outflow = self.protocol.sections.output.outflow.as_ref();
        let batch =
            Publication { register: &register, outflow, notes: &self.setup.store, probe: &self.setup.probe };
        let mut retry = PublishRetry::new(&self.conditions);
        self.publisher.publish(&batch, &mut retry).await?;
        retry.finish();

        Box::pin(self.review_mirror(&register)).await?;
        Box::pin(self.finish_publication()).await?;
        self.protocol.on_published();
        self.conditions.set_published(self.protocol.committed.batch);
        self.enumerator.export_position(&self.protocol.committed.position);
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
