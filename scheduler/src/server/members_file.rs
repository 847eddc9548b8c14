//! The file `members.json` in the work directory: whom a master contacts when its Raft store is lost.
//!
//! It is a hint that every start rewrites, so an unreadable file counts as none.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tepui_raft_store::{NodeId, Peer, RaftStore};
use tepui_std_ext::fs::AtomicWrite;

const MEMBERS_FILE: &str = "members.json";
const RETRY_DELAY: Duration = Duration::from_mins(1);

#[derive(PartialEq, Serialize, Deserialize)]
pub(super) struct MembersFile {
    pub(super) cluster_id: String,
    /// Whether this master has ever voted. It then gets its vote back, even with `--learner`.
    pub(super) was_voter: bool,
    pub(super) others: Vec<Peer>,
}

impl MembersFile {
    pub(super) fn read(work_dir: &Path) -> Option<Self> {
        serde_json::from_slice(&std::fs::read(work_dir.join(MEMBERS_FILE)).ok()?).ok()
    }

    pub(super) fn remove(work_dir: &Path) {
        if let Err(error) = std::fs::remove_file(work_dir.join(MEMBERS_FILE)) {
            tracing::warn!(%error, "failed to remove {MEMBERS_FILE}");
        }
    }

    fn write(mut self, work_dir: &Path) -> std::io::Result<()> {
        let stored = Self::read(work_dir);
        self.was_voter |= stored.as_ref().is_some_and(|stored| stored.was_voter);
        if stored.as_ref() == Some(&self) {
            return Ok(());
        }
        AtomicWrite::new(&work_dir.join(MEMBERS_FILE)).write(&serde_json::to_vec(&self)?)
    }
}

/// Keeps the file current.
pub(super) async fn maintain(work_dir: PathBuf, node_id: NodeId, store: RaftStore) {
    let mut members = store.members();
    loop {
        let mut list = members.borrow_and_update().list.clone();
        if let Some((me, cluster_id)) = list.remove(&node_id).zip(store.cluster_id()) {
            let others = list.into_values().map(|member| member.peer).collect();
            let file = MembersFile { cluster_id, was_voter: me.voter, others };

            let dir = work_dir.clone();
            if let Ok(Err(error)) = tokio::task::spawn_blocking(move || file.write(&dir)).await {
                tracing::warn!(%error, "failed to write {MEMBERS_FILE}");
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }
        }

        if members.changed().await.is_err() {
            return;
        }
    }
}
