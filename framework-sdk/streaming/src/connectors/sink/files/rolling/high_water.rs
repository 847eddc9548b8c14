//! The high-water mark of a sink: how many rolled files it has got, as the name of an empty file in `.staging`.
//!
//! Readers may move the files away. The mark still shows a restored job that it is about to write their rows again.

use super::list_rolled_files;
use crate::language::job::Job;
use crate::storage::{Disk, FileFault};

const PREFIX: &str = "published-";

/// The files of a sink that its job does not know.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LaterFiles {
    pub(crate) present: u64,
    pub(crate) moved_away: u64,
}

/// Raises the mark, before files below the number `count` are published. A stale driver cannot lower it.
pub(crate) fn raise(job: &Job, disk: Disk, count: u64) -> Result<(), FileFault> {
    let staging = job.staging_dir();
    disk.write_if_absent(&staging, &format!("{PREFIX}{count}"), b"")?;
    if staging.is_directory() {
        disk.sync_dir(&staging.path)?;
    }
    remove_marks(job, |mark| mark < count)
}

/// Lowers the mark, for a job that continues with the number `count`.
pub(crate) fn reset(job: &Job, disk: Disk, count: u64) -> Result<(), FileFault> {
    if count > 0 && list_marks(job)?.iter().any(|mark| *mark > count) {
        raise(job, disk, count)?;
    }
    remove_marks(job, |mark| mark > count)
}

/// Counts the files from `next_number` on.
pub(crate) fn count_later_files(job: &Job, next_number: u64) -> Result<LaterFiles, FileFault> {
    let files = list_rolled_files(&job.output_dir())?;
    let present = files.iter().filter(|(_, number)| *number >= next_number).count() as u64;
    let mark = list_marks(job)?.into_iter().max().unwrap_or(0);
    Ok(LaterFiles { present, moved_away: mark.saturating_sub(next_number + present) })
}

fn list_marks(job: &Job) -> Result<Vec<u64>, FileFault> {
    let names = match job.staging_dir().list() {
        Err(error) if error.is_absent() => Vec::new(),
        names => names?,
    };
    Ok(names.iter().filter_map(|name| name.strip_prefix(PREFIX)?.parse().ok()).collect())
}

fn remove_marks(job: &Job, is_selected: impl Fn(u64) -> bool) -> Result<(), FileFault> {
    let marks = list_marks(job)?.into_iter().filter(|mark| is_selected(*mark));
    job.staging_dir().remove(&Vec::from_iter(marks.map(|mark| format!("{PREFIX}{mark}"))))
}
