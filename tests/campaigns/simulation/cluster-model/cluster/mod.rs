//! The simulated cluster: masters and agents with their real cores, the log and the network.

pub(super) mod agents;
pub(super) mod log;
pub(super) mod master_replacement;
pub(super) mod masters;
pub(super) mod network;
pub(super) mod replication;
pub(super) mod streams;
pub(super) mod volumes;
