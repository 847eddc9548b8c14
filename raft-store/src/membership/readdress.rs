//! Readdressing: new addresses for members that can no longer form a quorum at their recorded ones.
//!
//! The log is never rewritten. A file in the data directory redirects this replica's connections, the members hold a
//! normal election, and the leader commits the addresses as a membership change. Every request names its recipient, so
//! a wrong address cannot produce a wrong vote. A move applies only while the log has its old address, and the file is
//! deleted once all moves are committed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use tepui_std_ext::fs::AtomicWrite;

use crate::{Entry, NodeId, OpenError, Peer, RaftStore, StateMachine, codec, read_offline};

const MOVES_FILE: &str = "readdress";
const CHECKSUM_SEED: u64 = 0x7265_6164_6472;

/// Address changes that the log does not record yet.
pub(crate) struct PendingMoves {
    file: PathBuf,
    /// Each member's old and new addresses.
    moves: BTreeMap<NodeId, (Peer, Peer)>,
}

impl PendingMoves {
    pub(crate) fn read(dir: &Path) -> Result<Option<Self>, OpenError> {
        let file = dir.join(MOVES_FILE);
        let io_error = |source| OpenError::Io { what: file.display().to_string(), source };
        if !file.try_exists().map_err(io_error)? {
            return Ok(None);
        }

        let bytes = fs::read(&file).map_err(io_error)?;
        let moves = codec::unseal(CHECKSUM_SEED, &bytes).and_then(codec::from_bytes);
        let moves =
            moves.map_err(|e| io_error(io::Error::other(format!("{e}; readdress the replica again"))))?;
        Ok(Some(Self { file, moves }))
    }

    /// Returns the addresses that replace a member's recorded ones.
    pub(crate) fn find(&self, id: NodeId, recorded: &Peer) -> Option<&Peer> {
        self.moves.get(&id).filter(|(old, new)| old == recorded && old != new).map(|(_, new)| new)
    }

    pub(crate) fn delete(self) {
        match fs::remove_file(&self.file) {
            Ok(()) => tracing::info!("the new addresses of the members are committed"),
            Err(error) => {
                tracing::warn!(file = %self.file.display(), %error, "failed to delete an obsolete file")
            }
        }
    }

    fn write(&self) -> io::Result<()> {
        AtomicWrite::new(&self.file).temp_path(self.file.with_extension("new")).write_with(|file| {
            // The replica may run as another user. Its directory is private.
            file.set_permissions(Permissions::from_mode(0o644))?;
            file.write_all(&codec::seal(CHECKSUM_SEED, &codec::to_bytes(&self.moves)))
        })?;
        Ok(())
    }
}

impl RaftStore {
    /// Gives the stopped replica in `dir` new addresses for the listed members, replacing those of an earlier call.
    /// Returns the old and new addresses of all members. Call it with the same list for every replica.
    ///
    /// # Errors
    /// Those of [`read_offline`]. `Config` if a node ID is not a member, or two members would share an address.
    pub async fn readdress(
        dir: &Path,
        addresses: &BTreeMap<NodeId, Peer>,
    ) -> Result<BTreeMap<NodeId, (Peer, Peer)>, OpenError> {
        let members = read_offline(dir, NullMachine).await?.0.members;
        if let Some(id) = addresses.keys().find(|id| !members.contains_key(id)) {
            let known: Vec<_> = members.iter().map(|(id, (peer, _))| format!("{id} at {peer}")).collect();
            return Err(OpenError::Config(format!("{id} is not among the members: {}", known.join(", "))));
        }

        let mut moves = BTreeMap::new();
        let mut taken = BTreeSet::new();
        for (id, (old, _)) in members {
            let new = addresses.get(&id).unwrap_or(&old).clone();
            if !taken.insert(new.peer_addr.clone()) {
                return Err(OpenError::Config(format!("two members would be at {}", new.peer_addr)));
            }
            moves.insert(id, (old, new));
        }

        let pending = PendingMoves { file: dir.join(MOVES_FILE), moves };
        pending
            .write()
            .map_err(|source| OpenError::Io { what: pending.file.display().to_string(), source })?;
        Ok(pending.moves)
    }
}

/// A state machine without state, for reading only the membership.
struct NullMachine;

impl StateMachine for NullMachine {
    type Frozen = ();

    fn apply(&mut self, entries: Vec<Entry>) -> Vec<Bytes> {
        vec![Bytes::new(); entries.len()]
    }

    fn freeze(&self) {}

    fn write_snapshot((): &(), _: &mut dyn Write) -> io::Result<()> {
        Ok(())
    }

    fn install(&mut self, _: &mut dyn Read, _: u64) -> anyhow::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_moves_are_not_taken_for_absent() {
        let temp = tempfile::tempdir().unwrap();
        assert!(matches!(PendingMoves::read(temp.path()), Ok(None)));

        let file = temp.path().join(MOVES_FILE);
        std::os::unix::fs::symlink(&file, &file).unwrap();
        assert!(matches!(PendingMoves::read(temp.path()), Err(OpenError::Io { .. })));
    }
}
