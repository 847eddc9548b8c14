//! Taking a savepoint of a running or stopped job.
//!
//! The register references immutable files, so copying them is enough. But a running job deletes them after later
//! commits, so all are opened first: an open file stays readable. If one is deleted before it is opened, the register
//! is read again.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::manifest::Manifest;
use super::{STATE_DIR, SavepointError};
use crate::job::Job;
use crate::register::{self, Committed, Register, StoreError};
use crate::storage::{self, Disk, FileFault, StorageLocation};

const DISK: Disk = Disk::DURABLE;
/// Maximum number of attempts to open the state files before the job deletes them.
const MAX_ATTEMPTS: u32 = 20;
/// No attempt starts after this time. With an unreachable bucket, each one takes long.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between checks that the output is published.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Takes a savepoint of `job` in `dir`, which must not exist, and returns the saved register. `read` returns the
/// register's latest value, or an empty one if there is none. Waits up to `timeout` for the output of the savepoint's
/// batch to be published.
///
/// Blocks its thread while copying. Leaves nothing behind on error.
///
/// # Errors
/// If the job has no commit to resume from, its files cannot be read, or its output is not published in time.
pub async fn take(
    job: &Job,
    dir: &Path,
    timeout: Duration,
    read: impl AsyncFn() -> Result<Vec<u8>, StoreError>,
) -> Result<Register, SavepointError> {
    let (mut attempt, start) = (1, Instant::now());
    let (pending, manifest) = loop {
        let pending = PendingSavepoint::create(dir)?;
        let register = read().await?;
        match copy_state(job, &register, &pending.path) {
            Ok(manifest) => break (pending, manifest),
            Err(error)
                if error.is_transient() && attempt < MAX_ATTEMPTS && start.elapsed() < RETRY_TIMEOUT =>
            {
                attempt += 1
            }
            Err(error) => return Err(error),
        }
    };
    let batch = manifest.register.committed.batch;
    let deadline = Instant::now() + timeout;
    while !is_published(&read().await?, batch) {
        if Instant::now() >= deadline {
            return Err(SavepointError::NotPublished { batch });
        }
        sleep(POLL_INTERVAL).await;
    }
    DISK.write_new(&StorageLocation::local(&pending.path), "job.toml", manifest.description.as_bytes())?;
    manifest.write(DISK, &pending.path)?;
    pending.finish(dir)?;
    Ok(manifest.register)
}

fn copy_state(job: &Job, register: &[u8], pending: &Path) -> Result<Manifest, SavepointError> {
    if register.is_empty() {
        return Err(SavepointError::Nothing);
    }
    let dir = job.checkpoint.state_dir();
    let (register, mut extension) = register::decode(register, &dir)?;
    extension.planned_files = None;
    if register.job != job.name || !job.can_resume(&register.topology_hash) {
        return Err(SavepointError::OtherDescription);
    }
    if register.finished {
        return Err(SavepointError::Finished);
    }
    if register.committed.batch == 0 {
        return Err(SavepointError::Nothing);
    }
    // Open the oldest first: they are deleted first, and opening is slow in a bucket.
    let mut files: Vec<_> = register.committed.state.files().chain(extension.state_files()).collect();
    files.sort_by_key(|file| &file.name);
    let opened: Vec<_> = files
        .into_iter()
        .map(|file| Ok::<_, FileFault>((file, dir.open(&file.name)?)))
        .collect::<Result<_, _>>()?;
    let state = StorageLocation::local(pending).join(STATE_DIR);
    DISK.prepare(&state)?;
    for (reference, file) in opened {
        DISK.write_new(&state, &reference.name, &storage::read_and_verify(file, &dir, reference)?)?;
    }
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Ok(Manifest {
        taken_at: i64::try_from(now.as_millis()).unwrap_or(i64::MAX),
        description: job.as_toml().to_owned(),
        extension,
        register: Register {
            run: None,
            from: None,
            driver: None,
            trouble: None,
            warning: None,
            plan: None,
            stats: Vec::new(),
            committed: Committed { outputs: Vec::new(), ..register.committed },
            ..register
        },
    })
}

/// Returns whether the register shows that `batch` is published. A batch is always published before the next is
/// committed.
fn is_published(register: &[u8], batch: u64) -> bool {
    let register: Value = serde_json::from_slice(register).unwrap_or_default();
    let committed = register["committed"]["batch"].as_u64().unwrap_or_default();
    committed > batch || (committed == batch && register["published"] == true)
}

/// An incomplete savepoint in a hidden temporary directory, which is removed on drop unless finished.
struct PendingSavepoint {
    path: PathBuf,
}

impl PendingSavepoint {
    fn create(dir: &Path) -> Result<Self, SavepointError> {
        let (Some(parent), Some(name), false) = (dir.parent(), dir.file_name(), dir.exists()) else {
            return Err(SavepointError::Occupied(dir.to_owned()));
        };
        let path = parent.join(format!(".{}-{}", name.to_string_lossy(), uuid::Uuid::new_v4().simple()));
        DISK.create_dir(&path)?;
        Ok(Self { path })
    }

    /// Atomically renames the draft to its final name.
    fn finish(self, dir: &Path) -> Result<(), FileFault> {
        fs::rename(&self.path, dir).map_err(FileFault::io("create", dir))?;
        dir.parent().map_or(Ok(()), |parent| DISK.sync_dir(parent))
    }
}

impl Drop for PendingSavepoint {
    fn drop(&mut self) {
        // After `finish` this path no longer exists.
        let _ = fs::remove_dir_all(&self.path);
    }
}
