//! The schemas of a slot's messages, and what happens to a slot for which the registry is unavailable.
//!
//! Such an attempt ends as stalled, which is not a failure: the driver shows the reason and starts another one later.
//! A slot that waited instead would occupy its executor, also after its driver is gone.

use std::sync::Mutex;

use tepui_std_ext::sync::lock;

use super::held_slot::{AttemptOutcome, HoldBudget};
use super::slot::SlotRunner;
use super::task::{SlotFailure, SlotTask};
use crate::connectors::registry::{MessagePart, SchemaCache, SchemaId};
use crate::language::job::Job;

/// Why an attempt at a slot has no result.
#[derive(Debug)]
pub(crate) enum AttemptError {
    Failed(SlotFailure),
    /// It needs a schema or a lookup table that is not available at present, for this reason.
    Stalled(String),
    /// Python has crashed or hung or, unless the failure is transient, cannot load the job's file on this host.
    PythonFailed(SlotFailure),
}

/// The schemas that one runner has fetched.
pub(super) struct SlotSchemas {
    /// `None` unless the source is Kafka.
    pub(super) cache: Option<SchemaCache>,
    missing: Mutex<Option<MissingSchema>>,
}

/// The schema that has stalled the last attempt.
struct MissingSchema {
    batch: u64,
    slot: u32,
    part: MessagePart,
    id: SchemaId,
    /// The message that needs it.
    location: String,
}

impl SlotSchemas {
    pub(super) fn new(job: &Job) -> Self {
        let cache = job.source.kafka().map(|topic| SchemaCache::new(&topic.decoding).with_rules(job.rules));
        Self { cache, missing: Mutex::new(None) }
    }

    /// Marks the running attempt as stalled, and returns the failure that ends it.
    pub(super) fn stall(
        &self,
        task: &SlotTask,
        part: MessagePart,
        id: SchemaId,
        location: String,
        reason: &str,
    ) -> SlotFailure {
        let failure = SlotFailure::transient(format!("{location}: {reason}"));
        *lock(&self.missing) = Some(MissingSchema { batch: task.batch, slot: task.slot, part, id, location });
        failure
    }

    /// Returns why `task` would stall again, which saves reading its messages.
    fn find_stall(&self, task: &SlotTask) -> Option<String> {
        let missing = lock(&self.missing)
            .take()
            .filter(|missing| missing.batch == task.batch && missing.slot == task.slot)?;
        let reason = self.cache.as_ref()?.find_stall(missing.part, missing.id)?;
        let reason = format!("{}: {reason}", missing.location);
        *lock(&self.missing) = Some(missing);
        Some(reason)
    }
}

impl SlotRunner {
    /// Like [`Self::start`], but tells a stall from a failure.
    pub(crate) fn attempt(
        &mut self,
        task: &SlotTask,
        budget: &HoldBudget,
    ) -> Result<AttemptOutcome, AttemptError> {
        if let Some(reason) = self.schemas.find_stall(task) {
            return Err(AttemptError::Stalled(reason));
        }

        let failure = match self.start(task, budget) {
            Ok(outcome) => return Ok(outcome),
            Err(failure) => failure,
        };
        if self.python.as_ref().is_some_and(|python| python.take_fault()) {
            return Err(AttemptError::PythonFailed(failure));
        }
        if std::mem::take(&mut self.awaits_table) || lock(&self.schemas.missing).is_some() {
            return Err(AttemptError::Stalled(failure.message));
        }

        // A wrong schema may be the cause, and the executor may outlive the registry's repair.
        if let Some(cache) = &self.schemas.cache {
            cache.clear();
        }
        Err(AttemptError::Failed(failure))
    }
}
