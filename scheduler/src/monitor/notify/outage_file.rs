//! A master's notice that it has no leader, kept in its work directory because nothing can be replicated then.
//!
//! The repair of an outage often restarts the master, which must still post the end.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use prost::Message;
use tepui_scheduler_core::registry::Notice;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::monitor::history::replace_file;

/// A notice does not wait longer for the disk, which may have caused the outage.
const DISK_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct OutageFile {
    path: PathBuf,
    /// What was last read or saved. A failed write is not repeated, so a disk that hangs holds few threads.
    notice: Option<Notice>,
}

impl OutageFile {
    pub(super) fn new(work_dir: &Path, webhook: &str) -> Self {
        Self { path: work_dir.join(format!("outage-{webhook}.notice")), notice: None }
    }

    pub(super) async fn load(&mut self) -> &[Notice] {
        self.notice =
            self.access(|path| Notice::decode(&fs::read(path)?[..]).map_err(io::Error::other)).await;
        // A power failure may leave the file empty.
        self.notice.take_if(|notice| notice.id.is_empty());
        self.notice.as_slice()
    }

    pub(super) async fn save(&mut self, notice: Option<Notice>) {
        if notice == self.notice {
            return;
        }

        self.notice.clone_from(&notice);
        let write = move |path: &Path| match notice {
            Some(notice) => replace_file(path, &notice.encode_to_vec()),
            None => fs::remove_file(path),
        };
        self.access(write).await;
    }

    async fn access<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Option<T> {
        let path = self.path.clone();
        let result = match timeout(DISK_TIMEOUT, spawn_blocking(move || work(&path))).await {
            Ok(joined) => joined.ok()?,
            Err(elapsed) => Err(elapsed.into()),
        };

        if let Err(error) = &result
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(path = %self.path.display(), %error, "the end of an outage may not be posted");
        }
        result.ok()
    }
}
