//! Capture of a backup on a running master: a snapshot, and every file that it needs.
//!
//! Streams commit and release files all the time. So the master first stops deleting, then takes the snapshot, and then
//! fetches what it lacks. Garbage never revives, so the files that a registry from just before the snapshot retains
//! include all that the snapshot needs.

use std::io::{self, Write};
use std::path::PathBuf;
use std::time::Duration;

use tepui_proto::artifact::ArtifactId;
use tepui_raft_store::{Backup, SnapshotError};
use tepui_scheduler_core::Registry;

use super::archive::ArchiveWriter;
use super::{StoredFile, find_checkpoint_owners};
use crate::artifacts::{ArtifactError, find_references};
use crate::checkpoints::{CollectionPause, SyncReport};
use crate::node::Node;

/// Limits how long a slow client can keep this master from deleting checkpoint files.
const MAX_COLLECTION_PAUSE: Duration = Duration::from_hours(1);
const MAX_ATTEMPTS: usize = 8;
/// Time that the Raft store usually needs to freeze the state for a snapshot.
const FREEZE_DELAY: Duration = Duration::from_millis(30);

#[derive(Debug, thiserror::Error)]
pub(crate) enum CaptureError {
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    #[error("failed to verify the checkpoint files: {0}")]
    Verify(String),
    #[error("this master does not keep up with the streams' checkpoints; {ADVICE}")]
    Outdated,
    #[error("this master lacks {0} checkpoint files ({1}); {ADVICE}")]
    MissingCheckpoints(usize, String),
    #[error("this master lacks artifact {0}: {1}; {ADVICE}")]
    MissingArtifact(ArtifactId, ArtifactError),
}

const ADVICE: &str =
    "retry, or give `tepui raft backup` another master with --from, or omit the files with --no-files";

/// A snapshot and its files, which stay on disk while this exists.
pub(crate) struct CapturedBackup {
    pub(crate) snapshot: Backup,
    checkpoint_files: Vec<(StoredFile, PathBuf)>,
    artifacts: Vec<(StoredFile, PathBuf)>,
    warnings: Vec<String>,
    pause: Option<CollectionPause>,
}

impl CapturedBackup {
    pub(crate) fn without_files(snapshot: Backup) -> Self {
        Self {
            snapshot,
            checkpoint_files: Vec::new(),
            artifacts: Vec::new(),
            warnings: Vec::new(),
            pause: None,
        }
    }

    /// Returns whether the snapshot alone is written, which earlier releases can restore too.
    pub(crate) fn is_bare(&self) -> bool {
        self.pause.is_none() && self.artifacts.is_empty()
    }

    /// Returns whether checkpoint files are or may be missing.
    pub(super) fn omits_files(&self) -> bool {
        !self.warnings.is_empty()
    }

    /// Writes the backup. Blocks.
    pub(crate) fn write(self, mut out: impl Write) -> io::Result<()> {
        if self.is_bare() {
            io::copy(&mut self.snapshot.reader(), &mut out)?;
            return out.flush();
        }
        self.write_archive(out)
    }

    /// Writes the backup as an archive, even if it has no files. Blocks.
    pub(super) fn write_archive(self, out: impl Write) -> io::Result<()> {
        let files: Vec<_> =
            self.checkpoint_files.iter().chain(&self.artifacts).map(|(file, _)| file.clone()).collect();
        let mut archive = ArchiveWriter::new(out, &files, self.warnings)?;
        archive.append_snapshot(self.snapshot.info().bytes, &mut self.snapshot.reader())?;
        for (file, path) in &self.checkpoint_files {
            archive.append_file(file, path)?;
        }

        // Their grace period keeps the artifacts.
        drop(self.pause);
        for (file, path) in &self.artifacts {
            archive.append_file(file, path)?;
        }
        archive.finish()
    }
}

/// Captures a backup with files. It needs no quorum.
pub(crate) async fn capture(node: &Node) -> Result<CapturedBackup, CaptureError> {
    node.checkpoints.verify_live().await.map_err(|refusal| CaptureError::Verify(refusal.to_string()))?;

    for _ in 1..MAX_ATTEMPTS {
        match try_capture(node).await {
            Err(CaptureError::Outdated | CaptureError::MissingCheckpoints(..)) => {}
            result => return result,
        }
    }
    try_capture(node).await
}

async fn try_capture(node: &Node) -> Result<CapturedBackup, CaptureError> {
    let pause = node.checkpoints.pause_collection(MAX_COLLECTION_PAUSE).await;
    // This leaves little to fetch after the snapshot, when the other masters may be about to delete it.
    node.checkpoints.sync_for(&node.applied_state.latest().registry).await;

    let before = node.applied_state.latest();
    let (snapshot, report) = snapshot_and_sync(node, &before.registry).await?;
    let mut backup = CapturedBackup::without_files(snapshot);
    let after = node.applied_state.latest();
    let owners = find_checkpoint_owners(&before.registry);
    if owners != find_checkpoint_owners(&after.registry) {
        return Err(CaptureError::Outdated);
    }

    if !owners.is_empty() {
        if report.missing > report.lost.len() {
            return Err(CaptureError::MissingCheckpoints(report.missing, report.failure.unwrap_or_default()));
        }
        if !report.has_majority {
            backup.warnings.push(
                "no majority of the masters was reachable, so checkpoint files may be missing".to_owned(),
            );
        } else if report.is_outdated {
            return Err(CaptureError::Outdated);
        }

        // One job's lost file must not prevent the backup of all others.
        if let Some(first) = report.lost.first() {
            let count = report.lost.len();
            backup.warnings.push(format!(
                "checkpoint files without an intact copy are omitted: {count}, the first is {first}"
            ));
        }
        for id in
            node.checkpoints.list_live(&before.registry).into_iter().filter(|id| !report.lost.contains(id))
        {
            let path = node.checkpoints.path_of(&id);
            backup.checkpoint_files.push((StoredFile::Checkpoint(id), path));
        }
        if !pause.is_held() {
            return Err(CaptureError::Outdated);
        }
        backup.pause = Some(pause);
    }

    let mut ids = find_references(&before.registry);
    ids.extend(find_references(&after.registry));
    backup.artifacts = capture_artifacts(node, Vec::from_iter(ids)).await?;
    Ok(backup)
}

/// Takes a snapshot, and runs a repair pass that starts after its last entry. The two overlap if they can, because the
/// other masters delete files while a large snapshot is written.
async fn snapshot_and_sync(node: &Node, registry: &Registry) -> Result<(Backup, SyncReport), SnapshotError> {
    let early_pass = async {
        tokio::time::sleep(FREEZE_DELAY).await;
        let started_after = node.replica.status().applied_index;
        (started_after, node.checkpoints.sync_for(registry).await)
    };
    let (snapshot, (started_after, report)) = tokio::join!(node.replica.backup(), early_pass);
    let snapshot = snapshot?;

    if started_after >= snapshot.info().last.map(|last| last.index) {
        return Ok((snapshot, report));
    }
    Ok((snapshot, node.checkpoints.sync_for(registry).await))
}

async fn capture_artifacts(
    node: &Node,
    ids: Vec<ArtifactId>,
) -> Result<Vec<(StoredFile, PathBuf)>, CaptureError> {
    let mut failures = node.artifacts.sync(ids.clone()).await;
    let mut files = Vec::new();
    for id in ids {
        match failures.remove(&id) {
            None => files.push((StoredFile::Artifact(id), node.artifacts.disk.path(id))),
            // Any user can name an artifact that no master has. Verifying the backup reports it.
            Some(ArtifactError::Missing | ArtifactError::Unavailable(_)) => {}
            Some(error) => return Err(CaptureError::MissingArtifact(id, error)),
        }
    }
    Ok(files)
}
