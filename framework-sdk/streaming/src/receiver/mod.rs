//! Receivers: HTTP and TCP sources. Their input cannot be replayed, so it is written to a write-ahead log (WAL) on two
//! agents before it is acknowledged.
//!
//! A receiver runs inside an executor, at most one per agent. The driver plans batches from WALs as it does from files,
//! and executors read the planned ranges from any replica.
//!
//! ```text
//!  sender ── POST ──▶ http.rs ─▶ wal_writer.rs ── copy ──▶ wal_server.rs of another agent ─▶ wal_store.rs
//!    ▲                              │                           ▲
//!    └── 200 ◀── on both disks ─────┴─▶ wal_store.rs            └── wal_client.rs ◀── driver and executors
//!
//! main.rs        entry point: opens the WAL store and starts the components
//! block.rs       WAL block format: one block per request
//! wal_store.rs   WAL store: the WALs on one disk
//! wal_writer.rs  WAL writer: many requests share one replica write and one fsync
//! wal_server.rs  WAL server, for the job's other processes
//! wal_client.rs  client of all WAL servers; failure_detector.rs keeps it from waiting for dead ones
//! takeover.rs    moves in the WALs of the agent's previous directory
//! endpoint.rs    the record of a disk; roster.rs is the register that lists them
//! admission.rs   a receiver announces its disk; registrar.rs is the driver's side
//! disks.rs       the list in the driver's claim, in savepoints and in placement
//! gone.rs        retires the disks of agents that are marked gone
//! http.rs tcp.rs ingestion protocols
//! body.rs        HTTP bodies → lines: gzip, JSON arrays and pretty-printed JSON
//! budget.rs      memory budget of HTTP bodies
//! check.rs       rejects records that would stop the job
//! supervision.rs restarts of failed components
//! ```
//!
//! A WAL accepts writes only while neither replica is closed. An acknowledgment needs both replicas, so closing one
//! fences the writer: that replica then holds everything that will ever be acknowledged.

mod admission;
mod block;
mod body;
mod budget;
mod check;
mod disks;
mod endpoint;
mod failure_detector;
mod gone;
mod http;
mod main;
mod registrar;
mod roster;
mod supervision;
mod takeover;
mod tcp;
#[cfg(test)]
mod tests;
mod wal_client;
mod wal_server;
mod wal_store;
mod wal_writer;

#[cfg(test)]
pub(crate) use block::encode;
pub(crate) use block::{InvalidBlockHeader, WalLine, parse_lines};
pub(crate) use disks::{
    DiskPlacement, describe_stopped_receiver, load_disks, read_disk_files, snapshot_disks,
};
pub(crate) use endpoint::WalEndpoint;
pub(crate) use gone::{describe_gone_agents, is_agent_probe, list_agent_probes, on_agent_probe};
pub(crate) use main::{ReceiverHost, run_receiver};
pub(crate) use registrar::run_registrar;
pub use roster::{RECEIVERS_KEY, ReceiverAddress, list_receivers};
pub(crate) use supervision::{ComponentError, RestartDecision, RestartTracker};
pub(crate) use wal_client::{SharedWalClient, WalClient, WalClientError, WalInfo};

pub use crate::job::{OnExhausted, RestartPolicy, Strategy};

/// Maximum size of one request from a sender, in bytes.
pub(crate) const MAX_REQUEST_BYTES: usize = 1 << 20;
/// Maximum size of one WAL read, in bytes.
pub(crate) const MAX_READ_BYTES: u64 = 8 << 20;
/// Maximum size of one WAL append, in bytes.
pub(crate) const MAX_APPEND_BYTES: u64 = 4 << 20;
