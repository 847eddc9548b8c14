//! Early merging: the driver merges the deltas of finished slots while the later slots of the batch still run.
//!
//! This changes only the driver's memory. If the batch fails, the engine stops and its successor reloads the state.

use tokio::sync::mpsc;

use super::blocking;
use crate::runtime::batch::SlotResult;
use crate::runtime::driver::EngineError;
use crate::storage::stall::{StallReason, StallTracker};
use crate::storage::state::ShardedState;

/// Takes the results of a batch's slots, in slot order. The default discards them.
#[derive(Clone, Debug, Default)]
pub(crate) struct EarlyResults(Option<mpsc::Sender<SlotResult>>);

impl EarlyResults {
    /// Starts to pass the results of `slots` slots to the returned receiver.
    pub(super) fn subscribe(&mut self, slots: usize) -> mpsc::Receiver<SlotResult> {
        let (sender, receiver) = mpsc::channel(slots.max(1));
        self.0 = Some(sender);
        receiver
    }

    pub(crate) fn report(&self, result: &SlotResult) {
        if let Some(sender) = &self.0 {
            // A result that is not taken now is merged at the end of the batch.
            let _ = sender.try_send(result.clone());
        }
    }
}

/// Merges deltas until the slots have ended. Returns the results of the first slots, without their merged deltas.
pub(super) async fn merge(
    state: &mut Option<ShardedState>,
    mut results: mpsc::Receiver<SlotResult>,
    stalls: &StallTracker,
) -> Result<Vec<SlotResult>, EngineError> {
    let mut merged = Vec::new();
    // The slots of a deduplicating job return rows, not deltas.
    let Some(mut shards) = state.take_if(|shards| shards.operators().deduplicator.is_none()) else {
        return Ok(merged);
    };

    // Deltas must be merged in slot order, which is input order.
    while let Some(mut result) = results.recv().await
        && result.slot as usize == merged.len()
    {
        if let Some(delta) = result.delta.take() {
            stalls.begin(StallReason::Checkpoint);
            shards = blocking(move || shards.add(&delta).map(|()| shards)).await??;
            stalls.set(StallReason::Checkpoint, None);
        }
        merged.push(result);
    }

    *state = Some(shards);
    Ok(merged)
}

/// Replaces the results of the merged slots. Even if the batch was run again, the attempts that were merged count.
pub(super) fn substitute(results: &mut [SlotResult], merged: &[SlotResult]) {
    for result in results {
        if let Some(merged) = merged.get(result.slot as usize) {
            result.clone_from(merged);
        }
    }
}
