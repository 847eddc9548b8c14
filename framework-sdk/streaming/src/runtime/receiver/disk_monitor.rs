//! Disk monitor: runs the operations on a receiver's WAL store, and ends the wait for them if the disk is broken.
//!
//! An operation that is slow or fails only starts probes, of this disk and of a few others. Those decide, because the
//! time of an operation also depends on its size. An abandoned one may still take effect, but is not acknowledged.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::join_all;
use tokio::sync::{Mutex, Notify, Semaphore, watch};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tracing::{debug, info, warn};

use crate::storage::wal::client::WalClient;
use crate::storage::wal::health::{DiskState, PROBE_ROUND, ProbeHistory, ProbeOutcome};
use crate::storage::wal::store::{WalStore, WalStoreError};

/// Maximum number of threads that a hung disk can block.
const MAX_OPERATIONS: usize = 64;
/// Maximum number of other disks that this one is compared with.
const MAX_PEERS: usize = 4;
/// A disk is better than one that is slow only if its probe takes less than this.
const PROMPT_TIMEOUT: Duration = Duration::from_millis(250);

/// The gate to one WAL store.
pub(super) struct DiskMonitor {
    /// For the calls that do not wait for the disk.
    pub(super) store: Arc<WalStore>,
    state: watch::Sender<DiskState>,
    suspicion: Notify,
    threads: Arc<Semaphore>,
    probing: Arc<Mutex<()>>,
    /// Each write that may add a WAL holds a clone.
    additions: Arc<()>,
}

impl DiskMonitor {
    pub(super) fn new(store: Arc<WalStore>) -> Self {
        Self {
            store,
            state: watch::Sender::default(),
            suspicion: Notify::new(),
            threads: Arc::new(Semaphore::new(MAX_OPERATIONS)),
            probing: Arc::default(),
            additions: Arc::default(),
        }
    }

    pub(super) fn state(&self) -> DiskState {
        *self.state.borrow()
    }

    /// Makes listings say that a WAL may appear, until the result is dropped. Otherwise the driver could process the
    /// other replica, forget the WAL, and then read this one as new.
    pub(super) fn announce_addition(&self) -> Arc<()> {
        Arc::clone(&self.additions)
    }

    pub(super) fn is_adding_wal(&self) -> bool {
        Arc::strong_count(&self.additions) > 1
    }

    /// Like [`Self::access`], but does not start on a stalled disk.
    pub(super) async fn write<T: Send + 'static>(
        &self,
        operation: impl FnOnce(&WalStore) -> Result<T, WalStoreError> + Send + 'static,
    ) -> Result<T, WalStoreError> {
        if self.state() == DiskState::Stalled {
            return Err(WalStoreError::Stalled);
        }
        self.access(operation).await
    }

    /// Runs an operation on a blocking thread. On a stalled disk, it waits for one round at most.
    pub(super) async fn access<T: Send + 'static>(
        &self,
        operation: impl FnOnce(&WalStore) -> Result<T, WalStoreError> + Send + 'static,
    ) -> Result<T, WalStoreError> {
        let running = async {
            let permit = Arc::clone(&self.threads).acquire_owned().await;
            self.spawn(permit, operation).await
        };
        let result = tokio::select! {
            biased;
            result = running => result,
            () = self.wait_for_stall() => Err(WalStoreError::Stalled),
        };

        // A block that cannot be read counts as corrupt.
        if matches!(result, Err(WalStoreError::File(_) | WalStoreError::Corrupt { .. })) {
            self.suspicion.notify_one();
        }
        result
    }

    async fn wait_for_stall(&self) {
        sleep(PROBE_ROUND).await;

        let mut states = self.state.subscribe();
        while *states.borrow_and_update() != DiskState::Stalled {
            self.suspicion.notify_one();
            let _ = timeout(PROBE_ROUND, states.changed()).await;
        }
    }

    /// The thread holds `permit`, because it outlives a caller that gives up.
    async fn spawn<T: Send + 'static>(
        &self,
        permit: impl Send + 'static,
        operation: impl FnOnce(&WalStore) -> Result<T, WalStoreError> + Send + 'static,
    ) -> Result<T, WalStoreError> {
        let store = Arc::clone(&self.store);
        let thread = spawn_blocking(move || {
            let _permit = permit;
            operation(&store)
        });
        thread.await?
    }

    /// Returns whether this disk would serve another receiver better than a slow one.
    pub(super) async fn is_prompt(&self) -> bool {
        self.state() == DiskState::Healthy
            && matches!(timeout(PROMPT_TIMEOUT, self.probe()).await, Ok(Ok(())))
    }

    async fn probe(&self) -> Result<(), WalStoreError> {
        let permit = Arc::clone(&self.probing).lock_owned().await;
        self.spawn(permit, |store| Ok(store.probe()?)).await
    }

    /// Keeps the state of the disk up to date while polled.
    pub(super) async fn run(&self, client: &WalClient, copies: u64) -> Infallible {
        loop {
            self.suspicion.notified().await;

            let prompt_peers = AtomicU64::new(0);
            tokio::select! {
                () = self.probe_until_cleared(&prompt_peers, copies) => {}
                never = self.probe_peers(client, &prompt_peers) => match never {},
            }
        }
    }

    async fn probe_until_cleared(&self, prompt_peers: &AtomicU64, copies: u64) {
        let mut history = ProbeHistory::default();
        while !history.is_cleared() {
            let pause = sleep(PROBE_ROUND);
            let mut probe = pin!(self.probe());
            let mut success = ProbeOutcome::Prompt;
            loop {
                let outcome = match timeout(PROBE_ROUND, &mut probe).await {
                    Ok(Ok(())) => success,
                    Ok(Err(error)) => {
                        debug!(%error, "the probe of the WAL disk has failed");
                        ProbeOutcome::Failed
                    }
                    Err(_) => ProbeOutcome::Pending,
                };

                self.set_state(history.record(outcome, prompt_peers.load(Ordering::Relaxed), copies));
                if outcome != ProbeOutcome::Pending {
                    break;
                }
                success = ProbeOutcome::Late;
            }
            pause.await;
        }
    }

    async fn probe_peers(&self, client: &WalClient, prompt_peers: &AtomicU64) -> Infallible {
        loop {
            // Errors need no comparison.
            if self.state() != DiskState::Failed {
                prompt_peers.store(self.count_prompt_peers(client).await, Ordering::Relaxed);
            }
            sleep(PROBE_ROUND).await;
        }
    }

    async fn count_prompt_peers(&self, client: &WalClient) -> u64 {
        let roster = client.roster().borrow().clone();
        let mut peers = client.known_endpoints();
        // The roster is newer than the endpoint files as they were last read, unless the driver is down.
        peers.retain(|peer| roster.disks.iter().all(|disk| disk.id != peer.id));
        peers.extend(roster.disks.iter().cloned());
        peers.retain(|peer| peer.id != self.store.id() && peer.sealed.is_none() && !roster.avoids(peer));
        peers.sort_by_key(|peer| !roster.live.contains(&peer.address));
        peers.truncate(MAX_PEERS);

        let results = join_all(peers.iter().map(|peer| client.probe_disk(peer))).await;
        results.iter().flatten().count() as u64
    }

    fn set_state(&self, state: DiskState) {
        if self.state.send_replace(state) == state {
            return;
        }
        match state {
            DiskState::Healthy => info!("the WAL disk works again"),
            _ => warn!(?state, "the WAL disk is impaired"),
        }
    }
}
