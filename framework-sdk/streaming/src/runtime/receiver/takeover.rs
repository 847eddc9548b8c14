//! Opening an agent's WAL store, and taking over the WALs of its predecessors.
//!
//! The directory changes with the agent's ID and with `source.wal`. Announcing the new disk drops the old one from the
//! list, so its WALs are moved first.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tracing::{debug, info};

use super::WalDirFault;
use crate::storage::wal::endpoint::WalEndpoint;
use crate::storage::wal::store::{WalStore, WalStoreError, read_id};
use crate::storage::{Disk, FileFault};

/// Retry interval while another process holds a WAL directory. In an upgrade, senders wait for the next attempt.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum number of missing predecessors that an endpoint names.
const MAX_LACKING_DISKS: usize = 3;

/// Why the WAL store cannot be opened.
#[derive(Debug, thiserror::Error)]
pub(super) enum OpenStoreError {
    #[error(transparent)]
    File(#[from] FileFault),
    #[error("failed to copy the WALs of this agent's previous directory: {0}")]
    Copy(#[from] WalStoreError),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
    #[error("the job has no `source.wal`, and this agent provides no WAL directory")]
    NotProvided,
    #[error(transparent)]
    Endpoints(FileFault),
}

impl OpenStoreError {
    pub(super) fn to_fault(&self) -> Option<WalDirFault> {
        match self {
            Self::File(error) | Self::Copy(WalStoreError::File(error)) => Some(WalDirFault::of(error)),
            Self::Copy(_) => Some(WalDirFault::Other),
            Self::NotProvided => Some(WalDirFault::NotProvided),
            Self::Task(_) | Self::Endpoints(_) => None,
        }
    }
}

/// Opens a WAL store, waiting while another executor on this agent holds its lock.
pub(super) async fn open_store(dir: &Path, disk: Disk) -> Result<WalStore, OpenStoreError> {
    loop {
        let path = dir.to_owned();
        if let Some(store) = tokio::task::spawn_blocking(move || WalStore::open(&path, disk)).await?? {
            return Ok(store);
        }
        debug!(dir = %dir.display(), "another executor on this agent holds the WAL directory");
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Moves the WALs of the endpoint's predecessors into `store`. Returns the IDs of those whose directories are missing.
pub(super) async fn take_over_all(
    store: &Arc<WalStore>,
    endpoint: &WalEndpoint,
    known: &[WalEndpoint],
    disk: Disk,
) -> Result<Vec<String>, OpenStoreError> {
    let mut lacks = Vec::new();
    for predecessor in endpoint.find_predecessors(known) {
        // Its `id` file may be all that it has lost.
        let was_renamed = predecessor.dir == endpoint.dir && store.was_renamed_from(&predecessor.id);
        if !was_renamed && !take_over(store, &predecessor, disk).await? {
            lacks.push(predecessor.id);
        }
        lacks.extend(predecessor.lacks);
    }

    // No driver may have read the earlier reports yet.
    lacks.extend(known.iter().filter(|own| own.id == endpoint.id).flat_map(|own| own.lacks.clone()));
    lacks.retain(|id| *id != endpoint.id);
    lacks.truncate(MAX_LACKING_DISKS);
    Ok(lacks)
}

/// Moves the WALs of `predecessor` into `store`, and returns whether its directory exists. Safe to repeat.
async fn take_over(
    store: &Arc<WalStore>,
    predecessor: &WalEndpoint,
    disk: Disk,
) -> Result<bool, OpenStoreError> {
    let Some(dir) = &predecessor.dir else { return Ok(false) };
    if read_id(dir)?.as_ref() != Some(&predecessor.id) {
        return Ok(false);
    }

    let old = open_store(dir, disk).await?;
    info!(dir = %dir.display(), bytes = old.bytes(), "taking over WALs");

    let store = Arc::clone(store);
    let copy = move || {
        for log in old.list() {
            store.adopt(&old, &log.name)?;
            old.delete(&log.name)?;
        }
        Ok(true)
    };
    tokio::task::spawn_blocking(copy).await?
}
