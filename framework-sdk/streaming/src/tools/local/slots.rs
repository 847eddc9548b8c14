//! The engine's `SlotExecutor` implementation for local mode: runs slots in this process, one at a time.

use crate::language::job::Job;
use crate::runtime::batch::slot::SlotRunner;
use crate::runtime::batch::{SlotFailure, SlotResult};
use crate::runtime::driver::{BatchWork, Point, Probe, SlotExecutor};
use crate::storage::Disk;
use crate::storage::stall::StallTracker;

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
}

impl<P: Probe> SlotExecutor for LocalSlots<P> {
    async fn run(&mut self, work: BatchWork, _: &StallTracker) -> Result<Vec<SlotResult>, SlotFailure> {
        let mut results = Vec::new();
        for mut task in work.tasks {
            task.attempt = uuid::Uuid::new_v4().to_string();
            let mut runner = self.runner.take().unwrap_or_else(|| SlotRunner::new(&self.job, self.disk));
            let handle = tokio::task::spawn_blocking(move || {
                let result = runner.run(&task);
                (runner, result)
            });
            let (runner, result) = handle.await.map_err(|error| SlotFailure::transient(error.to_string()))?;
            self.runner = Some(runner);

            results.push(result.inspect(|result| work.early_results.report(result))?);
            let stopped = self.probe.reach(Point::MidSlots, work.batch).await;
            stopped.map_err(|stopped| SlotFailure::transient(stopped.to_string()))?;
        }
        Ok(results)
    }
}
