//! Checkpoint store of one master: the shell around `tepui_checkpoints`, which has the rules.
//!
//! ```text
//! store         the link to the registry and the membership
//! disk          the directory `checkpoints/` in the work directory
//! transfer      HTTP bodies to and from the disk
//! peers         requests to the other masters
//! probe         the test write that shows a faulty disk
//! repair        one pass of anti-entropy
//! maintenance   the loops that collect, repair and scrub
//! ```

mod disk;
mod maintenance;
mod metrics;
mod peers;
mod probe;
mod repair;
mod store;
mod transfer;

pub(crate) use self::metrics::CheckpointMetrics;
pub(crate) use self::peers::{PEER_HEADER, derive_peer_token};
pub(crate) use self::repair::SyncReport;
pub(crate) use self::store::{CheckpointStore, CollectionPause, run_blocking};
pub(crate) use self::transfer::drain;

/// Name of the store's directory in the work directory.
pub(crate) const DIRECTORY: &str = "checkpoints";
