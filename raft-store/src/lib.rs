//! Raft-replicated state machine library, independent of Mesos. Commands are opaque bytes.
//!
//! The crate provides consensus, the on-disk log, snapshots, the peer network and leadership tracking. Applications use
//! [`RaftStore`] and implement [`StateMachine`]. No openraft type is part of the public API. The crate's README.md
//! lists the guarantees and shows a complete example.

#![warn(missing_docs)]

mod backup;
mod codec;
mod config;
mod disk;
mod env;
mod error;
mod fatal;
mod health;
mod history;
mod leadership;
mod log;
mod machine;
mod machine_adapter;
mod membership;
mod mutants;
mod network;
mod node;
mod propose;
mod read;
mod recovery;
#[cfg(any(test, feature = "simulation"))]
pub mod simulation;
mod snapshot;
mod status;
mod store;
#[cfg(test)]
mod testing;
mod types;

pub use backup::{Backup, BackupInfo, Position, read_backup, read_backup_from};
pub use config::{Config, DiskLimits, Join, NodeId, Peer, Timing};
pub use disk::space::DiskLevel;
pub use error::{
    AskError, BootstrapError, HandOverError, JoinError, MembershipError, OpenError, ProposeError, ReadError,
    SnapshotError,
};
pub use health::facts::{Election, ElectionKind, Fault, FaultCause, Health, MemberHealth};
pub use history::fence::FenceReason;
pub use machine::{Entry, StateMachine};
pub use membership::rejoin::RejoinOptions;
pub use membership::view::{Expelled, Member, Members};
pub use network::cluster_detector::wait_for_cluster_member;
pub use recovery::{NewCluster, OfflineReplica, bootstrap_from_state, read_offline};
pub use status::{Applied, Lead, Leadership, SnapshotTaken, Status, Storage};
pub use store::RaftStore;

// Names from release 0.1.0.
#[deprecated(note = "renamed to `NewCluster`")]
pub use recovery::NewCluster as Founding;
#[deprecated(note = "renamed to `OfflineReplica`")]
pub use recovery::OfflineReplica as Survivor;
#[deprecated(note = "renamed to `bootstrap_from_state`")]
pub use recovery::bootstrap_from_state as found;
#[deprecated(note = "renamed to `read_offline`")]
pub use recovery::read_offline as survive;
