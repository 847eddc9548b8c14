//! Public error types of this crate.

use std::path::PathBuf;

use crate::config::{NodeId, Peer};

/// Error from opening a replica. It needs operator action, unless an exiting process still holds the directory or port.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// The configuration is invalid.
    #[error("invalid configuration: {0}")]
    Config(String),
    /// A file is corrupt, or acknowledged entries are missing from it.
    #[error("{} is corrupt: {reason}", file.display())]
    Damaged {
        /// The affected file or directory.
        file: PathBuf,
        /// Description of the corruption.
        reason: String,
    },
    /// The files belong to another replica or need another version of this program.
    #[error("{} cannot be used: {reason}", file.display())]
    Foreign {
        /// The affected file or directory.
        file: PathBuf,
        /// Why it cannot be used.
        reason: String,
    },
    /// Another process has the data directory open.
    #[error("{} is in use by another process", dir.display())]
    InUse {
        /// The data directory.
        dir: PathBuf,
    },
    /// A system call failed.
    #[error("{what}: {source}")]
    Io {
        /// The path or resource involved.
        what: String,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The peer listener could not be bound.
    #[error("cannot listen for peers on {addr}: {source}")]
    Listen {
        /// The bind address.
        addr: std::net::SocketAddr,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The state machine failed to install a snapshot.
    #[error("failed to install {}: {reason}", file.display())]
    Install {
        /// The snapshot file.
        file: PathBuf,
        /// Why the installation failed.
        reason: String,
    },
    /// Raft failed to start.
    #[error("failed to start Raft: {0}")]
    Raft(String),
}

/// Error from a linearizable read.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// No leader is known, or this replica is the leader but cannot confirm that with a quorum.
    #[error("no leader is known")]
    NoLeader,
    /// The read index request to the leader failed.
    #[error("failed to get the read index from the leader: {0}")]
    Leader(String),
    /// Getting the read index, or applying the log up to it, timed out.
    #[error("linearizable read timed out after {} ms", within.as_millis())]
    TooLate {
        /// The timeout.
        within: std::time::Duration,
    },
    /// The store is shutting down.
    #[error("the store is closed")]
    Closed,
}

/// Error from bootstrapping a cluster.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BootstrapError {
    /// This replica already belongs to a cluster.
    #[error("already part of cluster {cluster_id}")]
    AlreadyBootstrapped {
        /// The cluster it belongs to.
        cluster_id: String,
    },
    /// Another listed member already belongs to a cluster, so this replica must have lost its data directory.
    #[error("replica {id} at {addr} already belongs to cluster {cluster_id}")]
    OtherCluster {
        /// Node ID of that member.
        id: NodeId,
        /// Its peer address.
        addr: String,
        /// The cluster it belongs to.
        cluster_id: String,
    },
    /// The member list is invalid.
    #[error("invalid member list: {0}")]
    Members(String),
    /// The store failed or is shutting down.
    #[error("bootstrap failed: {0}")]
    Failed(String),
}

/// Error from proposing a command.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ProposeError {
    /// This replica is not the leader, or the given leadership has ended. The command is not committed and never will
    /// be.
    #[error("not the leader{}", describe_leader(leader))]
    NotLeading {
        /// The current leader, if known.
        leader: Option<(NodeId, Peer)>,
    },
    /// The command may or may not be committed. Only the log shows which.
    #[error("outcome unknown: {0}")]
    Unknown(String),
    /// This replica has too little disk space; the command was not proposed. Reads still work.
    #[error("the disk of the leading master is full: {free_bytes} bytes are free; nothing was written")]
    DiskFull {
        /// Free disk space in bytes.
        free_bytes: u64,
    },
    /// Too many proposals are in flight; the command was not proposed.
    #[error("too many proposals in flight")]
    Busy,
    /// The command is longer than `max_command_bytes`; it was not proposed.
    #[error("command of {bytes} bytes exceeds the limit of {limit}")]
    TooLarge {
        /// Size of the command.
        bytes: usize,
        /// The configured `max_command_bytes`.
        limit: usize,
    },
}

/// Error from a leadership transfer.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum HandOverError {
    /// Only the leader can transfer leadership.
    #[error("not the leader{}", describe_leader(leader))]
    NotLeading {
        /// The current leader, if known.
        leader: Option<(NodeId, Peer)>,
    },
    /// No other voter is reachable.
    #[error("no other voter is reachable")]
    NoCandidate,
    /// The requested replica cannot take over.
    #[error("replica {to} cannot take over: {reason}")]
    Unfit {
        /// The requested replica.
        to: NodeId,
        /// Why it cannot take over.
        reason: String,
    },
    /// No replica took over in time. This replica may still be the leader.
    #[error("replica {to} did not take over within {within_ms} ms")]
    TimedOut {
        /// The intended successor.
        to: NodeId,
        /// The timeout in milliseconds.
        within_ms: u128,
    },
    /// The store failed or is shutting down.
    #[error("leadership transfer failed: {0}")]
    Failed(String),
}

/// Error from a membership change.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MembershipError {
    /// Only the leader can change the membership.
    #[error("not the leader{}", describe_leader(leader))]
    NotLeading {
        /// The current leader, if known.
        leader: Option<(NodeId, Peer)>,
    },
    /// The change is invalid, for the given reason.
    #[error("membership change rejected: {0}")]
    Refused(String),
    /// The change is not possible right now. Nothing was changed, and a retry may succeed.
    #[error("try again later: {0}")]
    Busy(String),
    /// The change may or may not take effect.
    #[error("outcome unknown: {0}")]
    Unknown(String),
}

/// Error from requesting a node ID from a cluster.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum JoinError {
    /// The request was rejected. Retrying does not help.
    #[error("failed to join the cluster: {0}")]
    Refused(String),
    /// No leader responded in time.
    #[error("no leader of the cluster responded within {within_s} s; last attempt: {last}")]
    NoAnswer {
        /// The timeout in seconds.
        within_s: u64,
        /// Result of the last attempt.
        last: String,
    },
    /// The data directory cannot be used.
    #[error(transparent)]
    Folder(#[from] OpenError), // released
}

/// Error from taking a snapshot.
#[derive(Debug, thiserror::Error)]
#[error("failed to take a snapshot: {0}")]
pub struct SnapshotError(pub String);

fn describe_leader(leader: &Option<(NodeId, Peer)>) -> String {
    match leader {
        Some((id, peer)) => format!("; the leader is replica {id} at {peer}"),
        None => "; no leader is known".to_owned(),
    }
}

/// Error from querying another replica's state machine.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("failed to query another replica: {0}")]
pub struct AskError(pub String);
