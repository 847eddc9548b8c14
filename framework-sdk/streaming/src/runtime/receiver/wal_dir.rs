//! A receiver's WAL directory: where it is, and how an executor that cannot use it tells its driver.

use std::io::ErrorKind;
use std::path::PathBuf;

use tepui_proto::outcome::TaskOutcome;

use super::ReceiverHost;
use crate::language::job::{Job, Receiver};
use crate::storage::FileFault;
use crate::storage::job_key::JobKey;

/// Returns the job's WAL directory on this agent, or `None` if it needs one from an agent that provides none.
pub(super) fn locate(job: &Job, receiver: &Receiver, host: &ReceiverHost, key: &JobKey) -> Option<PathBuf> {
    if let Some(dir) = receiver.wal_dir(&host.agent) {
        return Some(dir.join(&job.name));
    }

    // A directory that this container cannot see would be created again where it does not last.
    let provided = host.provided_dir.as_ref().filter(|dir| dir.is_dir())?;
    // A new job must not read the WALs of a removed one with the same name.
    Some(provided.join(format!("{}.{}", job.name, &key.mac(&["wal directory"])[..8])))
}

/// Why a receiver cannot use its WAL directory. The value is its executor's exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WalDirFault {
    Denied = 77,
    Full = 78,
    NotProvided = 79,
    Other = 74,
}

impl WalDirFault {
    pub(super) fn of(error: &FileFault) -> Self {
        let FileFault::Io { source, .. } = error else { return Self::Other };
        match source.kind() {
            ErrorKind::PermissionDenied => Self::Denied,
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => Self::Full,
            _ => Self::Other,
        }
    }

    pub(crate) fn from_outcome(outcome: &TaskOutcome) -> Option<Self> {
        let all = [Self::Denied, Self::Full, Self::NotProvided, Self::Other];
        all.into_iter().find(|fault| outcome.exit_code == Some((*fault as u8).into()))
    }

    /// Returns the cause and the remedy, for the job's status.
    pub(crate) fn describe(self, receiver: &Receiver, agent: &str) -> String {
        let dir = receiver.wal_dir(agent);
        let cause = match self {
            Self::Denied if dir.is_some() => {
                "permission denied; remove `source.wal`, so that the agent provides a directory, or give the job's \
                 Unix user access to this one and any previous one"
            }
            Self::Denied => {
                "permission denied; run the job as its previous Unix user, or give this one access to that \
                 user's WAL directory"
            }
            Self::Full => "the disk is full; free some space",
            Self::NotProvided => "the agent provides none; upgrade it, or set `source.wal`",
            Self::Other => "check the path and its disk; the failed executor's log has the error",
        };

        let path = dir.map(|dir| format!(" in {}", dir.display())).unwrap_or_default();
        format!("the receiver on agent {agent} cannot use its WAL directory{path}: {cause}")
    }
}
