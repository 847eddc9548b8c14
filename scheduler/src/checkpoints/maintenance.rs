//! Checkpoint maintenance on every master: garbage collection, repair and scrubbing.
//!
//! The loops are independent, so that a long repair delays no deletion that would make room for it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tepui_checkpoints::local::GARBAGE_GRACE;
use tepui_checkpoints::{FileId, Refusal};
use tokio::time::sleep;

use super::repair::{PassKind, report_fault};
use super::store::{CheckpointStore, RegistryCatalog};
use super::transfer::{OpenFile, read_next};

const COLLECT_INTERVAL: Duration = Duration::from_secs(1);
const REPAIR_INTERVAL: Duration = Duration::from_secs(2);
const PRESENCE_INTERVAL: Duration = Duration::from_mins(1);
/// Every live copy is read after a start, and then at this interval.
const SCRUB_INTERVAL: Duration = Duration::from_hours(24);
/// Pause after each chunk, which limits scrubbing to 25 MiB/s.
const SCRUB_PAUSE: Duration = Duration::from_millis(10);

impl CheckpointStore {
    /// Runs the loops. Never returns.
    pub(crate) async fn maintain(self: Arc<Self>) {
        tokio::join!(
            self.collect_periodically(),
            self.repair_periodically(),
            self.check_presence_periodically(),
            self.probe_periodically(),
            self.scrub_periodically()
        );
    }

    async fn collect_periodically(&self) {
        let mut was_failing = false;
        loop {
            let snapshot_bytes = self.replica.storage().snapshot_bytes.unwrap_or(0);
            self.local.disk().snapshot_bytes.store(snapshot_bytes, Ordering::Relaxed);

            let result = self.collect().await;
            if !was_failing && let Err(error) = &result {
                tracing::warn!(%error, "failed to delete released checkpoint files; retrying");
            }
            was_failing = result.is_err();
            sleep(COLLECT_INTERVAL).await;
        }
    }

    async fn collect(&self) -> Result<(), Refusal> {
        let collected =
            self.with_local(|local, catalog, now| Ok(local.collect(catalog, now, GARBAGE_GRACE)?)).await;

        // A registry that is being replayed lacks stores that exist.
        let unknown = self.with_local(|local, catalog, _| Ok(local.list_unknown(catalog))).await?;
        if !unknown.is_empty() && self.catch_up().await.is_ok() {
            self.with_local(move |local, current, now| Ok(local.collect_stores(&unknown, current, now)?))
                .await?;
        }
        collected
    }

    async fn repair_periodically(&self) {
        self.wait_for_stores().await;

        let mut was_failing = false;
        loop {
            let report = self.repair(&self.state.latest().registry, PassKind::Periodic).await;
            if !was_failing && let Some(error) = &report.failure {
                tracing::warn!(missing = report.missing, %error, "failed to repair checkpoint files; retrying");
            }
            was_failing = report.failure.is_some();
            sleep(REPAIR_INTERVAL).await;
        }
    }

    async fn check_presence_periodically(&self) {
        // It fails only when the runtime shuts down.
        while self.check_presence().await.is_ok() {
            sleep(PRESENCE_INTERVAL).await;
        }
    }

    async fn scrub_periodically(&self) {
        self.wait_for_stores().await;

        while let Ok(files) = self.with_local(|local, catalog, _| Ok(local.list_live(catalog))).await {
            for file in files {
                report_fault(&file, self.scrub(file.clone()).await);
            }
            sleep(SCRUB_INTERVAL).await;
        }
    }

    async fn scrub(&self, file: FileId) -> Result<(), Refusal> {
        let mut reader = self.with_local(move |local, _, _| local.read(&file).map(OpenFile::new)).await?;
        while let Some((_, rest)) = read_next(reader).await? {
            reader = rest;
            sleep(SCRUB_PAUSE).await;
        }
        Ok(())
    }

    /// Waits until the registry has a store and has caught up. A cluster without stores needs no read barrier.
    async fn wait_for_stores(&self) {
        while !RegistryCatalog(&self.state.latest().registry).has_stores() || self.catch_up().await.is_err() {
            sleep(COLLECT_INTERVAL).await;
        }
    }
}
