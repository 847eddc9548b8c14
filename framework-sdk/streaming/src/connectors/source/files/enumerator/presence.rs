//! Presence of the source directory: a driver that has seen it waits a while for it to return.
//!
//! The wait is bounded, because only this host may have lost a mount. The driver then fails, and so do its successors
//! until one is on a host that has the directory.

use std::time::{Duration, SystemTime};

use tracing::warn;

use crate::language::job::Directory;

const MAX_WAIT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy)]
pub(super) enum DirectoryPresence {
    Unseen,
    Present,
    MissingSince(SystemTime),
}

impl DirectoryPresence {
    /// Looks for the directory, and returns why the scan must wait, if it must.
    pub(super) fn check(&mut self, dir: &Directory, now: SystemTime) -> Option<String> {
        // The listing reports any other error.
        if dir.bucket.is_some() || dir.path.try_exists().unwrap_or(true) {
            *self = Self::Present;
            return None;
        }

        let since = match *self {
            Self::Unseen => return None,
            Self::Present => {
                warn!(path = %dir.path.display(), "the source directory no longer exists; waiting for it");
                now
            }
            Self::MissingSince(since) => since,
        };
        *self = Self::MissingSince(since);

        let may_return = now.duration_since(since).is_ok_and(|waited| waited < MAX_WAIT);
        may_return
            .then(|| format!("`source.path` ({}) no longer exists; restore or mount it", dir.path.display()))
    }

    pub(super) fn is_missing(self) -> bool {
        matches!(self, Self::MissingSince(_))
    }
}
