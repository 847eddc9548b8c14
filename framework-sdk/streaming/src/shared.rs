//! Whether executors see the same folders as their driver, and no other job uses them.
//!
//! A driver leaves a file, its *mark*, in each folder in which executors write what it reads, and the job's register names it. An executor that does
//! not find it has another folder under the same path, or none: what it wrote would be lost, and a driver there could not go on with the job.
//!
//! Each driver leaves marks of a new name. So a copy of a folder is not taken for the folder, and no network file system remembers from before
//! that there is no such file. Old marks are swept with what their batch has left.

use std::path::PathBuf;

use tepui_proto::final_exit;
use tracing::debug;

use crate::files::{Disk, FileFault};
use crate::job::Job;
use crate::names;
use crate::place::Place;
use crate::sink::files::FileSink;

/// A folder that driver and executors have to share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shared {
    Checkpoint,
    /// Where output is staged.
    Sink,
}

impl Shared {
    const ALL: [Self; 2] = [Self::Checkpoint, Self::Sink];

    /// Names it as people know it: its key and its path.
    pub(crate) fn describe(self, job: &Job) -> String {
        let (key, path) = match self {
            Self::Checkpoint => ("checkpoint.path", &job.checkpoint.path),
            Self::Sink => ("sink.path", &job.sink.path),
        };
        format!("`{key}` ({})", path.display())
    }

    /// The exit code of an executor that does not find it, by which its driver hears of that: who does not see the folders does not have the
    /// job's key either, so the driver would not listen to it.
    pub(crate) fn exit_code(self) -> u8 {
        match self {
            Self::Checkpoint => 66,
            Self::Sink => 73,
        }
    }

    /// Returns what an executor has missed whose last status had this message.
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

/// Leaves a mark in each folder, and returns its name. It belongs to `batch`, the last one that was committed.
///
/// # Errors
/// If a folder cannot be written.
pub(crate) fn leave_mark(job: &Job, disk: Disk, batch: u64, generation: u64) -> Result<String, FileFault> {
    let name = names::unique(batch, generation, "mark");
    for folder in Shared::ALL {
        disk.write_new(&folder.place(job), &name, b"")?;
    }
    Ok(name)
}

/// Returns the name of the job that the checkpoint folder belongs to: the first one that has asked.
pub(crate) fn owner(job: &Job) -> Result<String, FileFault> {
    const FILE: &str = "owner";
    let place = job.checkpoint.place();
    Disk::DURABLE.write_first(&place, FILE, format!("{}\n", job.name).as_bytes())?;
    let name = std::io::read_to_string(place.open(FILE)?);
    Ok(name.map_err(FileFault::io("read", &place.path.join(FILE)))?.trim().to_owned())
}

/// Whether a file of this name tells that its folder is used.
type IsUsed = fn(&str) -> bool;

/// Returns a folder with files of batches, for a job that has had none: those would stand in the way of its own, or be swept by it.
pub(crate) fn used(job: &Job) -> Result<Option<PathBuf>, FileFault> {
    // What an earlier attempt to begin has left belongs to batch 0.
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

/// Returns the first folder that lacks this mark. Without one nothing is known, and a folder that cannot be looked into may only be away.
pub(crate) async fn lacking(job: &Job, mark: Option<&str>) -> Option<Shared> {
    for folder in Shared::ALL {
        let mark = mark?.to_owned();
        match folder.place(job).apart(move |place| place.length(&mark)).await {
            Ok(_) => {}
            Err(fault) if fault.is_absent() => return Some(folder),
            Err(fault) => debug!(%fault, "cannot look for the driver's mark"),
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
    async fn only_the_same_folder_has_the_mark() {
        let (here, there) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (job, other) = (job(here.path()), job(there.path()));
        for folder in Shared::ALL {
            std::fs::create_dir_all(folder.place(&job).path).unwrap();
        }
        let mark = leave_mark(&job, Disk::VOLATILE, 3, 1).unwrap();
        assert_eq!(lacking(&job, Some(&mark)).await, None);
        assert_eq!(lacking(&other, Some(&mark)).await, Some(Shared::Checkpoint));
        assert_eq!(lacking(&other, None).await, None, "the driver is of another build");
        std::fs::remove_file(Shared::Sink.place(&job).path.join(&mark)).unwrap();
        assert_eq!(lacking(&job, Some(&mark)).await, Some(Shared::Sink));
    }

    #[test]
    fn a_driver_hears_of_it_by_the_exit_code() {
        for folder in Shared::ALL {
            let message = format!("{}{}", final_exit::EXITED, folder.exit_code());
            assert_eq!(Shared::missed(&message), Some(folder));
        }
        for other in ["command exited with status 1", "command terminated with signal SIGKILL", "66", ""] {
            assert_eq!(Shared::missed(other), None, "{other}");
        }
    }
}
