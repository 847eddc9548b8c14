//! Errors that prevent a master from starting, or make it stop.

use std::net::SocketAddr;
use std::path::PathBuf;

use tepui_raft_store::{BootstrapError, JoinError, OpenError};

use super::rejoin::RejoinError;
use crate::config::ConfigError;
use crate::security::SecurityError;

const LOST_STATE_ADVICE: &str = "If the other masters have a majority, run `tepui raft rejoin` on this host. \
    Otherwise start them, or run `tepui raft recover` on another master's directory, or `tepui raft restore`";

/// Error that prevented a master from starting or made it stop.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ServerError {
    #[error("invalid configuration: {0}")]
    Config(#[from] ConfigError),
    #[error("failed to {what} {}: {source}", path.display())]
    File { what: &'static str, path: PathBuf, source: std::io::Error },
    #[error("cannot listen on {address}: {source}")]
    Listen { address: SocketAddr, source: std::io::Error },
    #[error("failed to open the Raft store: {0}")]
    Open(OpenError),
    #[error(
        "failed to open the Raft store: {0}. Correct the flags or the release, or run `tepui raft rejoin`"
    )]
    Foreign(OpenError),
    /// The Raft store is corrupt, and the master knows no cluster to rejoin.
    #[error("{0}. {LOST_STATE_ADVICE}")]
    Corrupt(OpenError),
    #[error("{cause}. This master could not rejoin its cluster unaided: {error}. {LOST_STATE_ADVICE}")]
    UnaidedRejoin { cause: OpenError, error: Box<RejoinError> },
    #[error(
        "this master could not rejoin its cluster: {0}. Run `tepui raft rejoin` with other flags, or --cancel"
    )]
    RequestedRejoin(RejoinError),
    /// The master is fenced, and rejoins at its next start.
    #[error("{0}; start this master again, and it rejoins under a new node ID")]
    RolledBack(String),
    #[error(
        "this master holds acknowledged writes that the other masters have lost, because one of them was started \
         from an older copy of its disk. To give these writes up, run `tepui raft rejoin --work-dir {dir}`. To keep \
         them and give up what the others have written since, stop all masters and run `tepui raft recover {dir}`. \
         If the others have no leader, run `tepui raft recover` on the side that you keep",
        dir = work_dir.display()
    )]
    Diverged { work_dir: PathBuf },
    #[error(transparent)]
    Security(#[from] SecurityError),
    #[error("{0}")]
    AuditLog(std::io::Error),
    #[error("--join: {0}")]
    Join(#[from] JoinError),
    #[error("failed to bootstrap the cluster: {0}")]
    Bootstrap(#[from] BootstrapError),
    #[error(
        "--bootstrap would create a second cluster: an existing one has a master at this address. To replace that \
         master, run `tepui raft rejoin` on this host with --join (in a secure cluster, also with --token-file). To \
         create a new cluster, stop the old masters and delete {}",
        refusal_file.display()
    )]
    ClusterExists { refusal_file: PathBuf },
    /// This replica cannot continue; a restart alone does not help.
    #[error("{0}")]
    Fatal(String),
}

impl From<OpenError> for ServerError {
    fn from(error: OpenError) -> ServerError {
        match error {
            OpenError::Damaged { .. } => ServerError::Corrupt(error),
            OpenError::Foreign { .. } => ServerError::Foreign(error),
            _ => ServerError::Open(error),
        }
    }
}
