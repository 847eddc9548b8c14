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

use super::document::Document;
use super::{STATE, SavepointError};
use crate::files::{self, Disk, FileFault};
use crate::job::Job;
use crate::place::Place;
use crate::register::{self, Committed, Register, StoreError};

const DISK: Disk = Disk::DURABLE;
/// Maximum number of attempts to open the state files before the job deletes them.
const MAX_ATTEMPTS: u32 = 20;
/// No attempt starts after this time. With an unreachable bucket, each one takes long.
const MAX_TIME: Duration = Duration::from_secs(60);
/// Interval between checks that the output is published.
const LOOK: Duration = Duration::from_millis(100);

/// Takes a savepoint of `job` in `folder`, which must not exist, and returns the saved register. `read` returns the
/// register's latest value, or an empty one if there is none. Waits up to `patience` for the output of the savepoint's
/// batch to be published.
///
/// Blocks its thread while copying. Leaves nothing behind on error.
///
/// # Errors
/// If the job has no commit to resume from, its files cannot be read, or its output is not published in time.
pub async fn take(
    job: &Job,
    folder: &Path,
    patience: Duration,
    read: impl AsyncFn() -> Result<Vec<u8>, StoreError>,
) -> Result<Register, SavepointError> {
    let (mut attempt, began) = (1, Instant::now());
    let (draft, document) = loop {
        let draft = Draft::begin(folder)?;
        let register = read().await?;
        match copy(job, &register, &draft.path) {
            Ok(document) => break (draft, document),
            Err(error) if error.may_pass() && attempt < MAX_ATTEMPTS && began.elapsed() < MAX_TIME => {
                attempt += 1
            }
            Err(error) => return Err(error),
        }
    };
    let batch = document.register.committed.batch;
    let deadline = Instant::now() + patience;
    while !has_arrived(&read().await?, batch) {
        if Instant::now() >= deadline {
            return Err(SavepointError::NotPublished { batch });
        }
        sleep(LOOK).await;
    }
    DISK.write_new(&Place::local(&draft.path), "job.toml", document.description.as_bytes())?;
    document.write(DISK, &draft.path)?;
    draft.finish(folder)?;
    Ok(document.register)
}

fn copy(job: &Job, register: &[u8], draft: &Path) -> Result<Document, SavepointError> {
    if register.is_empty() {
        return Err(SavepointError::Nothing);
    }
    let folder = job.checkpoint.state_folder();
    let register = register::decode(register, &folder)?;
    if register.job != job.name || !job.continues(&register.topology_hash) {
        return Err(SavepointError::OtherDescription);
    }
    if register.finished {
        return Err(SavepointError::Finished);
    }
    if register.committed.batch == 0 {
        return Err(SavepointError::Nothing);
    }
    // Open the oldest first: they are deleted first, and opening is slow in a bucket.
    let mut files: Vec<_> = register.committed.state.files().collect();
    files.sort_by_key(|file| &file.name);
    let opened: Vec<_> = files
        .into_iter()
        .map(|file| Ok::<_, FileFault>((file, folder.open(&file.name)?)))
        .collect::<Result<_, _>>()?;
    let state = Place::local(draft).below(STATE);
    DISK.prepare(&state)?;
    for (reference, file) in opened {
        DISK.write_new(&state, &reference.name, &files::verified(file, &folder, reference)?)?;
    }
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Ok(Document {
        taken_at: i64::try_from(now.as_millis()).unwrap_or(i64::MAX),
        description: job.as_toml().to_owned(),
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
fn has_arrived(register: &[u8], batch: u64) -> bool {
    let register: Value = serde_json::from_slice(register).unwrap_or_default();
    let committed = register["committed"]["batch"].as_u64().unwrap_or_default();
    committed > batch || (committed == batch && register["published"] == true)
}

/// An incomplete savepoint in a hidden temporary directory, which is removed on drop unless finished.
struct Draft {
    path: PathBuf,
}

impl Draft {
    fn begin(folder: &Path) -> Result<Self, SavepointError> {
        let (Some(parent), Some(name), false) = (folder.parent(), folder.file_name(), folder.exists()) else {
            return Err(SavepointError::Occupied(folder.to_owned()));
        };
        let path = parent.join(format!(".{}-{}", name.to_string_lossy(), uuid::Uuid::new_v4().simple()));
        DISK.make_folder(&path)?;
        Ok(Self { path })
    }

    /// Atomically renames the draft to its final name.
    fn finish(self, folder: &Path) -> Result<(), FileFault> {
        fs::rename(&self.path, folder).map_err(FileFault::io("create", folder))?;
        folder.parent().map_or(Ok(()), |parent| DISK.sync_folder(parent))
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        // After `finish` this path no longer exists.
        let _ = fs::remove_dir_all(&self.path);
    }
}
