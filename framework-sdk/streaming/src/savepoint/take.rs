//! Makes a savepoint, of a job that runs or of one that rests.
//!
//! The register names files that never change, so copying them is all there is to it; but a job that runs removes them once it has committed others.
//! They are all opened first, and what is open can be read to its end. If one was faster all the same, the register is read again.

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
/// Registers that are read before it is given up to be faster than the job.
const MAX_ATTEMPTS: u32 = 20;
/// No attempt begins later: with a bucket that is away each is a long one.
const MAX_TIME: Duration = Duration::from_secs(60);
/// Between two looks at whether the output has arrived.
const LOOK: Duration = Duration::from_millis(100);

/// Makes a savepoint of `job` in `folder`, which must not be there yet, and returns what the job's register said. `read` returns the
/// register's newest value, empty if there is none. The output of the savepoint's batch is waited for as long as `patience` says.
///
/// Blocks its thread while it copies. After an error nothing is left behind.
///
/// # Errors
/// If the job has no point to go on from, its files cannot be read, or its output does not arrive in time.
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
    // The oldest go first, and in a bucket each takes its time.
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

/// Whether the output of `batch` has arrived, for all that the register says: a batch is published before the next one is committed.
fn has_arrived(register: &[u8], batch: u64) -> bool {
    let register: Value = serde_json::from_slice(register).unwrap_or_default();
    let committed = register["committed"]["batch"].as_u64().unwrap_or_default();
    committed > batch || (committed == batch && register["published"] == true)
}

/// A savepoint under a name that nobody takes for one; removed again unless it is finished.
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

    /// Gives it its name, in one step.
    fn finish(self, folder: &Path) -> Result<(), FileFault> {
        fs::rename(&self.path, folder).map_err(FileFault::io("create", folder))?;
        folder.parent().map_or(Ok(()), |parent| DISK.sync_folder(parent))
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        // Once it is finished there is nothing under this name.
        let _ = fs::remove_dir_all(&self.path);
    }
}
