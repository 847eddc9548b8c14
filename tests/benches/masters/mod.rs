//! Benchmarks of the masters: replication, failover and reads of a large cluster.

pub(super) mod failover;
pub(super) mod framework_recovery;
pub(super) mod raft;
pub(super) mod reads;
pub(super) mod registry;
pub(super) mod snapshots;
pub(super) mod storm;
pub(super) mod synthetic_registry;
