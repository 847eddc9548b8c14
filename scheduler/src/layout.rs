//! The entries of a master's work directory that both a running master and offline recovery use.

/// Subdirectory of a master's working directory that holds the Raft store.
pub(crate) const RAFT_DIR: &str = "raft";
/// Lists the contacts of the last rejoin. If it exists, the node ID in the Raft store overrides `--node-id`.
pub(crate) const REJOINED_FILE: &str = "rejoined";
