//! Input that is lost after it was planned: a truncated Kafka partition, or an object that was archived.
//!
//! Such a plan cannot run as it was made. The engine drops it and recovers from its last commit, so that the next scan
//! stops the job or skips the input, as the job file says.

use tracing::warn;

use super::{Engine, SlotExecutor, blocking};
use crate::connectors::source::{SplitEnumerator, files};
use crate::runtime::driver::EngineError;
use crate::storage::position::FilePosition;
use crate::storage::probe::Probe;
use crate::storage::register::{Plan, Register, RegisterStore};

impl<S: RegisterStore, X: SlotExecutor, P: Probe> Engine<S, X, P> {
    /// Returns whether the input of `plan` is lost, before or after its slots have run.
    pub(super) async fn has_lost_input(
        &mut self,
        plan: &Plan,
        has_failed: bool,
    ) -> Result<bool, EngineError> {
        if let SplitEnumerator::Kafka(kafka) = &mut self.enumerator {
            return Ok(Box::pin(kafka.is_truncated(plan, has_failed, &self.stalls)).await);
        }

        match self.setup.job.source.directory() {
            Some(dir) if dir.skips_archived && has_failed => {
                let dir = dir.clone();
                let ranges = plan.slots.concat();
                blocking(move || files::has_archived(&dir, &ranges)).await
            }
            _ => Ok(false),
        }
    }

    pub(super) async fn drop_plan(&mut self, plan: &Plan) -> Result<(), EngineError> {
        warn!(batch = plan.batch, "planned input is no longer readable; planning the batch again");
        let mut register = Register { plan: None, ..self.register.clone() };
        let mut extension = self.extension.clone();
        if matches!(self.enumerator, SplitEnumerator::Kafka(_)) {
            keep_offsets(&mut register, plan);
            extension.leader_epochs.commit();
            extension.end_offsets = extension.end_offsets.after_commit(false);
        }

        extension.planned_files = None;
        // Its slots may have written dead letters.
        extension.revisions.insert(plan.batch, self.setup.generation);
        self.write_extended(register, extension).await?;

        self.setup.job.revisions = self.extension.revisions.clone();
        self.enumerator = SplitEnumerator::new(&self.setup.job);
        self.shards = None;
        self.last_scan = None;
        Box::pin(self.recover()).await
    }
}

/// Keeps where the plan's partitions start and end. The start of a new job is resolved only once, and the end shows
/// what is lost.
fn keep_offsets(register: &mut Register, plan: &Plan) {
    for (name, after) in &plan.after {
        let first_range = plan.slots.iter().flatten().find(|range| range.file == *name);
        let offset = first_range.map_or(after.offset, |range| range.start);
        let position = &mut register.committed.position;
        let at = position.entry(name.clone()).or_insert(FilePosition { records: 0, ..after.clone() });

        at.offset = offset;
        at.size = after.size;
        at.done = offset == after.size;
    }
}
