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
    /// Returns the fence of a data directory, if it has one.
    pub fn read(dir: &Path) -> Option<Self> {
        [Self::Diverged, Self::RolledBack].into_iter().find(|reason| dir.join(reason.file_name()).exists())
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

/// Fails if the directory is fenced.
pub(crate) fn ensure_unfenced(dir: &Path) -> Result<(), OpenError> {
    let Some(fence) = FenceReason::read(dir) else { return Ok(()) };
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

pub(super) fn read_conflicts(dir: &Path) -> BTreeSet<NodeId> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .filter_map(|entry| entry.file_name().to_str()?.strip_prefix(CONFLICT_PREFIX)?.parse().ok())
        .collect()
}
