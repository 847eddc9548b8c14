//! Opening an agent's WAL store, and taking over the WALs of its predecessors.
//!
//! The directory changes with the agent's ID and with `source.wal`. Announcing the new disk drops the old one from the
//! list, so its WALs are moved first.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tracing::{debug, info};

use crate::storage::wal::MAX_APPEND_BYTES;
use crate::storage::wal::endpoint::WalEndpoint;
use crate::storage::wal::store::{WalStore, WalStoreError, read_id};
use crate::storage::{Disk, FileFault};

/// Retry interval while another process holds a WAL directory.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Why the WAL store cannot be opened.
#[derive(Debug, thiserror::Error)]
pub(super) enum OpenStoreError {
    #[error(transparent)]
    File(#[from] FileFault),
    #[error("failed to copy the WALs of this agent's previous directory: {0}")]
    Copy(#[from] WalStoreError),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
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

/// Moves the WALs of `predecessor` into `store`, unless its directory was wiped. Safe to repeat after a crash.
pub(super) async fn take_over(
    store: &Arc<WalStore>,
    predecessor: &WalEndpoint,
    disk: Disk,
) -> Result<(), OpenStoreError> {
    let Some(dir) = &predecessor.dir else { return Ok(()) };
    if read_id(dir)?.as_ref() != Some(&predecessor.id) {
        return Ok(());
    }

    let old = open_store(dir, disk).await?;
    info!(dir = %dir.display(), bytes = old.bytes(), "taking over WALs");

    let store = Arc::clone(store);
    let copy = move || {
        for (name, size, _) in old.list() {
            for at in (0..size).step_by(MAX_APPEND_BYTES as usize) {
                store.copy(&name, at, size, &old.read(&name, at, at + MAX_APPEND_BYTES)?)?;
            }
            old.delete(&name)?;
        }
        Ok(())
    };
    tokio::task::spawn_blocking(copy).await?
}
