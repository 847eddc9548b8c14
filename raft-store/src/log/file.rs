//! The file of the log's database or journal. During a commit, a write that finds the disk full waits for space.
//!
//! A disk can fill up before the storage monitor releases the reserve, and redb is unusable after any I/O error.
//! Repeating a write at a fixed offset is safe. A sync is never repeated: after its failure, the contents are unknown.

use std::fs::File;
use std::ops::Bound;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{io, thread};

use redb::backends::FileBackend;
use redb::{BackendError, DatabaseError, StorageBackend};
use tepui_std_ext::fs::rewrite_and_sync;

use crate::disk::space::{is_full, release_reserve_step};

const RETRY_DELAY: Duration = Duration::from_millis(100);
/// One minute.
const MAX_RETRIES: u32 = 600;

/// The position of the flags in redb's file format. The library reports them only after it has written to the file.
const HEADER_FLAGS_OFFSET: u64 = 9;
/// The flag that redb sets when it opens a database, and clears when it has synced and closed it without an error.
const RECOVERY_REQUIRED: u8 = 2;
const WHOLE_FILE: (Bound<u64>, Bound<u64>) = (Bound::Unbounded, Bound::Unbounded);

#[derive(Debug)]
pub(super) struct LogFile {
    file: FileBackend,
    /// The data directory, which has the reserve.
    dir: PathBuf,
    waits_for_space: Arc<AtomicBool>,
}

impl LogFile {
    pub(super) fn open(path: &Path, waits_for_space: Arc<AtomicBool>) -> Result<LogFile, DatabaseError> {
        let file = File::options().read(true).write(true).create(true).truncate(false).open(path)?;
        let dir = path.parent().unwrap_or(path).to_owned();
        Ok(LogFile { file: FileBackend::new(file), dir, waits_for_space })
    }

    /// Opens or creates the database. If its last process did not close it, all of it is written again first.
    ///
    /// That process may have exited because a sync failed. The page cache then has commits that the disk lacks, and
    /// redb would verify them there and build on them.
    pub(super) fn open_database(
        path: &Path,
        waits_for_space: Arc<AtomicBool>,
    ) -> Result<LogFile, DatabaseError> {
        let log_file = Self::open(path, waits_for_space)?;
        let file = File::options().read(true).write(true).open(path)?;
        if !is_unclosed(&file)? {
            return Ok(log_file);
        }

        // The database of a running process looks the same.
        let (start, end) = WHOLE_FILE;
        if !log_file.try_lock_range(start, end)? {
            return Err(DatabaseError::DatabaseAlreadyOpen);
        }
        rewrite_and_sync(&file)?;
        log_file.unlock_range(start, end)?;
        Ok(log_file)
    }

    /// Repeats a write that finds the disk full: at once while there is a reserve to release, so that no other program
    /// takes that first, and then after waiting.
    fn write_with_reserve(&self, write: impl Fn() -> io::Result<()>) -> io::Result<()> {
        retry_while_full(self.max_retries(), RETRY_DELAY, || {
            let mut result = write();
            while result.as_ref().is_err_and(is_full) && release_reserve_step(&self.dir) {
                result = write();
            }
            result
        })
    }

    fn max_retries(&self) -> u32 {
        if self.waits_for_space.load(Ordering::Relaxed) { MAX_RETRIES } else { 0 }
    }
}

fn is_unclosed(database: &File) -> io::Result<bool> {
    let mut flags = [0];
    database.read_at(&mut flags, HEADER_FLAGS_OFFSET)?;
    Ok(flags[0] & RECOVERY_REQUIRED != 0)
}

fn retry_while_full(
    retries: u32,
    delay: Duration,
    mut write: impl FnMut() -> io::Result<()>,
) -> io::Result<()> {
    for attempt in 0..retries {
        let result = write();
        if !result.as_ref().is_err_and(is_full) {
            return result;
        }

        if attempt == 0 {
            tracing::warn!("the disk is full; the log waits for free space");
        }
        thread::sleep(delay);
    }
    write()
}

impl StorageBackend for LogFile {
    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        Ok(self.write_with_reserve(|| Ok(self.file.write(offset, data)?))?)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        Ok(self.write_with_reserve(|| Ok(self.file.set_len(len)?))?)
    }

    fn len(&self) -> Result<u64, BackendError> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.file.read(offset, out)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.file.sync_data()
    }

    fn close(&self) -> Result<(), BackendError> {
        self.file.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.try_lock_range(start, end)
    }

    fn try_lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.query_lock_range(start, end)
    }
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind::{Other, StorageFull};

    use super::*;

    #[test]
    fn a_database_counts_as_unclosed_until_redb_has_closed_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("database");
        let database = redb::Database::create(&path).unwrap();
        let file = File::open(&path).unwrap();

        assert!(is_unclosed(&file).unwrap());
        let second = LogFile::open_database(&path, Arc::default());
        assert!(matches!(second, Err(DatabaseError::DatabaseAlreadyOpen)));

        drop(database);
        assert!(!is_unclosed(&file).unwrap());
    }

    #[test]
    fn only_a_write_to_a_full_disk_is_repeated() {
        for (retries, errors, expected) in [
            (2, vec![StorageFull; 2], None),
            (2, vec![StorageFull; 3], Some(StorageFull)),
            (2, vec![StorageFull, Other], Some(Other)),
            (0, vec![StorageFull], Some(StorageFull)),
        ] {
            let mut errors = errors.into_iter();
            let write = || errors.next().map_or(Ok(()), |kind| Err(io::Error::from(kind)));
            let result = retry_while_full(retries, Duration::ZERO, write);
            assert_eq!(result.err().map(|error| error.kind()), expected);
        }
    }
}
