//! Tracker of running operations in the snapshot directory, so that shutdown can wait for them.
//!
//! Once closed, it rejects new operations and signals long ones to abort. Snapshots are written on threads that outlive
//! their callers, and a file renamed into place after shutdown would end up in a directory that may already have a new
//! owner.

use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

/// Tracker of running operations. Clones share state.
#[derive(Clone, Default)]
pub(super) struct Works {
    under_way: TaskTracker,
    ended: Arc<Mutex<bool>>,
}

impl Works {
    /// Registers an operation. `close` waits until the returned token is dropped.
    ///
    /// # Errors
    /// Fails if the store is closing.
    pub(super) fn begin(&self) -> io::Result<TaskTrackerToken> {
        // Take the token under the lock: either this call sees the close, or the close sees the token.
        let ended = self.ended.lock().unwrap_or_else(PoisonError::into_inner);
        if *ended { Err(closed()) } else { Ok(self.under_way.token()) }
    }

    /// Cancellation check that long operations call periodically.
    ///
    /// # Errors
    /// Fails if the store is closing.
    pub(super) fn go_on(&self) -> io::Result<()> {
        let ended = self.ended.lock().unwrap_or_else(PoisonError::into_inner);
        if *ended { Err(closed()) } else { Ok(()) }
    }

    /// Rejects new operations and waits for the running ones.
    pub(super) async fn close(&self) {
        *self.ended.lock().unwrap_or_else(PoisonError::into_inner) = true;
        self.under_way.close();
        self.under_way.wait().await;
    }
}

fn closed() -> io::Error {
    io::Error::other("the snapshot store is shutting down")
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn closing_waits_for_running_operations_and_rejects_new_ones() {
        let works = Works::default();
        let first = works.begin().unwrap();
        works.go_on().unwrap();
        let mut closing = Box::pin(works.close());
        assert!(closing.as_mut().now_or_never().is_none(), "an operation is still running");
        assert!(works.begin().is_err() && works.go_on().is_err());
        drop(first);
        closing.await;
    }
}
