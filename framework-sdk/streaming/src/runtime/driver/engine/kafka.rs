//! The engine's part in a Kafka source: the stored end of a finite job, the leader epochs, and the consumer group
//! that mirrors the position.

use super::{Engine, MAX_ERROR_CHARS, SlotExecutor};
use crate::connectors::source::SplitEnumerator;
use crate::connectors::source::kafka::report_gap;
use crate::runtime::batch::SlotResult;
use crate::runtime::driver::EngineError;
use crate::runtime::receiver::find_wal_warning;
use crate::storage::probe::Probe;
use crate::storage::register::{EndOffsets, Register, RegisterExtension, RegisterStore};

impl<S: RegisterStore, X: SlotExecutor, P: Probe> Engine<S, X, P> {
    /// Gives the enumerator the end offsets and the leader epochs that an earlier driver has stored.
    pub(super) fn resume_offsets(&mut self) {
        let SplitEnumerator::Kafka(kafka) = &mut self.enumerator else { return };
        kafka.resume_epochs(self.extension.leader_epochs.latest().clone());
        if self.extension.end_offsets != EndOffsets::Open {
            kafka.keep_end();
        }
    }

    /// Puts the leader epochs of the last scan into `extension`, and reports what that scan skips.
    pub(super) fn accept_offsets(&mut self, extension: &mut RegisterExtension, has_plan: bool) {
        let SplitEnumerator::Kafka(kafka) = &mut self.enumerator else { return };
        extension.leader_epochs.plan(kafka.accept_scan(self.stalls.problems()));
        if !has_plan {
            extension.leader_epochs.commit();
        }
    }

    pub(super) fn report_deleted_offsets(&self, results: &[SlotResult]) {
        let deleted: u64 = results.iter().map(|result| result.deleted).sum();
        if deleted == 0 {
            return;
        }

        let problems = self.stalls.problems();
        match &self.enumerator {
            SplitEnumerator::Received(wals) => {
                wals.report_skipped(problems, &format!("{deleted} of a planned batch"))
            }
            _ => report_gap(problems, &self.setup.job.name, &format!("{deleted} planned offsets")),
        }
    }

    /// Call it after the last commit is published, so that a consumer that takes over from the group misses nothing.
    pub(super) fn mirror_position(&mut self) {
        if let SplitEnumerator::Kafka(kafka) = &mut self.enumerator {
            kafka.mirror_position(&self.register.committed.position);
        }
    }

    /// Returns the warning for the job's status.
    pub(super) fn find_warning(&self) -> Option<String> {
        let of_mirror = match &self.enumerator {
            SplitEnumerator::Kafka(kafka) => kafka.mirror().and_then(|mirror| mirror.warning()),
            _ => None,
        };
        self.combine_warnings(of_mirror)
    }

    /// Keeps the warnings of the mirror and of receivers current while no batch is committed.
    pub(super) async fn report_warnings(&mut self) -> Result<(), EngineError> {
        let has_mirror =
            matches!(&self.enumerator, SplitEnumerator::Kafka(kafka) if kafka.mirror().is_some());
        if !has_mirror
            && !matches!(self.enumerator, SplitEnumerator::Received(_))
            && self.register.warning.is_none()
        {
            return Ok(());
        }
        self.store_warning(self.find_warning()).await
    }

    /// Waits a short time for the last position to reach the group, and reports in the status if it does not.
    pub(super) async fn flush_mirror(&mut self) -> Result<(), EngineError> {
        let SplitEnumerator::Kafka(kafka) = &self.enumerator else { return Ok(()) };
        let Some(mirror) = kafka.mirror() else { return Ok(()) };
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
