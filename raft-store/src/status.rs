//! Status types of a replica: leadership, log progress, membership and storage health. Plain data.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;

use crate::config::{NodeId, Peer};
use crate::disk::space::DiskLevel;

/// Leadership state of this replica, as the application may rely on it.
#[derive(Clone, Debug, PartialEq)]
pub enum Leadership {
    /// Another replica is the leader, no leader is known, or this replica lost contact with its quorum.
    Following {
        /// The leader, if it was heard from recently.
        leader: Option<(NodeId, Peer)>,
    },
    /// This replica is the leader and has applied everything that earlier leaders committed.
    Leading(Lead),
}

/// One uninterrupted period of reported leadership. Proposals are conditional on it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lead {
    /// The Raft term.
    pub term: u64,
    /// Node ID of the leader, which is always this replica.
    pub node_id: NodeId,
    /// Increases with every leadership that this process reports, even within one term.
    pub serial: u64,
}

/// Result of a command that has been applied locally.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    /// Log index of the command.
    pub index: u64,
    /// The state machine's response.
    pub answer: Bytes,
}

/// A snapshot on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotTaken {
    /// Index of the last entry that it includes.
    pub index: u64,
    /// File size in bytes.
    pub bytes: u64,
}

/// Point-in-time status of a replica, for operators.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Status {
    /// Node ID of this replica.
    pub node_id: NodeId,
    /// The cluster it belongs to, if any.
    pub cluster_id: Option<String>,
    /// `leader`, `follower`, `candidate`, `learner` or `stopped`.
    pub role: String,
    /// The Raft term.
    pub term: u64,
    /// The last leader known to Raft, which may be down.
    pub leader: Option<NodeId>,
    /// Addresses of that leader.
    pub leader_peer: Option<Peer>,
    /// Index of the last entry in the local log.
    pub last_log_index: Option<u64>,
    /// Last index that this replica knows to be committed.
    pub committed_index: Option<u64>,
    /// Last index applied locally.
    pub applied_index: Option<u64>,
    /// Last index in the latest local snapshot.
    pub snapshot_index: Option<u64>,
    /// All members, each with a flag that is true for voters.
    pub members: BTreeMap<NodeId, (Peer, bool)>,
    /// Whether a membership change is in progress. During joint consensus, majorities of both the old and the new
    /// voters are needed.
    pub changing: bool,
    /// On the leader: members that have not responded recently.
    pub silent: Vec<NodeId>,
    /// On the leader: time since each other member last responded. Omits members that have not responded during this
    /// leadership.
    pub heard: BTreeMap<NodeId, Duration>,
    /// On the leader: match index of each member.
    pub replication: BTreeMap<NodeId, Option<u64>>,
    /// Feature levels of this replica and of the peers that it has heard from. A leader hears from every live follower.
    pub levels: BTreeMap<NodeId, u32>,
    /// On the leader: how long ago a quorum last acknowledged it, in milliseconds.
    pub last_quorum_contact_ms: Option<u64>,
}

/// Disk health and usage of a replica, for operators.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Storage {
    /// Number of log commits since this process started.
    pub syncs: u64,
    /// Median commit latency over the last ten seconds; `None` without commits.
    pub sync_p50: Option<Duration>,
    /// 99th percentile of commit latency over the last ten seconds; `None` without commits.
    pub sync_p99: Option<Duration>,
    /// Whether the disk counts as slow, so that this replica leads only if no other can.
    pub slow: bool,
    /// How long the commit index has not advanced while entries are waiting.
    pub commit_stall: Duration,
    /// Size of the log files in bytes.
    pub log_bytes: u64,
    /// Age of the latest snapshot.
    pub snapshot_age: Option<Duration>,
    /// Size of the latest snapshot in bytes.
    pub snapshot_bytes: Option<u64>,
    /// Free disk space in bytes at the last check; `None` if monitoring is disabled.
    pub free_bytes: Option<u64>,
    /// Free disk space level.
    pub level: DiskLevel,
    /// On the leader: members that should not lead because their disk is slow or nearly full.
    pub unfit_members: BTreeSet<NodeId>,
}
