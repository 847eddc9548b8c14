//! The engine's `SlotExecutor` implementation for local mode: runs slots in this process, one at a time.

use std::time::Duration;

use tepui_sdk::backoff::Backoff;

use crate::language::job::Job;
use crate::runtime::batch::slot::SlotRunner;
use crate::runtime::batch::{AttemptError, SlotFailure, SlotResult, SlotTask};
use crate::runtime::driver::{BatchWork, Point, Probe, SlotExecutor};
use crate::storage::Disk;
use crate::storage::stall::{StallReason, StallTracker};

const MIN_RETRY_DELAY: Duration = Duration::from_millis(20);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(2);

/// Runs slots on a thread of this process.
pub(crate) struct LocalSlots<P> {
    job: Job,
    disk: Disk,
    runner: Option<SlotRunner>,
    probe: P,
}

impl<P> LocalSlots<P> {
    pub(crate) fn new(job: &Job, disk: Disk, probe: P) -> Self {
        Self { job: job.clone(), disk, runner: None, probe }
    }

    /// Runs a slot, and again for as long as the schema registry stalls it.
    async fn run_slot(&mut self, task: &SlotTask, stalls: &StallTracker) -> Result<SlotResult, SlotFailure> {
        let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
        loop {
            let mut runner = self.runner.take().unwrap_or_else(|| SlotRunner::new(&self.job, self.disk));
            let task = task.clone();
            let handle = tokio::task::spawn_blocking(move || {
                let result = runner.attempt(&task);
                (runner, result)
            });
            let (runner, result) = handle.await.map_err(|error| SlotFailure::transient(error.to_string()))?;
            self.runner = Some(runner);

            match result {
                Ok(result) => return Ok(result),
                Err(AttemptError::Failed(failure)) => return Err(failure),
                Err(AttemptError::Stalled(reason)) => stalls.set(StallReason::Registry, Some(&reason)),
            }
            tokio::time::sleep(backoff.next(rand::random())).await;
        }
    }
}

impl<P: Probe> SlotExecutor for LocalSlots<P> {
    async fn run(&mut self, work: BatchWork, stalls: &StallTracker) -> Result<Vec<SlotResult>, SlotFailure> {
        let mut results = Vec::new();
        for mut task in work.tasks {
            task.attempt = uuid::Uuid::new_v4().to_string();
            let result = self.run_slot(&task, stalls).await;
            stalls.set(StallReason::Registry, None);

            results.push(result.inspect(|result| work.early_results.report(result))?);
            let stopped = self.probe.reach(Point::MidSlots, work.batch).await;
            stopped.map_err(|stopped| SlotFailure::transient(stopped.to_string()))?;
        }
        Ok(results)
    }
}
