//! Disk monitoring of a replica: free space, health, the storage monitor task and the snapshot policy.

pub(crate) mod commit_meter;
pub(crate) mod health;
pub(crate) mod monitor;
pub(crate) mod snapshot_policy;
pub(crate) mod space;
