//! Copies of the waiting rows in the masters' checkpoint store.
//!
//! The sink's staging directory loses a row once its file is closed, but a backup's register still lists it as waiting.
//! So each commit also names a copy of every such file, which a backup includes. The copies are read only for repairs.

use tracing::{debug, warn};

use crate::language::job::Job;
use crate::storage::register::WaitingOutput;
use crate::storage::{Disk, FileFault, FileRef, names, read_verified};

/// Short, because the register lists the names. A repair verifies the whole hash.
const HASH_DIGITS: usize = 16;

/// Copies the files that the commit of `batch` adds. A job does not wait for this: if its rows are too large or the
/// store is full, the register says that they are not copied, and the next commit tries again.
pub(crate) fn update_copies(job: &Job, waiting: &mut WaitingOutput, batch: u64, generation: u64) {
    let files: Vec<FileRef> = waiting.files().chain(&waiting.closed).cloned().collect();
    waiting.copies.retain(|copy| files.iter().any(|file| copy.ends_with(abbreviate_hash(file))));
    waiting.is_copied = false;

    let Some(cluster) = job.checkpoint.cluster() else { return };
    // A finite job can run again, and the masters would limit its throughput.
    if job.source.finite
        || files.iter().map(|file| file.bytes).sum::<u64>() > job.checkpoint.max_waiting_bytes
    {
        return;
    }

    for file in &files {
        if find_copy(waiting, file).is_some() {
            continue;
        }

        let name = names::format(batch, generation, abbreviate_hash(file));
        let path = job.checkpoint.state_dir().path.join(&name);
        match read_verified(&job.staging_dir(), file).and_then(|content| cluster.try_write(&path, content)) {
            Ok(()) => waiting.copies.push(name),
            Err(error) => {
                debug!(%error, "failed to copy waiting rows");
                return;
            }
        }
    }
    waiting.is_copied = true;
}

/// Replaces the missing and corrupt files of waiting rows by their copies. Returns whether it has replaced any.
pub(crate) fn repair_from_copies(job: &Job, disk: Disk, waiting: &WaitingOutput) -> Result<bool, FileFault> {
    let staging = job.staging_dir();
    let mut has_repaired = false;
    for file in waiting.files().chain(&waiting.closed) {
        let Some(copy) = find_copy(waiting, file) else { continue };
        let fault = match read_verified(&staging, file) {
            Ok(_) => continue,
            Err(fault) if fault.is_absent() || fault.is_final() => fault,
            Err(fault) => return Err(fault),
        };

        let content =
            match read_verified(&job.checkpoint.state_dir(), &FileRef { name: copy.clone(), ..file.clone() })
            {
                Err(error) if error.is_absent() => continue,
                content => content?,
            };
        staging.remove(std::slice::from_ref(&file.name))?;
        disk.write_new(&staging, &file.name, &content)?;
        warn!(%fault, "restored waiting rows from their copy in the cluster");
        has_repaired = true;
    }
    Ok(has_repaired)
}

fn find_copy<'w>(waiting: &'w WaitingOutput, file: &FileRef) -> Option<&'w String> {
    waiting.copies.iter().find(|copy| copy.ends_with(abbreviate_hash(file)))
}

fn abbreviate_hash(file: &FileRef) -> &str {
    file.sha256.get(..HASH_DIGITS).unwrap_or(&file.sha256)
}
