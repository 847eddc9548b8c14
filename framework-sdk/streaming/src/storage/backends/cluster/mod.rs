//! The cluster backend: a job's files on a majority of the masters.
//!
//! It differs from a directory in three ways. Files are deleted only through a fenced retention rule. A file's absence
//! is unknown while a master is down, so nothing on a job's path probes for it. And the store is bounded, so a write
//! may have to wait.
//!
//! ```text
//! storage.rs     the backend: waiting, and its reason
//! retention.rs   which files are garbage, and the thread that reports it
//! masters.rs     blocking calls to the masters
//! memory.rs      a store in memory, for tests
//! ```

mod masters;
#[cfg(test)]
pub(crate) mod memory;
mod retention;
mod storage;

pub(crate) use masters::{ClusterAccess, block_on};
pub(crate) use retention::RetentionRule;
pub(crate) use storage::{ClusterStorage, StoreDelay};

/// The store's directories of state and of staged output.
pub(crate) const STATE_DIR: &str = "state";
pub(crate) const OUTPUT_DIR: &str = "output";
/// The store's directory that has a file `<directory>.<bound>` for each purge.
pub(crate) const PURGE_MARKERS: &str = "purged";
