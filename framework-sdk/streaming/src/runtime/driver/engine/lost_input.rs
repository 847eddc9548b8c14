//! Input that is lost after it was planned: a truncated Kafka partition, or an object that was archived.
//!
//! Such a plan cannot run as it was made. The engine drops it and recovers from its last commit, so that the next scan
//! stops the job or skips the input, as the job file says.

use tracing::warn;

use super::{Engine, SlotExecutor};
use crate::connectors::source::open_enumerator;
use crate::runtime::driver::EngineError;
use crate::storage::probe::Probe;
use crate::storage::register::{Plan, Register, RegisterStore};

impl<S: RegisterStore, X: SlotExecutor, P: Probe> Engine<S, X, P> {
    /// Returns whether the input of `plan` is lost, before or after its slots have run.
    pub(super) async fn has_lost_input(
        &mut self,
        plan: &Plan,
        has_failed: bool,
    ) -> Result<bool, EngineError> {
        let is_lost = self.enumerator.has_lost_input(plan, has_failed, &self.stalls).await;
        is_lost.map_err(|error| EngineError::Thread(error.to_string()))
    }

    pub(super) async fn drop_plan(&mut self, plan: &Plan) -> Result<(), EngineError> {
        warn!(batch = plan.batch, "planned input is no longer readable; planning the batch again");
        let mut register = Register { plan: None, ..self.register.clone() };
        let mut extension = self.extension.clone();
        self.enumerator.drop_plan(plan, &mut register, &mut extension);

        extension.planned_files = None;
        // Its slots may have written dead letters.
        extension.revisions.insert(plan.batch, self.setup.generation);
        self.write_extended(register, extension).await?;

        self.setup.job.revisions = self.extension.revisions.clone();
        self.enumerator = open_enumerator(&self.setup.job);
        self.shards = None;
        self.last_scan = None;
        Box::pin(self.recover()).await
    }
}
