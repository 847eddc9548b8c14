//! Replicas of a WAL: which disks hold how much of it, and re-replication.
//!
//! A batch is planned only from data that is on the required number of disks. Data that only one disk has is
//! re-replicated first; otherwise it could be lost with that disk after being planned.

use bytes::Bytes;
use futures::{StreamExt, stream};
use tracing::{debug, info};

use super::dedup::WalCursor;
use crate::storage::wal::MAX_APPEND_BYTES;
use crate::storage::wal::client::{WalClient, WalClientError, WalInfo};
use crate::storage::wal::endpoint::WalEndpoint;

/// Name suffix of WALs that have no replica, because the job sets `copies = 1`.
const UNREPLICATED_SUFFIX: &str = "-alone";
/// Maximum number of WALs that are copied, closed or deleted at once. A copy buffers up to [`MAX_APPEND_BYTES`].
const MAX_CONCURRENT_WALS: usize = 4;

/// Runs operations on different WALs, a few at a time, and returns their results in order.
pub(super) async fn run_concurrently<F: Future>(operations: Vec<F>) -> Vec<F::Output> {
    stream::iter(operations).buffered(MAX_CONCURRENT_WALS).collect().await
}

/// Returns the IDs of the disks to which a WAL was written. They follow the time in its name.
pub(super) fn original_disks(log: &str) -> impl Iterator<Item = &str> {
    log.trim_end_matches(UNREPLICATED_SUFFIX).split('-').skip(1)
}

/// The reachable replicas of one WAL.
#[derive(Debug)]
pub(super) struct WalReplicas {
    name: String,
    holders: Vec<(WalEndpoint, WalInfo)>,
}

impl WalReplicas {
    pub(super) fn new(name: &str) -> Self {
        Self { name: name.to_owned(), holders: Vec::new() }
    }

    pub(super) fn add(&mut self, endpoint: &WalEndpoint, info: WalInfo) {
        self.holders.push((endpoint.clone(), info));
    }

    pub(super) fn endpoints(&self) -> impl Iterator<Item = &WalEndpoint> {
        self.holders.iter().map(|(endpoint, _)| endpoint)
    }

    /// Returns the server that is appending to it.
    pub(super) fn writer(&self) -> Option<&WalEndpoint> {
        self.holders.iter().find(|(_, info)| info.writing).map(|(endpoint, _)| endpoint)
    }

    /// Returns whether the WAL has the required number of replicas.
    pub(super) fn is_replicated(&self) -> bool {
        self.holders.len() > 1 || self.name.ends_with(UNREPLICATED_SUFFIX)
    }

    /// Returns how many bytes are on the required number of disks.
    pub(super) fn replicated_size(&self) -> u64 {
        let mut sizes: Vec<u64> = self.holders.iter().map(|(_, info)| info.size).collect();
        sizes.sort_unstable_by(|left, right| right.cmp(left));
        sizes.get(usize::from(!self.name.ends_with(UNREPLICATED_SUFFIX))).copied().unwrap_or(0)
    }

    /// Returns the size of the longest replica.
    pub(super) fn max_size(&self) -> u64 {
        self.holders.iter().map(|(_, info)| info.size).max().unwrap_or(0)
    }

    /// Returns whether a receiver is still appending to it, and so maintains its replicas.
    pub(super) fn is_being_written(&self) -> bool {
        self.is_replicated() && self.holders.iter().any(|(_, info)| info.writing)
    }

    /// Re-replicates data that only one disk has. `reachable` lists the reachable servers. Returns whether it
    /// succeeded.
    pub(super) async fn repair(&mut self, client: &WalClient, reachable: &[WalEndpoint]) -> bool {
        self.holders.sort_by_key(|(_, info)| std::cmp::Reverse(info.size));
        let Some((source, _)) = self.holders.first().cloned() else { return false };
        let (target, target_size) = match self.holders.get(1) {
            Some((endpoint, info)) => (endpoint.clone(), info.size),
            // Any other server can take the replica.
            None => match reachable.iter().find(|endpoint| endpoint.id != source.id) {
                Some(endpoint) => (endpoint.clone(), 0),
                None => return false,
            },
        };

        let copied = async {
            // Close the source first, so that its size is final.
            let size = client.close(&source, &self.name).await?;
            if target_size > 0 && size - target_size.min(size) <= MAX_APPEND_BYTES {
                let bytes = client.read(&source, &self.name, target_size, size).await?;
                client.complete(&target, &self.name, target_size, bytes).await?;
                return Ok(Some(size));
            }

            let mut at = 0;
            while at < size {
                let bytes = client.read(&source, &self.name, at, size.min(at + MAX_APPEND_BYTES)).await?;
                let length = bytes.len() as u64;
                if length == 0 {
                    // A host that lost power may have less data than it reported.
                    return Ok(None);
                }
                client.copy(&target, &self.name, at, size, bytes).await?;
                at += length;
            }
            Ok::<Option<u64>, WalClientError>(Some(size))
        };

        match copied.await {
            Ok(None) => false,
            Ok(Some(size)) => {
                info!(log = self.name, agent = target.agent, "WAL re-replicated");
                let info = WalInfo { name: self.name.clone(), size, closed: true, writing: false };
                self.holders.retain(|(endpoint, _)| endpoint.id != source.id && endpoint.id != target.id);
                self.holders.extend([(source, info.clone()), (target, info)]);
                true
            }
            Err(error) => {
                debug!(%error, log = self.name, "failed to re-replicate WAL; will retry");
                false
            }
        }
    }

    /// Reads up to `max_bytes` bytes at the WAL's position from any replica that responds.
    pub(super) async fn read(&self, client: &WalClient, log: &WalCursor, max_bytes: u64) -> Option<Bytes> {
        let to = log.end.min(log.offset.saturating_add(max_bytes));
        for (endpoint, info) in &self.holders {
            if info.size <= log.offset {
                continue;
            }
            match client.read(endpoint, &log.name, log.offset, to).await {
                Ok(bytes) if !bytes.is_empty() => return Some(bytes),
                Ok(_) => {}
                Err(error) => debug!(%error, log = log.name, "failed to read WAL; trying another replica"),
            }
        }
        None
    }

    /// Closes the WAL, so that nothing more can be acknowledged in it; one closed replica is enough. Returns whether
    /// the closed WAL ends at `at`.
    pub(super) async fn close(&self, client: &WalClient, at: u64) -> bool {
        if self.holders.iter().any(|(_, info)| info.writing) {
            return false;
        }

        let mut max_size = None;
        for (endpoint, info) in &self.holders {
            let size = if info.closed { Ok(info.size) } else { client.close(endpoint, &info.name).await };
            match size {
                Ok(size) => max_size = max_size.max(Some(size)),
                Err(error) => debug!(%error, "failed to close WAL replica; will retry"),
            }
        }
        max_size.is_some_and(|size| at >= size)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_bounded_number_of_operations_run_at_once() {
        let started = Cell::new(0);
        let operations = (0..20).map(|_| async {
            started.set(started.get() + 1);
            std::future::pending::<()>().await;
        });

        assert!(run_concurrently(operations.collect()).now_or_never().is_none());
        assert_eq!(started.get(), MAX_CONCURRENT_WALS);
    }
}
