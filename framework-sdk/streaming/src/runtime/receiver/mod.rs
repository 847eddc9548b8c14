//! Receivers: HTTP and TCP sources. Their input cannot be replayed, so it is written to a write-ahead log (WAL) on two
//! agents before it is acknowledged.
//!
//! A receiver runs inside an executor, at most one per agent. The driver plans batches from WALs as it does from files,
//! and executors read the planned ranges from any replica.
//!
//! ```text
//!  sender ── POST ──▶ http.rs ─▶ wal_writer.rs ── copy ──▶ wal_server.rs of another agent ─▶ a WAL store
//!    ▲                              │                           ▲
//!    └── 200 ◀── on both disks ─────┴─▶ a WAL store             └── WAL client ◀── driver and executors
//!
//! main.rs        entry point: opens the WAL store and starts the components
//! wal_writer.rs  WAL writer: many requests share one replica write and one fsync
//! wal_server.rs  WAL server, for the job's other processes
//! disk_monitor.rs refuses writes to a broken disk; assessment.rs is the driver's view of all receivers
//! wal_dir.rs     the WAL directory, and the report of one that is unusable
//! scrubber.rs    verifies the WALs in the background
//! takeover.rs    moves in the WALs of the agent's previous directory
//! admission.rs   a receiver announces its disk; registrar.rs is the driver's side
//! disks.rs       the list in the driver's claim, in savepoints and in placement
//! gone.rs        retires the disks of agents that are marked gone
//! http.rs tcp.rs ingestion protocols
//! feeds.rs       the grants and requests of streams that feed this one
//! body.rs        HTTP bodies → lines: gzip, JSON arrays and pretty-printed JSON
//! budget.rs      memory budget of HTTP bodies
//! check.rs       rejects records that would stop the job
//! supervision.rs restarts of failed components
//! ```
//!
//! A WAL accepts writes only while neither replica is closed. An acknowledgment needs both replicas, so closing one
//! fences the writer: that replica then holds everything that will ever be acknowledged.

mod admission;
mod assessment;
mod body;
mod budget;
mod check;
mod disk_monitor;
mod disks;
mod feeds;
mod gone;
mod http;
mod main;
mod registrar;
mod scrubber;
mod supervision;
mod takeover;
mod tcp;
#[cfg(test)]
mod tests;
mod wal_dir;
mod wal_server;
mod wal_writer;

pub use crate::storage::wal::roster::{RECEIVERS_KEY, ReceiverAddress, list_receivers};
pub(crate) use admission::follow_roster;
pub(crate) use disks::{
    DiskPlacement, describe_stopped_receiver, find_wal_warning, load_disks, read_disk_files, snapshot_disks,
};
pub(crate) use gone::{describe_gone_agents, is_agent_probe, list_agent_probes, on_agent_probe};
pub(crate) use main::{ReceiverExit, ReceiverHost, run_receiver};
pub(crate) use registrar::run_registrar;
pub(crate) use supervision::{ComponentError, RestartDecision, RestartTracker};
pub(crate) use wal_dir::WalDirFault;

pub use crate::language::job::{OnExhausted, RestartPolicy, Strategy};
