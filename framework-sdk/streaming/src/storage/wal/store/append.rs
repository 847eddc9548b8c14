//! Writes of blocks into a WAL: appends, and the repair of a replica. A block counts only after its fsync.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use tepui_std_ext::sync::lock;

use super::{WalStore, WalStoreError};
use crate::storage::FileFault;
use crate::storage::wal::block;
use crate::storage::wal::file::WalFile;
use crate::storage::wal::size_mark::{self, OPEN_SUFFIX};

impl WalStore {
    /// Durably appends blocks to a WAL of `at` bytes. The first append creates the WAL. Blocking.
    ///
    /// # Errors
    /// If the WAL is closed or its size is not `at`. Nothing is appended in that case.
    pub(crate) fn append(&self, name: &str, at: u64, blocks: &[u8]) -> Result<(), WalStoreError> {
        self.append_if_awaited(name, at, blocks, || true)
    }

    /// Like [`Self::append`], but discards the blocks if no request waits for them any more once they are synced.
    ///
    /// Their writer has ended the WAL by then. A replica that grew afterwards would look like the only copy of
    /// acknowledged records, for which the driver holds the watermark.
    pub(crate) fn append_if_awaited(
        &self,
        name: &str,
        at: u64,
        blocks: &[u8],
        is_awaited: impl FnOnce() -> bool,
    ) -> Result<(), WalStoreError> {
        let _writing = lock(&self.writing);
        if self.is_sealed() {
            return Err(WalStoreError::Sealed);
        }

        let path = self.path(name)?;
        if at == 0 && !lock(&self.logs).contains_key(name) {
            let mut options = OpenOptions::new();
            let file = options.read(true).write(true).create_new(true).open(&path);
            let file = file.map_err(FileFault::io("create", &path))?;
            self.disk.sync_dir(&self.dir)?;
            lock(&self.logs).insert(name.to_owned(), WalFile::empty(file));
        }

        let size = self.with_log(name, |log| log.size)?;
        if self.is_closed(name) {
            return Err(WalStoreError::Closed(name.to_owned()));
        }
        if size != at {
            return Err(WalStoreError::SizeMismatch { log: name.to_owned(), actual: size, expected: at });
        }
        // A read may find a corrupt block meanwhile, which closes the WAL, so the driver takes its size for final.
        self.write_blocks(name, at, blocks, |log| !log.closed && is_awaited())?;

        // The blocks are durable, so a failure here must not make their sender repeat them.
        let mark = self.with_log(name, |log| log.size_mark.take())?;
        let mark = mark.or_else(|| File::create(self.dir.join(format!("{name}{OPEN_SUFFIX}"))).ok());
        if let Some(mark) = &mark {
            size_mark::write(mark, at + blocks.len() as u64);
        }
        self.with_log(name, |log| log.size_mark = mark)
    }

    /// Closes a replica, and writes blocks of another one at its end or over its corrupt blocks.
    ///
    /// # Errors
    /// If neither is at `at`, a block is corrupt, or on an I/O error.
    pub(crate) fn complete(&self, name: &str, at: u64, blocks: &[u8]) -> Result<(), WalStoreError> {
        if block::valid_prefix_len(blocks) != blocks.len() {
            return Err(WalStoreError::InvalidBlocks(name.to_owned()));
        }
        self.close(name)?;

        let _writing = lock(&self.writing);
        let size = self.with_log(name, |log| log.size)?;
        let is_corrupt = self.with_log(name, |log| log.corrupt.iter().any(|range| range.contains(&at)))?;
        if size != at && !is_corrupt {
            return Err(WalStoreError::SizeMismatch { log: name.to_owned(), actual: size, expected: at });
        }

        self.write_blocks(name, at, blocks, |_| true)?;
        self.with_log(name, |log| log.record_verification(&(at..at + blocks.len() as u64), &[]))
    }

    /// The caller must hold `writing`. After the fsync, `may_keep` decides whether the blocks count.
    fn write_blocks(
        &self,
        name: &str,
        at: u64,
        blocks: &[u8],
        may_keep: impl FnOnce(&WalFile) -> bool,
    ) -> Result<(), WalStoreError> {
        let path = self.path(name)?;
        let file = self.with_log(name, |log| Arc::clone(&log.file))?;
        let written = file.write_all_at(blocks, at).and_then(|()| self.disk.sync_file(&file));

        let result = self.with_log(name, |log| match written {
            Ok(()) => {
                if !may_keep(log) {
                    return Err(WalStoreError::Closed(name.to_owned()));
                }

                // The size grows only after the fsync, because the driver takes it for durable.
                log.add_boundary(at + blocks.len() as u64);
                Ok(())
            }
            Err(error) => {
                log.closed = true;
                Err(FileFault::io("write", &path)(error).into())
            }
        })?;

        if result.is_err() {
            // It is unknown how much reached the disk, so end the WAL before this write.
            drop(file.set_len(self.with_log(name, |log| log.size)?));
        }
        result
    }
}
