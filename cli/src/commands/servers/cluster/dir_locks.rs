//! The locks in a server's work directory, which show whether that server runs.

use std::fs::{File, TryLockError};
use std::io;

use anyhow::{Context, bail};
use rustix::fs::{FlockOperation, fcntl_lock};
use rustix::io::Errno;

use super::admission::RAFT_DIR;
use super::plan::{HostPlan, ServerKind};

/// Linux has two kinds of lock, which do not exclude each other.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LockKind {
    /// That of `flock`.
    File,
    /// Those of `fcntl`, which redb takes.
    Ranges,
}

/// Fails if the server runs. Otherwise the returned files keep it from starting.
pub(super) fn lock_out_server(plan: &HostPlan, kind: ServerKind) -> anyhow::Result<Vec<File>> {
    let dir = plan.work_dir(kind);
    let paths = match kind {
        ServerKind::Agent => vec![(dir.join("meta/lock"), LockKind::File)],
        // A master holds the first until it has the second.
        ServerKind::Master => {
            vec![(dir.clone(), LockKind::File), (dir.join(RAFT_DIR).join("log.redb"), LockKind::Ranges)]
        }
    };

    let mut locks = Vec::new();
    for (path, lock_kind) in paths {
        let file = match File::options().read(true).write(lock_kind == LockKind::Ranges).open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            opened => opened.with_context(|| format!("open {}", path.display()))?,
        };

        match try_lock(&file, lock_kind) {
            Ok(()) => locks.push(file),
            Err(TryLockError::WouldBlock) => {
                bail!("the {kind} runs without a unit from `tepui cluster`; stop it, and repeat the command")
            }
            Err(TryLockError::Error(error)) => {
                return Err(error).with_context(|| format!("lock {}", path.display()));
            }
        }
    }
    Ok(locks)
}

fn try_lock(file: &File, kind: LockKind) -> Result<(), TryLockError> {
    match kind {
        LockKind::File => file.try_lock(),
        LockKind::Ranges => match fcntl_lock(file, FlockOperation::NonBlockingLockExclusive) {
            Err(Errno::AGAIN | Errno::ACCESS) => Err(TryLockError::WouldBlock),
            result => result.map_err(|errno| TryLockError::Error(errno.into())),
        },
    }
}
