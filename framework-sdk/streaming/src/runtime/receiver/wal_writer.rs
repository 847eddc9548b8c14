//! WAL writer with group commit. It writes requests to another agent's disk, then to the local disk, and only then
//! acknowledges them.
//!
//! The replica is written first, so the local disk never has data that the replica lacks. If a replica write fails, the
//! WAL ends and a new one starts with another available replica. In-flight requests may then be in both WALs; sequence
//! numbers deduplicate them, if the sender uses any.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::select_ok;
use tepui_std_ext::clock::unix_time;
use tepui_std_ext::sync::lock;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};
use tokio::time::timeout;
use tracing::{info, warn};

use super::admission::Admission;
use super::wal_server::CurrentWal;
use crate::storage::wal::MAX_REQUEST_BYTES;
use crate::storage::wal::client::{WalClient, WalProgress};
use crate::storage::wal::endpoint::WalEndpoint;
use crate::storage::wal::store::WalStore;

/// Capacity of the queue of requests waiting to be written.
const QUEUE_CAPACITY: usize = 256;
/// Total size of that queue. A request stays in it even if its sender disconnects.
const QUEUE_BYTES: u32 = 4 << 20;
/// Size in bytes at which a new WAL is started. Only whole WALs can be deleted.
const MAX_WAL_BYTES: u64 = 64 << 20;
/// How long a request waits for the receiver's admission, which is usually about to arrive.
const ADMISSION_TIMEOUT: Duration = Duration::from_millis(500);
/// How much earlier a preferred replica is asked than the next one.
const PREFERENCE_DELAY: Duration = Duration::from_millis(50);

/// Why a request was not persisted. It is not acknowledged and may be sent again.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum WriteError {
    #[error("this receiver is not admitted: {0}")]
    NotAdmitted(String),
    #[error("no other agent accepts a replica: {0}")]
    NoReplica(String),
    #[error("the backlog of {0} bytes has reached `source.max_backlog`")]
    BacklogFull(u64),
    #[error("failed to write to this agent's disk: {0}")]
    Disk(String),
    #[error("the receiver is shutting down")]
    ShuttingDown,
}

struct PendingWrite {
    block: Vec<u8>,
    _space: OwnedSemaphorePermit,
    written: oneshot::Sender<Result<(), WriteError>>,
}

/// Handle for submitting requests to the writer.
#[derive(Clone)]
pub(super) struct WalHandle {
    entries: mpsc::Sender<PendingWrite>,
    space: Arc<Semaphore>,
}

impl WalHandle {
    /// Returns once the block is durable on the required number of disks.
    pub(super) async fn write(&self, block: Vec<u8>) -> Result<(), WriteError> {
        let (written, wait) = oneshot::channel();
        let bytes = u32::try_from(block.len()).unwrap_or(u32::MAX).min(QUEUE_BYTES);
        let space =
            Arc::clone(&self.space).acquire_many_owned(bytes).await.map_err(|_| WriteError::ShuttingDown)?;

        self.entries
            .send(PendingWrite { block, _space: space, written })
            .await
            .map_err(|_| WriteError::ShuttingDown)?;
        wait.await.map_err(|_| WriteError::ShuttingDown)?
    }
}

/// The WAL being written.
struct OpenWal {
    name: String,
    size: u64,
    replica: Option<WalEndpoint>,
}

/// The task that writes queued requests.
pub(super) struct WalWriter {
    store: Arc<WalStore>,
    client: WalClient,
    current: CurrentWal,
    admission: watch::Receiver<Admission>,
    /// Number of replicas, including the local disk.
    copies: u64,
    max_backlog: u64,
    entries: mpsc::Receiver<PendingWrite>,
    log: Option<OpenWal>,
    last_ms: u128,
}

impl WalWriter {
    pub(super) fn new(
        store: &Arc<WalStore>,
        client: &WalClient,
        current: &CurrentWal,
        admission: watch::Receiver<Admission>,
        copies: u64,
        max_backlog: u64,
    ) -> (Self, WalHandle) {
        let (sender, entries) = mpsc::channel(QUEUE_CAPACITY);
        let writer = Self {
            store: Arc::clone(store),
            client: client.clone(),
            current: current.clone(),
            admission,
            copies,
            max_backlog,
            entries,
            log: None,
            last_ms: 0,
        };
        (writer, WalHandle { entries: sender, space: Arc::new(Semaphore::new(QUEUE_BYTES as usize)) })
    }

    /// Writes requests until every handle has been dropped.
    pub(super) async fn run(mut self) {
        while let Some(first) = self.entries.recv().await {
            // Queued requests share one write.
            let mut blocks = first.block;
            let mut waiting = vec![first.written];
            while blocks.len() < MAX_REQUEST_BYTES
                && let Ok(next) = self.entries.try_recv()
            {
                blocks.extend(next.block);
                waiting.push(next.written);
            }

            let written = self.write(blocks.into()).await;
            for sender in waiting {
                // A sender that has disconnected will retry.
                let _ = sender.send(written.clone());
            }
        }
        self.end_wal();
    }

    async fn write(&mut self, blocks: Bytes) -> Result<(), WriteError> {
        drop(
            timeout(ADMISSION_TIMEOUT, self.admission.wait_for(|state| *state == Admission::Admitted)).await,
        );
        if let Admission::Pending { reason } = &*self.admission.borrow() {
            return Err(WriteError::NotAdmitted(reason.clone()));
        }

        // The store is locked during the fsync of another writer's replica.
        let store = Arc::clone(&self.store);
        let backlog = tokio::task::spawn_blocking(move || store.bytes()).await;
        let backlog = backlog.map_err(|_| WriteError::ShuttingDown)?;
        if backlog >= self.max_backlog {
            // End the WAL, because only ended WALs can be deleted.
            self.end_wal();
            return Err(WriteError::BacklogFull(backlog));
        }

        let mut failed_replicas = BTreeSet::new();
        loop {
            if self.log.is_none() {
                self.start_wal(&failed_replicas).await?;
            }
            let Some(log) = &mut self.log else { continue };

            match append_replicated(&self.store, &self.client, log, &blocks).await {
                Ok(()) => {
                    let progress = WalProgress { log: log.name.clone(), size: log.size };
                    if log.size >= MAX_WAL_BYTES {
                        self.end_wal();
                    }
                    self.current.progress.send_replace(progress);
                    return Ok(());
                }
                Err(error) => {
                    warn!(log = log.name, %error, "WAL write failed; ending this WAL");
                    let replica = log.replica.as_ref().map(|replica| replica.address.clone());
                    self.end_wal();
                    match error {
                        // Try the other replicas, each once.
                        AppendError::Replica(_) => failed_replicas.extend(replica),
                        // Another replica would not help, and would add a duplicate.
                        AppendError::Local(reason) => return Err(WriteError::Disk(reason)),
                    }
                }
            }
        }
    }

    /// Starts a WAL, replicated to the first other WAL server that responds.
    async fn start_wal(&mut self, failed_replicas: &BTreeSet<String>) -> Result<(), WriteError> {
        let mut replica = None;
        if self.copies > 1 {
            let found = self.find_replica(failed_replicas).await;
            replica = Some(found.inspect_err(|_| self.client.request_refresh())?);
        }

        let now_ms = unix_time().as_millis();
        self.last_ms = now_ms.max(self.last_ms + 1);
        let other = replica.as_ref().map_or("alone", |replica| replica.id.as_str());
        let name = format!("{:013}-{}-{other}", self.last_ms, self.store.id());

        info!(log = name, "started a new WAL");
        *lock(&self.current.name) = Some(name.clone());
        self.log = Some(OpenWal { name, size: 0, replica });
        Ok(())
    }

    async fn find_replica(&self, failed_replicas: &BTreeSet<String>) -> Result<WalEndpoint, WriteError> {
        let endpoints = self.client.load_endpoints().await;
        let mut others = endpoints.map_err(|error| WriteError::NoReplica(error.to_string()))?;
        others.retain(|other| other.id != self.store.id() && !failed_replicas.contains(&other.address));
        if others.is_empty() {
            return Err(WriteError::NoReplica("no other receiver is running".to_owned()));
        }

        // Each writer prefers the disk ID after its own, which spreads the replicas.
        others.sort_by_key(|other| (other.id.as_str() < self.store.id(), other.id.clone()));
        let mut attempts = Vec::new();
        for (other, rank) in others.into_iter().zip(0u32..) {
            attempts.push(Box::pin(async move {
                tokio::time::sleep(PREFERENCE_DELAY * rank).await;
                self.client.list(&other).await.map(|_| other)
            }));
        }

        match select_ok(attempts).await {
            Ok((replica, _)) => Ok(replica),
            Err(error) => Err(WriteError::NoReplica(error.to_string())),
        }
    }

    /// Ends the WAL. The driver repairs and closes its replicas.
    fn end_wal(&mut self) {
        *lock(&self.current.name) = None;
        self.log = None;
    }
}

/// Which disk failed, and why.
#[derive(Debug, thiserror::Error)]
enum AppendError {
    #[error("replica: {0}")]
    Replica(String),
    #[error("local disk: {0}")]
    Local(String),
}

async fn append_replicated(
    store: &Arc<WalStore>,
    client: &WalClient,
    log: &mut OpenWal,
    blocks: &Bytes,
) -> Result<(), AppendError> {
    if let Some(replica) = &log.replica {
        let added = client.append(replica, &log.name, log.size, blocks.clone()).await;
        added.map_err(|error| AppendError::Replica(error.to_string()))?;
    }

    let store = Arc::clone(store);
    let name = log.name.clone();
    let at = log.size;
    let own = blocks.clone();
    let written = tokio::task::spawn_blocking(move || store.append(&name, at, &own)).await;
    let own = |error: &dyn std::error::Error| AppendError::Local(error.to_string());
    written.map_err(|error| own(&error))?.map_err(|error| own(&error))?;

    log.size += blocks.len() as u64;
    Ok(())
}
