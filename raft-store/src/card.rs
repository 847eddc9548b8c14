//! Identity file of a Raft data directory: its incarnation and node ID.
//!
//! The file is written when the directory is first used, and changes only to add the node ID. It distinguishes the
//! directory that the cluster knows from one that was wiped or lost its log. A directory whose log is missing is
//! rejected.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::codec;
use crate::config::NodeId;
use crate::error::OpenError;
use crate::seat::Incarnation;

const FILE: &str = "incarnation";
const PLACE: u64 = 0x696e_6361_726e;
/// File name prefix of the log files.
const LOG: &str = "log";

/// Node identity, as stored in the identity file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Card {
    pub(crate) incarnation: Incarnation,
    /// `None` until the cluster has assigned a node ID.
    pub(crate) node_id: Option<NodeId>,
}

impl Card {
    /// Reads the identity file of `dir`, if there is one.
    pub(crate) fn read(dir: &Path) -> Result<Option<Card>, OpenError> {
        let file = dir.join(FILE);
        let bytes = match fs::read(&file) {
            Ok(bytes) => bytes,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(OpenError::Io { what: file.display().to_string(), source }),
        };
        let card = codec::unseal(PLACE, &bytes).and_then(codec::from_bytes);
        card.map(Some).map_err(|e| OpenError::Damaged { file, reason: e.to_string() })
    }

    /// Returns the identity to request a node ID with, creating it if needed. It is persisted first, so that a repeated
    /// request gets the same node ID.
    pub(crate) fn draft(dir: &Path) -> Result<Card, OpenError> {
        make_folder(dir)?;
        if let Some(card) = Card::read(dir)? {
            return Ok(card);
        }
        let card = Card { incarnation: Incarnation::draw(), node_id: None };
        card.write(dir)?;
        Ok(card)
    }

    /// Checks that the directory belongs to this replica and has not lost its log. Called before the log is opened.
    pub(crate) fn check(dir: &Path, node_id: NodeId) -> Result<(), OpenError> {
        let Some(Card { node_id: Some(owner), .. }) = Card::read(dir)? else { return Ok(()) };
        let file = dir.join(FILE);
        if owner != node_id {
            let reason = format!("it belongs to replica {owner}, not to {node_id}");
            return Err(OpenError::Foreign { file, reason });
        }
        let io_error = |source| OpenError::Io { what: dir.display().to_string(), source };
        for entry in fs::read_dir(dir).map_err(io_error)? {
            if entry.map_err(io_error)?.file_name().to_string_lossy().starts_with(LOG) {
                return Ok(());
            }
        }
        let reason = format!("the log of replica {node_id} is missing, but the directory was used before");
        Err(OpenError::Damaged { file: dir.to_owned(), reason })
    }

    /// Assigns the directory to this replica, after the log was opened or created. Creates the identity file in
    /// directories from older versions, which have none.
    pub(crate) fn complete(dir: &Path, node_id: NodeId) -> Result<Incarnation, OpenError> {
        let found = Card::read(dir)?;
        let incarnation = found.map_or_else(Incarnation::draw, |card| card.incarnation);
        let card = Card { incarnation, node_id: Some(node_id) };
        if found != Some(card) {
            card.write(dir)?;
        }
        Ok(incarnation)
    }

    /// Writes the file atomically and durably.
    fn write(&self, dir: &Path) -> Result<(), OpenError> {
        let (path, draft) = (dir.join(FILE), dir.join(format!("{FILE}.new")));
        let bytes = codec::seal(PLACE, &codec::to_bytes(self));
        let written = (|| {
            let mut file =
                OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&draft)?;
            file.write_all(&bytes)?;
            file.sync_all()?;
            fs::rename(&draft, &path)?;
            File::open(dir)?.sync_all()
        })();
        written.map_err(|source| OpenError::Io { what: path.display().to_string(), source })
    }
}

/// Creates the data directory with mode 0700, because the log holds client commands, which may contain secrets.
pub(crate) fn make_folder(dir: &Path) -> Result<(), OpenError> {
    let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
    made.map_err(|source| OpenError::Io { what: dir.display().to_string(), source })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_identity_is_stable_across_join_attempts() {
        let folder = tempfile::tempdir().unwrap();
        let dir = folder.path().join("raft");
        let card = Card::draft(&dir).unwrap();
        assert_eq!((Card::draft(&dir).unwrap(), card.node_id), (card, None));
        Card::check(&dir, 4).unwrap();
        assert_eq!(Card::complete(&dir, 4).unwrap(), card.incarnation);
        assert_eq!(Card::draft(&dir).unwrap(), Card { node_id: Some(4), ..card });
    }

    #[test]
    fn a_directory_that_lost_its_log_is_rejected() {
        let folder = tempfile::tempdir().unwrap();
        let dir = folder.path();
        Card::complete(dir, 2).unwrap();
        assert!(matches!(Card::check(dir, 2), Err(OpenError::Damaged { .. })));
        fs::write(dir.join("log.redb"), "x").unwrap();
        Card::check(dir, 2).unwrap();
        assert!(matches!(Card::check(dir, 3), Err(OpenError::Foreign { .. })));
    }

    #[test]
    fn corruption_is_detected() {
        let folder = tempfile::tempdir().unwrap();
        let dir = folder.path();
        Card::complete(dir, 2).unwrap();
        let good = fs::read(dir.join(FILE)).unwrap();
        for byte in 0..good.len() {
            let mut bad = good.clone();
            bad[byte] ^= 1;
            fs::write(dir.join(FILE), bad).unwrap();
            assert!(Card::read(dir).is_err(), "byte {byte}");
        }
    }
}
