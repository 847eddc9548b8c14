//! Merges slot results into the keyed state and closes windows. Only file I/O and exact arithmetic; the engine makes
//! the decisions.

use super::error::EngineError;
use crate::batch::{BatchOutcome, SlotResult};
use crate::files::Disk;
use crate::sink::files::FileSink;
use crate::state::ShardedState;

/// The parameters of one batch's merge.
pub(crate) struct Merger {
    pub(super) sink: FileSink,
    pub(super) disk: Disk,
    pub(super) batch: u64,
    pub(super) generation: u64,
    pub(super) watermark_ms: Option<i64>,
}

impl Merger {
    /// Merges the deltas of `results` into `shards`, closes the windows that have ended at the watermark, and stages
    /// their rows.
    pub(super) fn merge(
        &self,
        shards: &mut ShardedState,
        results: Vec<SlotResult>,
    ) -> Result<BatchOutcome, EngineError> {
        let mut deltas: Vec<_> =
            results.iter().filter_map(|result| Some((result.slot, result.delta.as_ref()?))).collect();
        deltas.sort_by_key(|(slot, _)| *slot);
        for (_, reference) in deltas {
            shards.add(reference)?;
        }
        let closed = shards.close(self.watermark_ms);
        let windows_closed = shards.aggregator().count_windows(&closed);
        let rows = shards.aggregator().rows(&closed)?;
        let closed_output = self.sink.stage(self.batch, self.generation, 0, &rows)?;
        let state = shards.save(self.disk, self.batch, self.generation)?;
        Ok(BatchOutcome { results, state, closed_output, windows_closed, watermark_ms: self.watermark_ms })
    }
}
