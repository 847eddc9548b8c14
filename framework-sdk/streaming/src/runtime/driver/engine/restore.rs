//! The engine's work after a restore of the masters, when its register is older than its source and its sink.

use tracing::{info, warn};

use super::{Engine, SlotExecutor, blocking};
use crate::connectors::sink::rolling::repair_from_copies;
use crate::connectors::sink::webhook::GENERATIONS_PER_RESTORE;
use crate::language::job::{Input, Job};
use crate::runtime::driver::EngineError;
use crate::runtime::probe::Probe;
use crate::storage::Disk;
use crate::storage::register::{Register, RegisterExtension, RegisterStore};

/// Prepares a register that `generation` is about to claim, if a former cluster has written it.
pub(super) async fn adopt_restored(
    job: &Job,
    disk: Disk,
    generation: u64,
    register: &mut Register,
    extension: &mut RegisterExtension,
) -> Result<(), EngineError> {
    if register.generation == 0 || is_same_cluster(register.generation, generation) {
        return Ok(());
    }
    info!(batch = register.committed.batch, "resuming from the state of a former cluster");

    // The planned WALs may be gone. Skipping them would count their requests as read, so that no sender could repeat
    // them. The next scan finds those that still exist.
    let drops_plan = matches!(job.source.input, Input::Received(_)) && register.plan.is_some();
    if drops_plan {
        register.plan = None;
    }
    // The batch gets other dead letters, or the same under other names.
    if drops_plan || (job.checkpoint.is_in_cluster() && register.committed.batch > 0) {
        extension.revisions.insert(register.committed.batch + 1, generation);
    }

    // A savepoint needs the waiting rows, even if no batch follows.
    if let Some(waiting) = extension.waiting_output.clone() {
        let job = job.clone();
        if let Err(error) = blocking(move || repair_from_copies(&job, disk, &waiting)).await? {
            warn!(%error, "failed to restore the waiting rows");
        }
    }
    Ok(())
}

impl<S: RegisterStore, X: SlotExecutor, P: Probe> Engine<S, X, P> {
    /// Realigns the sink, if an operator of this cluster has asked for that and no earlier driver has begun it.
    pub(super) async fn realign_sink(&mut self) -> Result<(), EngineError> {
        let Some(request) = self.setup.options.realignment else { return Ok(()) };
        if self.extension.realignment == Some(request) || !is_same_cluster(request, self.setup.generation) {
            return Ok(());
        }

        // Sinks are not fenced, so only one driver may act on a request. If it dies, its successor stops as before.
        let extension = RegisterExtension { realignment: Some(request), ..self.extension.clone() };
        self.write_extended(self.register.clone(), extension).await?;
        self.publisher.realign(&self.setup.job, self.setup.disk, &self.register, &self.stalls).await
    }
}

fn is_same_cluster(generation: u64, other: u64) -> bool {
    generation / GENERATIONS_PER_RESTORE == other / GENERATIONS_PER_RESTORE
}
