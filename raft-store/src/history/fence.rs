//! Fence of a data directory: an empty file that keeps its replica stopped, also when the witnesses are gone.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use tepui_std_ext::fs::AtomicWrite;

use crate::config::NodeId;
use crate::error::OpenError;

/// Begins the name of an empty file for each peer whose log has forked from this one.
const CONFLICT_PREFIX: &str = "conflict-with-";

/// Why a replica with intact files must not run under its node ID again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FenceReason {
    /// It has lost writes, and can [rejoin](crate::RaftStore::rejoin).
    #[error("it went back in time: it lacks writes that it had reported to other replicas")]
    RolledBack,
    /// It may hold the only copy of acknowledged commands.
    #[error("it has committed entries that the leader lacks, so another replica must have gone back in time")]
    Diverged,
}

impl FenceReason {
    /// Returns the fence of a data directory, if it is known to have one. In doubt, the store does not open.
    pub fn read(dir: &Path) -> Option<Self> {
        Self::try_read(dir).ok()?
    }

    fn try_read(dir: &Path) -> io::Result<Option<Self>> {
        for reason in [Self::Diverged, Self::RolledBack] {
            if dir.join(reason.file_name()).try_exists()? {
                return Ok(Some(reason));
            }
        }
        Ok(None)
    }

    pub(crate) fn write(self, dir: &Path) -> io::Result<()> {
        AtomicWrite::new(&dir.join(self.file_name())).write(&[])
    }

    fn file_name(self) -> &'static str {
        match self {
            Self::RolledBack => "fenced-rolled-back",
            Self::Diverged => "fenced-diverged",
        }
    }
}

/// Fails if the directory is fenced, or if that cannot be determined.
pub(crate) fn ensure_unfenced(dir: &Path) -> Result<(), OpenError> {
    let io_error = |source| OpenError::Io { what: dir.display().to_string(), source };
    let Some(fence) = FenceReason::try_read(dir).map_err(io_error)? else { return Ok(()) };
    let file = dir.to_owned();
    let reason = fence.to_string();

    Err(match fence {
        FenceReason::RolledBack => OpenError::Damaged { file, reason },
        FenceReason::Diverged => OpenError::Foreign { file, reason },
    })
}

pub(super) fn write_conflict(dir: &Path, peer: NodeId) -> io::Result<()> {
    AtomicWrite::new(&dir.join(format!("{CONFLICT_PREFIX}{peer}"))).write(&[])
}

pub(super) fn read_conflicts(dir: &Path) -> Result<BTreeSet<NodeId>, OpenError> {
    let io_error = |source| OpenError::Io { what: dir.display().to_string(), source };
    let mut peers = BTreeSet::new();
    for entry in std::fs::read_dir(dir).map_err(io_error)? {
        let name = entry.map_err(io_error)?.file_name();
        peers.extend(
            name.to_str().and_then(|name| name.strip_prefix(CONFLICT_PREFIX)?.parse::<NodeId>().ok()),
        );
    }
    Ok(peers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_fences_and_conflicts_are_not_taken_for_absent() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        write_conflict(dir, 3).unwrap();
        assert_eq!(read_conflicts(dir).unwrap(), BTreeSet::from([3]));
        ensure_unfenced(dir).unwrap();

        // Not even root can follow a link to itself.
        let unreadable = dir.join(FenceReason::RolledBack.file_name());
        std::os::unix::fs::symlink(&unreadable, &unreadable).unwrap();
        assert!(matches!(ensure_unfenced(dir), Err(OpenError::Io { .. })));
        assert!(matches!(read_conflicts(&unreadable), Err(OpenError::Io { .. })));
    }
}
