//! The registry as bytes: log entries, snapshots and the state hash.

pub(super) mod codec;
pub(super) mod delta;
pub(super) mod fields;
pub(super) mod patch;
pub(super) mod state_hash;
pub(super) mod task_loader;
