//! Raft-replicated state machine library, independent of Mesos. Commands are opaque bytes.
//!
//! The crate provides consensus, the on-disk log, snapshots, the peer network and leadership tracking. Applications use
//! [`RaftStore`] and implement [`StateMachine`]. No openraft type is part of the public API. The crate's README.md
//! lists the guarantees and shows a complete example.

#![warn(missing_docs)]

mod backup;
mod blocking;
mod card;
mod caretaker;
mod chance;
mod cluster;
mod codec;
mod config;
mod error;
mod fatal;
mod handover;
mod health;
mod join;
mod keeper;
mod leadership;
mod levels;
mod log;
mod machine;
mod membership;
mod meter;
mod mutants;
mod network;
mod node;
mod priority;
mod propose;
mod read;
mod recovery;
mod roster;
mod runtime;
mod seat;
mod silence;
#[cfg(any(test, feature = "simulation"))]
pub mod simulation;
mod snapshot;
mod space;
mod standing;
mod state;
mod status;
mod store;
mod surroundings;
#[cfg(test)]
mod testing;
mod types;

pub use backup::{Backup, BackupInfo, Position, read_backup};
pub use config::{Config, DiskLimits, Join, NodeId, Peer, Timing};
pub use error::{
    AskError, BootstrapError, HandOverError, JoinError, MembershipError, OpenError, ProposeError, ReadError,
    SnapshotError,
};
pub use machine::{Entry, StateMachine};
pub use recovery::{NewCluster, OfflineReplica, bootstrap_from_state, read_offline};
pub use roster::{Expelled, Member, Members};
pub use space::DiskLevel;
pub use status::{Applied, Lead, Leadership, SnapshotTaken, Status, Storage};
pub use store::RaftStore;
