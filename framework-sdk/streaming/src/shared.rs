//! Checks on a job's shared directories: executors must see the same ones as their driver, and no other job may use
//! them.
//!
//! A driver writes a sentinel file (its *mark*) to each directory in which executors write data that it reads, and
//! stores the name in the job's register. An executor that cannot find the file has a different directory at that path,
//! or none. Its writes would be lost, and a driver on that agent could not resume the job.
//!
//! Each driver uses a new name. So a copy of a directory is not mistaken for the original, and no network file system
//! has a cached negative lookup for it. Old sentinel files are swept with the other files of their batch.

use std::path::PathBuf;

use tepui_proto::final_exit;
use tracing::debug;

use crate::files::{Disk, FileFault};
use crate::job::Job;
use crate::names;
use crate::place::Place;
use crate::sink::files::FileSink;

/// A directory that the driver and its executors must share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shared {
    Checkpoint,
    /// Where output is staged.
    Sink,
}

impl Shared {
    const ALL: [Self; 2] = [Self::Checkpoint, Self::Sink];

    /// Describes the directory for messages, by job file key and path.
    pub(crate) fn describe(self, job: &Job) -> String {
        let (key, path) = match self {
            Self::Checkpoint => ("checkpoint.path", &job.checkpoint.path),
            Self::Sink => ("sink.path", &job.sink.path),
        };
        format!("`{key}` ({})", path.display())
    }

    /// Returns the exit code by which an executor reports this directory as missing. Without the shared directories it
    /// has no job key, so it cannot report over a connection.
    pub(crate) fn exit_code(self) -> u8 {
        match self {
            Self::Checkpoint => 66,
            Self::Sink => 73,
        }
    }

    /// Returns the directory that an executor missed, given the message of its terminal status.
    pub(crate) fn missed(message: &str) -> Option<Self> {
        let code = final_exit::code_in(message)?;
        Self::ALL.into_iter().find(|folder| folder.exit_code() == code)
    }

    fn place(self, job: &Job) -> Place {
        match self {
            Self::Checkpoint => job.checkpoint.state_folder(),
            Self::Sink => FileSink::new(job, Disk::DURABLE).staging().to_owned(),
        }
    }
}

/// Writes a sentinel file to each shared directory and returns its name. It belongs to `batch`, the last committed one.
///
/// # Errors
/// If a directory is not writable.
pub(crate) fn leave_mark(job: &Job, disk: Disk, batch: u64, generation: u64) -> Result<String, FileFault> {
    let name = names::unique(batch, generation, "mark");
    for folder in Shared::ALL {
        disk.write_new(&folder.place(job), &name, b"")?;
    }
    Ok(name)
}

/// Returns the name of the job that owns the checkpoint directory. The first caller becomes the owner.
pub(crate) fn owner(job: &Job) -> Result<String, FileFault> {
    const FILE: &str = "owner";
    let place = job.checkpoint.place();
    Disk::DURABLE.write_first(&place, FILE, format!("{}\n", job.name).as_bytes())?;
    let name = std::io::read_to_string(place.open(FILE)?);
    Ok(name.map_err(FileFault::io("read", &place.path.join(FILE)))?.trim().to_owned())
}

/// Returns whether a file with this name shows that its directory is in use.
type IsUsed = fn(&str) -> bool;

/// For a job that has run no batch, returns a directory that already contains batch files. They would conflict with the
/// job's own files, or be swept by it.
pub(crate) fn used(job: &Job) -> Result<Option<PathBuf>, FileFault> {
    // Files from an earlier start attempt belong to batch 0.
    let of_a_batch: IsUsed = |name| names::batch_of(name).is_some_and(|batch| batch > 0);
    let sink = FileSink::new(job, Disk::DURABLE);
    let folders: [(Place, IsUsed); 4] = [
        (job.checkpoint.state_folder(), of_a_batch),
        (job.checkpoint.dead_letter_folder(), |_| true),
        (sink.staging().clone(), of_a_batch),
        (sink.root().clone(), |name| name.starts_with("batch=")),
    ];
    for (folder, is_used) in folders {
        let names = match folder.names() {
            Err(fault) if fault.is_absent() => continue,
            names => names?,
        };
        if names.iter().any(|name| is_used(name)) {
            return Ok(Some(folder.path));
        }
    }
    Ok(None)
}

/// Returns the first directory that lacks this sentinel file. Returns `None` if there is no name to check. An
/// unreadable directory does not count, since it may be temporarily unavailable.
pub(crate) async fn lacking(job: &Job, mark: Option<&str>) -> Option<Shared> {
    for folder in Shared::ALL {
        let mark = mark?.to_owned();
        match folder.place(job).apart(move |place| place.length(&mark)).await {
            Ok(_) => {}
            Err(fault) if fault.is_absent() => return Some(folder),
            Err(fault) => debug!(%fault, "failed to check the driver's sentinel file"),
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn job(folder: &Path) -> Job {
        let text = "name = 'a'\n[source]\nkind = 'generator'\n[sink]\nkind = 'files'\npath = 'out'\n\
                    [checkpoint]\npath = 'state'\n";
        Job::from_toml_str(text).unwrap().with_base(folder).unwrap()
    }

    #[tokio::test]
    async fn only_the_same_directory_has_the_sentinel_file() {
        let (here, there) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (job, other) = (job(here.path()), job(there.path()));
        for folder in Shared::ALL {
            std::fs::create_dir_all(folder.place(&job).path).unwrap();
        }
        let mark = leave_mark(&job, Disk::VOLATILE, 3, 1).unwrap();
        assert_eq!(lacking(&job, Some(&mark)).await, None);
        assert_eq!(lacking(&other, Some(&mark)).await, Some(Shared::Checkpoint));
        assert_eq!(lacking(&other, None).await, None, "the driver is from an older build");
        std::fs::remove_file(Shared::Sink.place(&job).path.join(&mark)).unwrap();
        assert_eq!(lacking(&job, Some(&mark)).await, Some(Shared::Sink));
    }

    #[test]
    fn the_exit_code_identifies_the_missing_directory() {
        for folder in Shared::ALL {
            let message = format!("{}{}", final_exit::EXITED, folder.exit_code());
            assert_eq!(Shared::missed(&message), Some(folder));
        }
        for other in ["command exited with status 1", "command terminated with signal SIGKILL", "66", ""] {
            assert_eq!(Shared::missed(other), None, "{other}");
        }
    }
}
