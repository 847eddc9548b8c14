//! Copies of whole WALs. A copy is written as a `.part` file, and replaces the replica only once it is complete.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Seek};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tepui_std_ext::sync::lock;

use super::{WalStore, WalStoreError};
use crate::storage::wal::file::WalFile;
use crate::storage::{FileFault, remove_if_present};

impl WalStore {
    /// Writes one piece of a full copy of a closed WAL of `size` bytes. The copy replaces any local replica only with
    /// its last piece, because a partial copy would be mistaken for the whole WAL.
    ///
    /// # Errors
    /// If earlier pieces are missing, a block is corrupt, or on an I/O error.
    pub(crate) fn copy(&self, name: &str, at: u64, size: u64, bytes: &[u8]) -> Result<(), WalStoreError> {
        let _copying = lock(&self.copying);
        let (part, file) = self.open_part(name, at)?;

        let write = || {
            file.write_all_at(bytes, at).map_err(FileFault::io("write", &part))?;
            if at + (bytes.len() as u64) < size {
                return Ok(());
            }

            let copy = self.load_part(&part, file)?;
            if copy.size != size || !copy.corrupt.is_empty() {
                return Err(WalStoreError::InvalidBlocks(name.to_owned()));
            }
            self.install(name, &part, copy)
        };
        // The rest of a failed copy may be what fills the disk.
        write().inspect_err(|_| drop(remove_if_present(&part)))
    }

    /// Copies a WAL from a store on this host, with any corrupt blocks, which another replica may still repair.
    pub(crate) fn adopt(&self, source: &Self, name: &str) -> Result<(), WalStoreError> {
        let _copying = lock(&self.copying);
        let Some((original, size)) =
            lock(&source.logs).get(name).map(|log| (Arc::clone(&log.file), log.size))
        else {
            return Ok(());
        };

        let (part, mut file) = self.open_part(name, 0)?;
        let mut original = &*original;
        let copied = original.rewind().and_then(|()| io::copy(&mut original, &mut file));
        copied.map_err(FileFault::io("write", &part))?;

        let mut copy = self.load_part(&part, file)?;
        copy.add_corrupt_tail(size);
        self.install(name, &part, copy)
    }

    /// Writes the WALs whose files have been removed again, from their open descriptors, and their directory too.
    pub(crate) fn restore_removed(&self) -> Result<(), WalStoreError> {
        let writing = lock(&self.writing);
        let logs = lock(&self.logs);
        let removed =
            Vec::from_iter(logs.iter().filter(|(_, log)| log.is_removed()).map(|(name, _)| name.clone()));
        drop(logs);
        drop(writing);

        // Without a removed file, a missing directory may be a missing mount.
        if !removed.is_empty() {
            self.identity.restore(&self.dir, self.disk)?;
        }

        for name in removed {
            tracing::warn!(log = name, "the file of a WAL has been removed; writing it again");
            self.adopt(self, &name)?;
        }
        Ok(())
    }

    fn open_part(&self, name: &str, at: u64) -> Result<(PathBuf, File), WalStoreError> {
        let part = self.path(name)?.with_extension("part");
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(at == 0).open(&part);
        let file = file.map_err(FileFault::io("create", &part))?;

        let actual = file.metadata().map_err(FileFault::io("read", &part))?.len();
        if actual != at {
            return Err(WalStoreError::SizeMismatch { log: name.to_owned(), actual, expected: at });
        }
        Ok((part, file))
    }

    fn load_part(&self, part: &Path, file: File) -> Result<WalFile, FileFault> {
        self.disk.sync_file(&file).map_err(FileFault::io("fsync", part))?;
        WalFile::load(file).map_err(FileFault::io("read", part))
    }

    /// Makes a synced copy the replica of its WAL.
    fn install(&self, name: &str, part: &Path, mut copy: WalFile) -> Result<(), WalStoreError> {
        let _writing = lock(&self.writing);
        if self.is_sealed() {
            return Err(WalStoreError::Sealed);
        }

        // The copy is marked closed before it gets its name, so a crash leaves no writable replica.
        let old_size = self.with_log(name, |log| log.size).unwrap_or(0);
        self.mark_closed(name, old_size)?;
        copy.closed = true;

        // A stale driver's copy must not shorten a replica.
        if old_size > copy.size {
            self.with_log(name, |log| log.closed = true)?;
            return Ok(remove_if_present(part)?);
        }

        fs::rename(part, self.path(name)?).map_err(FileFault::io("rename", part))?;
        self.disk.sync_dir(&self.dir)?;
        let size = copy.size;
        // Closing a removed file writes to the disk, so that happens after the lock is released.
        let _replaced = lock(&self.logs).insert(name.to_owned(), copy);
        Ok(self.mark_closed(name, size)?)
    }
}
