//! An exclusive `flock` that ends as soon as its guard is dropped.

use std::fs::{File, TryLockError};
use std::io;

/// Closing the file would not be enough: a child that another thread is spawning has a copy of every descriptor until
/// it calls `exec`, and the lock lasts until the last copy is closed.
#[derive(Debug)]
pub(crate) struct FileLock(File);

impl FileLock {
    /// Returns `None` if the lock is held through another opening of the file.
    pub(crate) fn try_acquire(file: File) -> io::Result<Option<Self>> {
        match file.try_lock() {
            Ok(()) => Ok(Some(Self(file))),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    pub(crate) fn file(&self) -> &File {
        &self.0
    }
}

impl Drop for FileLock {
    fn drop(&mut self) {
        // If this fails, closing the file releases the lock a little later.
        let _unlocked = self.0.unlock();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_ends_although_a_child_still_has_a_copy_of_its_descriptor() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let acquire = || FileLock::try_acquire(file.reopen().unwrap()).unwrap();
        let lock = acquire().unwrap();
        let _copy_in_child = lock.file().try_clone().unwrap();
        assert!(acquire().is_none());

        drop(lock);

        assert!(acquire().is_some());
    }
}
