//! Replicas of a WAL: which disks hold how much of it, and re-replication.
//!
//! A batch is planned only from data that is on the required number of disks. Data that only one disk has is
//! re-replicated first; otherwise it could be lost with that disk after being planned.

use bytes::Bytes;
use tracing::{debug, info};

use super::reading::Log;
use crate::receiver::{Depot, DepotError, Depots, LogInfo, MAX_APPEND_BYTES};

/// Name suffix of WALs that have no replica, because the job sets `copies = 1`.
const ALONE: &str = "-alone";

/// The reachable replicas of one WAL.
#[derive(Debug)]
pub(super) struct Copies {
    name: String,
    holders: Vec<(Depot, LogInfo)>,
}

impl Copies {
    pub(super) fn new(name: &str) -> Self {
        Self { name: name.to_owned(), holders: Vec::new() }
    }

    pub(super) fn add(&mut self, depot: &Depot, info: LogInfo) {
        self.holders.push((depot.clone(), info));
    }

    pub(super) fn depots(&self) -> impl Iterator<Item = &Depot> {
        self.holders.iter().map(|(depot, _)| depot)
    }

    /// Returns whether the WAL has the required number of replicas.
    pub(super) fn are_several(&self) -> bool {
        self.holders.len() > 1 || self.name.ends_with(ALONE)
    }

    /// Returns how many bytes are on the required number of disks.
    pub(super) fn safe(&self) -> u64 {
        let mut sizes: Vec<u64> = self.holders.iter().map(|(_, info)| info.size).collect();
        sizes.sort_unstable_by(|one, other| other.cmp(one));
        sizes.get(usize::from(!self.name.ends_with(ALONE))).copied().unwrap_or(0)
    }

    /// Returns the size of the longest replica.
    pub(super) fn most(&self) -> u64 {
        self.holders.iter().map(|(_, info)| info.size).max().unwrap_or(0)
    }

    /// Returns whether a receiver is still appending to it, and so maintains its replicas.
    pub(super) fn are_written(&self) -> bool {
        self.are_several() && self.holders.iter().any(|(_, info)| info.writing)
    }

    /// Re-replicates data that only one disk has. `there` lists the reachable servers. Returns whether it succeeded.
    pub(super) async fn mend(&mut self, depots: &Depots, there: &[Depot]) -> bool {
        self.holders.sort_by_key(|(_, info)| std::cmp::Reverse(info.size));
        let Some((source, _)) = self.holders.first().cloned() else { return false };
        let Some(target) = self.holders.get(1).map(|(depot, _)| depot).or_else(|| {
            // Any other server can take the replica.
            there.iter().find(|depot| depot.id != source.id)
        }) else {
            return false;
        };
        let (target, has) = (target.clone(), self.holders.get(1).map_or(0, |(_, info)| info.size));
        let copied = async {
            // Close the source first, so that its size is final.
            let size = depots.close(&source, &self.name).await?;
            if has > 0 && size - has.min(size) <= MAX_APPEND_BYTES {
                let bytes = depots.read(&source, &self.name, has, size).await?;
                depots.complete(&target, &self.name, has, bytes).await?;
                return Ok(Some(size));
            }
            let mut at = 0;
            while at < size {
                let bytes = depots.read(&source, &self.name, at, size.min(at + MAX_APPEND_BYTES)).await?;
                let length = bytes.len() as u64;
                if length == 0 {
                    // A host that lost power may have less data than it reported.
                    return Ok(None);
                }
                depots.copy(&target, &self.name, at, size, bytes).await?;
                at += length;
            }
            Ok::<Option<u64>, DepotError>(Some(size))
        };
        match copied.await {
            Ok(None) => false,
            Ok(Some(size)) => {
                info!(log = self.name, agent = target.agent, "WAL re-replicated");
                let info = LogInfo { name: self.name.clone(), size, closed: true, writing: false };
                self.holders.retain(|(depot, _)| depot.id != source.id && depot.id != target.id);
                self.holders.extend([(source, info.clone()), (target, info)]);
                true
            }
            Err(error) => {
                debug!(%error, log = self.name, "failed to re-replicate WAL; will retry");
                false
            }
        }
    }

    /// Reads up to `most` bytes at the WAL's position from any replica that responds.
    pub(super) async fn read(&self, depots: &Depots, log: &Log, most: u64) -> Option<Bytes> {
        let to = log.end.min(log.at.saturating_add(most));
        for (depot, info) in &self.holders {
            if info.size <= log.at {
                continue;
            }
            match depots.read(depot, &log.name, log.at, to).await {
                Ok(bytes) if !bytes.is_empty() => return Some(bytes),
                Ok(_) => {}
                Err(error) => debug!(%error, log = log.name, "failed to read WAL; trying another replica"),
            }
        }
        None
    }

    /// Closes the WAL, so that nothing more can be acknowledged in it; one closed replica is enough. Returns whether
    /// the closed WAL ends at `at`.
    pub(super) async fn close(&self, depots: &Depots, at: u64) -> bool {
        if self.holders.iter().any(|(_, info)| info.writing) {
            return false;
        }
        let mut most = None;
        for (depot, info) in &self.holders {
            let size = if info.closed { Ok(info.size) } else { depots.close(depot, &info.name).await };
            match size {
                Ok(size) => most = most.max(Some(size)),
                Err(error) => debug!(%error, "failed to close WAL replica; will retry"),
            }
        }
        most.is_some_and(|size| at >= size)
    }
}
