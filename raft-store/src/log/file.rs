//! The file of the log's database or journal. During a commit, a write that finds the disk full waits for space.
//!
//! A disk can fill up before the storage monitor releases the reserve, and redb is unusable after any I/O error.
//! Repeating a write at a fixed offset is safe. A sync is never repeated: after its failure, the contents are unknown.

use std::fs::File;
use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{io, thread};

use redb::backends::FileBackend;
use redb::{BackendError, DatabaseError, StorageBackend};

use crate::disk::space::is_full;

const RETRY_DELAY: Duration = Duration::from_millis(100);
/// One minute.
const MAX_RETRIES: u32 = 600;

#[derive(Debug)]
pub(super) struct LogFile {
    file: FileBackend,
    waits_for_space: Arc<AtomicBool>,
}

impl LogFile {
    /// Opens or creates the file.
    pub(super) fn open(path: &Path, waits_for_space: Arc<AtomicBool>) -> Result<LogFile, DatabaseError> {
        let file = File::options().read(true).write(true).create(true).truncate(false).open(path)?;
        Ok(LogFile { file: FileBackend::new(file)?, waits_for_space })
    }

    fn max_retries(&self) -> u32 {
        if self.waits_for_space.load(Ordering::Relaxed) { MAX_RETRIES } else { 0 }
    }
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
    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        retry_while_full(self.max_retries(), RETRY_DELAY, || self.file.write(offset, data))
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        retry_while_full(self.max_retries(), RETRY_DELAY, || self.file.set_len(len))
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.file.read(offset, out)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn close(&self) -> io::Result<()> {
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
