//! The warning in a job's status, and the report of planned input that was deleted.

use super::{Engine, MAX_ERROR_CHARS, SlotExecutor};
use crate::runtime::batch::SlotResult;
use crate::runtime::driver::EngineError;
use crate::runtime::receiver::find_wal_warning;
use crate::storage::probe::Probe;
use crate::storage::register::{Register, RegisterStore};

impl<S: RegisterStore, X: SlotExecutor, P: Probe> Engine<S, X, P> {
    pub(super) fn report_deleted_offsets(&self, results: &[SlotResult]) {
        let deleted: u64 = results.iter().map(|result| result.deleted).sum();
        if deleted > 0 {
            self.enumerator.report_deleted(deleted, self.stalls.problems());
        }
    }

    /// Returns the warning for the job's status.
    pub(super) fn find_warning(&self) -> Option<String> {
        let of_mirror = self.enumerator.mirror().and_then(|mirror| mirror.warning());
        self.combine_warnings(of_mirror)
    }

    /// Keeps the warnings of the mirror and of receivers current while no batch is committed.
    pub(super) async fn report_warnings(&mut self) -> Result<(), EngineError> {
        let has_mirror = self.enumerator.mirror().is_some();
        if !has_mirror && !self.setup.job.source.has_receivers() && self.register.warning.is_none() {
            return Ok(());
        }
        self.store_warning(self.find_warning()).await
    }

    /// Waits a short time for the last position to reach the group, and reports in the status if it does not.
    pub(super) async fn flush_mirror(&mut self) -> Result<(), EngineError> {
        let Some(mirror) = self.enumerator.mirror() else { return Ok(()) };
        let of_mirror = mirror.flush().await;
        self.store_warning(self.combine_warnings(of_mirror)).await
    }

    fn combine_warnings(&self, of_mirror: Option<String>) -> Option<String> {
        let all =
            find_wal_warning(&self.setup.job).into_iter().chain(self.setup.slots.warning()).chain(of_mirror);
        let all = all.chain(self.dead_letters.find_warning());
        let text = all.reduce(|first, second| format!("{first}; {second}"))?;
        Some(text.chars().take(MAX_ERROR_CHARS).collect())
    }

    async fn store_warning(&mut self, warning: Option<String>) -> Result<(), EngineError> {
        if warning == self.register.warning {
            return Ok(());
        }
        Box::pin(self.write_register(Register { warning, ..self.register.clone() })).await.map(drop)
    }
}
