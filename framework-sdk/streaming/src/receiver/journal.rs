//! WAL writer with group commit. It writes requests to another agent's disk, then to the local disk, and only then
//! acknowledges them.
//!
//! The replica is written first, so the local disk never has data that the replica lacks. If a replica write fails, the
//! WAL ends and a new one starts with another available replica. In-flight requests may then be in both WALs; sequence
//! numbers deduplicate them, if the sender uses any.

use std::collections::BTreeSet;
use std::sync::{Arc, PoisonError};
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use tracing::{info, warn};

use super::MAX_REQUEST_BYTES;
use super::depot::Current;
use super::depots::{Depot, Depots};
use super::shelf::Shelf;

/// Capacity of the queue of requests waiting to be written.
const QUEUE: usize = 256;
/// Size in bytes at which a new WAL is started. Only whole WALs can be deleted.
const FULL: u64 = 64 << 20;

/// Why a request was not persisted. It is not acknowledged and may be sent again.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum Busy {
    #[error("no other agent accepts a replica: {0}")]
    NoCopy(String),
    #[error("the backlog of {0} bytes has reached `source.max_backlog`")]
    Full(u64),
    #[error("failed to write to this agent's disk: {0}")]
    Disk(String),
    #[error("the receiver is shutting down")]
    Ending,
}

struct Entry {
    block: Vec<u8>,
    written: oneshot::Sender<Result<(), Busy>>,
}

/// Handle for submitting requests to the writer.
#[derive(Clone)]
pub(super) struct Journal {
    entries: mpsc::Sender<Entry>,
}

impl Journal {
    /// Returns once the block is durable on the required number of disks.
    pub(super) async fn write(&self, block: Vec<u8>) -> Result<(), Busy> {
        let (written, wait) = oneshot::channel();
        self.entries.send(Entry { block, written }).await.map_err(|_| Busy::Ending)?;
        wait.await.map_err(|_| Busy::Ending)?
    }
}

/// The WAL being written.
struct Open {
    name: String,
    size: u64,
    copy: Option<Depot>,
}

/// The task that writes queued requests.
pub(super) struct Writer {
    shelf: Arc<Shelf>,
    depots: Depots,
    current: Current,
    /// Number of replicas, including the local disk.
    copies: u64,
    max_backlog: u64,
    entries: mpsc::Receiver<Entry>,
    log: Option<Open>,
    last_ms: u128,
}

impl Writer {
    pub(super) fn new(
        shelf: &Arc<Shelf>,
        depots: &Depots,
        current: &Current,
        copies: u64,
        max_backlog: u64,
    ) -> (Self, Journal) {
        let (sender, entries) = mpsc::channel(QUEUE);
        let writer = Self {
            shelf: Arc::clone(shelf),
            depots: depots.clone(),
            current: Arc::clone(current),
            copies,
            max_backlog,
            entries,
            log: None,
            last_ms: 0,
        };
        (writer, Journal { entries: sender })
    }

    /// Writes requests until every handle has been dropped.
    pub(super) async fn run(mut self) {
        while let Some(first) = self.entries.recv().await {
            let (mut blocks, mut waiting) = (first.block, vec![first.written]);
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
        self.end();
    }

    async fn write(&mut self, blocks: Bytes) -> Result<(), Busy> {
        let backlog = self.shelf.bytes();
        if backlog >= self.max_backlog {
            // End the WAL, because only ended WALs can be deleted.
            self.end();
            return Err(Busy::Full(backlog));
        }
        let mut refused = BTreeSet::new();
        loop {
            if self.log.is_none() {
                self.begin(&refused).await?;
            }
            let Some(log) = &mut self.log else { continue };
            match put(&self.shelf, &self.depots, log, &blocks).await {
                Ok(()) if log.size < FULL => return Ok(()),
                Ok(()) => {
                    self.end();
                    return Ok(());
                }
                Err(fault) => {
                    warn!(log = log.name, %fault, "WAL write failed; ending this WAL");
                    let copy = log.copy.as_ref().map(|copy| copy.id.clone());
                    self.end();
                    match fault {
                        // Try the other replicas, each once.
                        Fault::Copy(_) => refused.extend(copy),
                        // Another replica would not help, and would add a duplicate.
                        Fault::Own(reason) => return Err(Busy::Disk(reason)),
                    }
                }
            }
        }
    }

    /// Starts a WAL, replicated to the first other WAL server that responds.
    async fn begin(&mut self, refused: &BTreeSet<String>) -> Result<(), Busy> {
        let mut copy = None;
        if self.copies > 1 {
            let known = self.depots.known().map_err(|error| Busy::NoCopy(error.to_string()))?;
            let mut others: Vec<Depot> = known
                .into_iter()
                .filter(|one| one.id != self.shelf.id() && !refused.contains(&one.id))
                .collect();
            // Each writer starts with the disk ID after its own, which spreads the replicas.
            others.sort_by_key(|one| (one.id.as_str() < self.shelf.id(), one.id.clone()));
            let mut reason = "no other receiver is running".to_owned();
            for other in others {
                match self.depots.list(&other).await {
                    Ok(_) => {
                        copy = Some(other);
                        break;
                    }
                    Err(error) => reason = error.to_string(),
                }
            }
            if copy.is_none() {
                return Err(Busy::NoCopy(reason));
            }
        }
        let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
        self.last_ms = now_ms.max(self.last_ms + 1);
        let other = copy.as_ref().map_or("alone", |copy| copy.id.as_str());
        let name = format!("{:013}-{}-{other}", self.last_ms, self.shelf.id());
        info!(log = name, "started a new WAL");
        *self.current.lock().unwrap_or_else(PoisonError::into_inner) = Some(name.clone());
        self.log = Some(Open { name, size: 0, copy });
        Ok(())
    }

    /// Ends the WAL. The driver repairs and closes its replicas.
    fn end(&mut self) {
        *self.current.lock().unwrap_or_else(PoisonError::into_inner) = None;
        self.log = None;
    }
}

/// Which disk failed, and why.
#[derive(Debug, thiserror::Error)]
enum Fault {
    #[error("replica: {0}")]
    Copy(String),
    #[error("local disk: {0}")]
    Own(String),
}

async fn put(shelf: &Arc<Shelf>, depots: &Depots, log: &mut Open, blocks: &Bytes) -> Result<(), Fault> {
    if let Some(copy) = &log.copy {
        let added = depots.append(copy, &log.name, log.size, blocks.clone()).await;
        added.map_err(|error| Fault::Copy(error.to_string()))?;
    }
    let (shelf, name, at, own) = (Arc::clone(shelf), log.name.clone(), log.size, blocks.clone());
    let written = tokio::task::spawn_blocking(move || shelf.append(&name, at, &own)).await;
    let own = |error: &dyn std::error::Error| Fault::Own(error.to_string());
    written.map_err(|error| own(&error))?.map_err(|error| own(&error))?;
    log.size += blocks.len() as u64;
    Ok(())
}
