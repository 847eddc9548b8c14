//! Merges slot results into the keyed state and closes windows. Only file I/O and exact arithmetic; the engine makes
//! the decisions.

use super::error::EngineError;
use crate::batch::{Outcome, SlotDone};
use crate::files::Disk;
use crate::sink::files::FileSink;
use crate::state::Shards;

/// The parameters of one batch's merge.
pub(super) struct Merger {
    pub(super) sink: FileSink,
    pub(super) disk: Disk,
    pub(super) batch: u64,
    pub(super) generation: u64,
    pub(super) watermark_ms: Option<i64>,
}

impl Merger {
    /// Merges the deltas of `done` into `shards`, closes the windows that have ended at the watermark, and stages their
    /// rows.
    pub(super) fn merge(&self, shards: &mut Shards, done: Vec<SlotDone>) -> Result<Outcome, EngineError> {
        let mut deltas: Vec<_> =
            done.iter().filter_map(|answer| Some((answer.slot, answer.delta.as_ref()?))).collect();
        deltas.sort_by_key(|(slot, _)| *slot);
        for (_, reference) in deltas {
            shards.add(reference)?;
        }
        let closed = shards.close(self.watermark_ms);
        let windows_closed = shards.aggregator().count_windows(&closed);
        let rows = shards.aggregator().rows(&closed)?;
        let closed_output = self.sink.stage(self.batch, self.generation, 0, &rows)?;
        let state = shards.save(self.disk, self.batch, self.generation)?;
        Ok(Outcome { done, state, closed_output, windows_closed, watermark_ms: self.watermark_ms })
    }
}
