//! Artifact maintenance on every master: garbage collection, repair of missing copies, and scrubbing.
//!
//! The three loops are independent, so that a long copy delays no deletion that would make room for it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use rand::seq::IndexedRandom;
use tepui_proto::artifact::ArtifactId;
use tokio::sync::watch;
use tokio::time::sleep;

use super::retention::{References, find_references, select_garbage};
use super::{ArtifactError, ArtifactStore, run_blocking};
use crate::replication::applied_state::AppliedState;

const SWEEP_INTERVAL: Duration = Duration::from_secs(3);
/// Maximum number of repairs after one sweep. They are chosen at random, so that lost artifacts starve no others.
const MAX_REPAIRS: usize = 64;
/// Every copy is read after a start, and then at this interval.
const SCRUB_INTERVAL: Duration = Duration::from_hours(24);
/// Pause after each chunk, which limits scrubbing to 25 MiB/s.
const SCRUB_PAUSE: Duration = Duration::from_millis(10);

impl ArtifactStore {
    /// Starts the loops, which run until the master stops.
    pub(crate) fn start_maintenance(self: &Arc<Self>, state: Arc<AppliedState>) {
        let store = self.clone();
        let (missing, to_repair) = watch::channel(Vec::new());
        self.spawn_loop(async move {
            loop {
                if let Err(error) = store.sweep(&state, &missing).await {
                    tracing::warn!(%error, "failed to collect unused artifacts");
                }
                sleep(SWEEP_INTERVAL).await;
            }
        });

        self.spawn_loop(self.clone().repair(to_repair));
        self.spawn_loop(self.clone().scrub());
    }

    fn spawn_loop(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.tracker.spawn(self.stop.clone().run_until_cancelled_owned(Box::pin(work)));
    }

    /// Renews the artifacts in use, reports those that are missing, and deletes the expired ones.
    async fn sweep(
        &self,
        state: &AppliedState,
        missing: &watch::Sender<Vec<ArtifactId>>,
    ) -> Result<(), ArtifactError> {
        self.disk.snapshot_bytes.store(self.replica.storage().snapshot_bytes.unwrap_or(0), Ordering::Relaxed);

        // The time is read before the barrier, so the registry has every reference that was committed by then.
        let start = Instant::now();
        let (count, _) = self.disk.measure();
        // An empty store needs no read barrier. After a fatal error, the registry no longer follows the log.
        let is_current =
            count > 0 && self.replica.wait_caught_up().await.is_ok() && state.fatal().borrow().is_none();

        let disk = self.disk.clone();
        let latest = state.latest();
        let (absent, ids) = run_blocking(move || {
            let ids = find_references(&latest.registry);
            Ok((disk.renew_all(&ids), ids))
        })
        .await?;
        self.missing.store(absent.len(), Ordering::Relaxed);
        missing.send_replace(absent);

        let disk = self.disk.clone();
        let references = References { ids, current_at: is_current.then_some(start) };
        let latest = state.latest();
        let garbage = run_blocking(move || {
            let stored = disk.list();
            if let Err(error) = disk.owners.prune(&stored) {
                tracing::warn!(%error, "failed to delete the owner of a deleted artifact");
            }

            let is_disk_low = disk.check_space(disk.limits.file_bytes).is_err();
            let mut garbage = select_garbage(&stored, &references, &disk.limits, is_disk_low);
            garbage.extend(disk.owners.select_garbage(&stored, &references, &disk.limits, &latest.registry));
            Ok(garbage)
        });

        let mut result = Ok(());
        for (id, used_at) in garbage.await? {
            let disk = self.disk.clone();
            // A copy that was used since its selection stays.
            match run_blocking(move || Ok(disk.remove_if(id, |copy| copy.used_at == used_at)?)).await {
                Ok(true) => tracing::info!(%id, "deleted an unused artifact"),
                Ok(false) => {}
                Err(error) => result = Err(error),
            }
        }
        result
    }

    async fn repair(self: Arc<Self>, mut missing: watch::Receiver<Vec<ArtifactId>>) {
        let mut reported = BTreeSet::new();
        while missing.changed().await.is_ok() {
            let ids = missing.borrow_and_update().clone();
            reported.retain(|id| ids.binary_search(id).is_ok());

            let chosen: Vec<_> = ids.sample(&mut rand::rng(), MAX_REPAIRS).copied().collect();
            for id in chosen {
                if let Err(error) = self.ensure_copy(id, None).await
                    && reported.insert(id)
                {
                    tracing::warn!(%id, %error, "failed to copy an artifact from the other masters; retrying");
                }
            }
        }
    }

    async fn scrub(self: Arc<Self>) {
        loop {
            for id in self.disk.list().into_keys() {
                if let Err(error @ ArtifactError::Disk(_)) = self.verify(id, Some(SCRUB_PAUSE)).await {
                    tracing::warn!(%id, %error, "failed to verify an artifact");
                }
                sleep(SCRUB_PAUSE).await;
            }
            sleep(SCRUB_INTERVAL).await;
        }
    }
}
