//! Guard file of the log: records the last acknowledged commit. A log that ends before that commit has lost entries.
//!
//! The file is overwritten in place and synced after every commit, before the commit is acknowledged. It is therefore
//! never ahead of the log and never behind an acknowledgment. This distinguishes a corrupt last commit from an
//! interrupted one, which redb cannot do: in both cases it falls back to the older of its two commit slots.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::disk::{Damage, Tail};
use crate::codec;

const PLACE: u64 = 0x6775_6172_6400;
/// Fixed record size, so that a shorter record never leaves the end of a longer one behind.
const SIZE: usize = 64;

/// The open guard file.
#[derive(Debug)]
pub(crate) struct Guard {
    path: PathBuf,
    file: File,
}

impl Guard {
    /// Reads the guard file, if there is one. An empty file counts as none: a crash came between its creation and its
    /// first record, before anything was acknowledged.
    pub(crate) fn read(path: &Path) -> Result<Option<Tail>, GuardError> {
        let bytes = match std::fs::read(path) {
            Ok(bytes) if bytes.is_empty() => return Ok(None),
            Ok(bytes) => bytes,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(e) => return Err(GuardError::Io(e)),
        };
        let damaged = |what: String| GuardError::Damaged(Damage(what));
        if let Some(version) = bytes.first().filter(|version| **version > codec::FORMAT) {
            return Err(GuardError::Newer(*version));
        }
        if bytes.len() != SIZE {
            return Err(damaged(format!("it has {} bytes instead of {SIZE}", bytes.len())));
        }
        let body = codec::unseal(PLACE, &bytes).map_err(|e| damaged(e.to_string()))?;
        let (tail, _padding) = codec::split(body).map_err(|e| damaged(e.to_string()))?;
        Ok(Some(tail))
    }

    /// Opens the guard for writing, creating it durably if it is missing.
    pub(crate) fn open(path: &Path, tail: Tail) -> io::Result<Guard> {
        let file = OpenOptions::new().write(true).create(true).truncate(false).open(path)?;
        let guard = Guard { path: path.to_owned(), file };
        guard.write(tail)?;
        // Sync even if the file existed: the process that created it may have been killed before syncing.
        guard.file.sync_all()?;
        if let Some(parent) = path.parent() {
            File::open(parent)?.sync_all()?;
        }
        Ok(guard)
    }

    /// Records that everything up to this commit may be acknowledged.
    pub(crate) fn write(&self, tail: Tail) -> io::Result<()> {
        let mut body = codec::to_bytes(&tail);
        body.resize(SIZE - 5, 0);
        // The record fits in one sector, so the write is atomic.
        self.file
            .write_all_at(&codec::seal(PLACE, &body), 0)
            .and_then(|()| self.file.sync_data())
            .map_err(|e| io::Error::new(e.kind(), format!("{}: {e}", self.path.display())))
    }
}

/// Error from reading the guard file.
#[derive(Debug)]
pub(crate) enum GuardError {
    /// A newer build wrote the file, with this format version.
    Newer(u8),
    Damaged(Damage),
    Io(io::Error),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::LogIdRecord;

    fn tail(serial: u64) -> Tail {
        Tail { serial, last: Some(LogIdRecord { term: u64::MAX, node: u64::MAX, index: u64::MAX - serial }) }
    }

    #[test]
    fn the_tail_round_trips() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("guard");
        assert!(Guard::read(&path).unwrap().is_none());
        let guard = Guard::open(&path, Tail::default()).unwrap();
        assert_eq!(Guard::read(&path).unwrap(), Some(Tail::default()));
        guard.write(tail(u64::MAX)).unwrap();
        guard.write(tail(3)).unwrap();
        assert_eq!(Guard::read(&path).unwrap(), Some(tail(3)));
    }

    #[test]
    fn corruption_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("guard");
        Guard::open(&path, tail(9)).unwrap();
        let good = std::fs::read(&path).unwrap();
        for byte in 0..good.len() {
            let mut bad = good.clone();
            bad[byte] ^= 4;
            std::fs::write(&path, &bad).unwrap();
            let refused = matches!(
                (byte, Guard::read(&path)),
                (0, Err(GuardError::Newer(5))) | (1.., Err(GuardError::Damaged(_)))
            );
            assert!(refused, "byte {byte}");
        }
        bad_version(&path, &good, 0);
        std::fs::write(&path, &good[..20]).unwrap();
        assert!(matches!(Guard::read(&path), Err(GuardError::Damaged(_))));
        std::fs::write(&path, []).unwrap();
        assert!(Guard::read(&path).unwrap().is_none(), "an empty file counts as no guard");
    }

    fn bad_version(path: &Path, good: &[u8], version: u8) {
        let mut bad = good.to_vec();
        bad[0] = version;
        std::fs::write(path, &bad).unwrap();
        assert!(matches!(Guard::read(path), Err(GuardError::Damaged(_))), "version {version} is invalid");
    }

    /// The bytes are those of the first build with a guard file; the format has not changed since.
    #[test]
    fn a_guard_of_version_1_is_read() {
        let mut written = vec![1, 0x14, 0x44, 0xb9, 0x58, 9, 1, 2, 1, 77];
        written.resize(SIZE, 0);
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("guard");
        std::fs::write(&path, &written).unwrap();
        let last = Some(LogIdRecord { term: 2, node: 1, index: 77 });
        assert_eq!(Guard::read(&path).unwrap(), Some(Tail { serial: 9, last }));
    }
}
