//! The cleanup marker: a file in the source that names the last round in which input was removed.
//!
//! No backup or savepoint has it, so it shows a job that resumes from one that input is missing.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::time::UNIX_EPOCH;

use serde::{Deserialize, Serialize};
use tepui_std_ext::fs::{AtomicWrite, ExistingTemp};
use uuid::Uuid;

use super::WORK_DIR;
use crate::language::job::{Directory, Job};
use crate::storage::file_index::FileStamp;
use crate::storage::{Disk, FileFault};

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CleanupMarker {
    pub(super) job: String,
    pub(super) round: u64,
    /// Tells the source from a copy of it, whose files all have other stamps.
    pub(super) origin: String,
}

impl CleanupMarker {
    pub(super) fn new(job: &str, round: u64, dir: &Directory) -> io::Result<Self> {
        let origin = match &dir.bucket {
            Some(bucket) => {
                let endpoint = bucket.config.endpoint.as_ref().map_or("", |url| url.as_str());
                format!("{endpoint} {}", dir.path.display())
            }
            None => FileStamp::new(&fs::metadata(&dir.path)?, UNIX_EPOCH).id.to_string(),
        };
        Ok(Self { job: job.to_owned(), round, origin })
    }

    pub(super) fn path(dir: &Directory) -> PathBuf {
        locate_work_dir(dir).join("marker")
    }

    pub(super) fn read(dir: &Directory) -> io::Result<Option<Self>> {
        let content = match &dir.bucket {
            // S3 may deny a request for a missing object, and the driver would wait for access.
            Some(bucket) => {
                if !bucket.client().probe(&locate_work_dir(dir))?.iter().any(|object| object.name == "marker")
                {
                    return Ok(None);
                }
                bucket.client().get(&Self::path(dir)).map(|content| content.to_vec())
            }
            None => fs::read(Self::path(dir)),
        };

        match content {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
            content => serde_json::from_slice(&content?).map(Some).map_err(|error| {
                io::Error::new(
                    ErrorKind::InvalidData,
                    format!(
                        "the cleanup marker is corrupt ({error}); if the job was restored or started over, put back \
                         the files that were archived since; then delete the marker"
                    ),
                )
            }),
        }
    }

    pub(super) fn write(&self, dir: &Directory, disk: Disk) -> io::Result<()> {
        let path = Self::path(dir);
        let content = serde_json::to_vec(self)?;
        if let Some(bucket) = &dir.bucket {
            return bucket.client().try_put(&path, content.into());
        }

        for level in [dir.path.join(WORK_DIR), locate_work_dir(dir)] {
            disk.create_dir(&level).map_err(io::Error::other)?;
        }
        let temp_path = path.with_extension(Uuid::new_v4().to_string());
        AtomicWrite::new(&path).temp_path(temp_path).existing_temp(ExistingTemp::Reject).write(&content)
    }
}

/// Says how to get back the input that `job` has removed from its source, if it has removed any.
pub(crate) fn explain_removed_input(job: &Job) -> Result<Option<String>, FileFault> {
    let Some(dir) = job.source.directory() else { return Ok(None) };
    let path = CleanupMarker::path(dir);
    let has_removed = match CleanupMarker::read(dir) {
        // Another job's marker need not be readable.
        Err(_) if dir.cleanup.is_none() => false,
        // Only a removal writes a marker, so a corrupt one shows that too.
        Err(error) if error.kind() == ErrorKind::InvalidData => true,
        marker => marker.map_err(FileFault::io("read", &path))?.is_some_and(|marker| marker.job == job.name),
    };
    if !has_removed {
        return Ok(None);
    }

    let archive = match dir.archive_path() {
        Some(archive) => format!(" from {}/DATE/TIME", archive.join(&job.name).display()),
        None => String::new(),
    };
    Ok(Some(format!(
        "{} has archived or deleted input, which a new run would lack; to read it again, put the files back{archive} \
         into `source.path`, and delete {}",
        job.name,
        path.display()
    )))
}

/// Jobs may share a source if they include different files, so each set of patterns has its own directory.
pub(super) fn locate_work_dir(dir: &Directory) -> PathBuf {
    dir.path.join(WORK_DIR).join(format!("{:08x}", crc32fast::hash(dir.include.join("/").as_bytes())))
}

/// Returns the directory of a round in the archive, as `JOB/DATE/TIME` in UTC.
pub(super) fn name_round(job: &str, round: u64) -> String {
    let time = jiff::Timestamp::from_second(round.cast_signed()).unwrap_or(jiff::Timestamp::MAX);
    format!("{job}/{}", time.strftime("%Y-%m-%d/%H%M%S"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::file_index::CleanupRound;

    #[test]
    fn the_stored_forms_stay_readable() {
        let marker: CleanupMarker =
            serde_json::from_str(r#"{"job":"a","round":90061,"origin":"7"}"#).unwrap();
        assert_eq!(name_round(&marker.job, marker.round), "a/1970-01-02/010101");
        assert!(CleanupMarker::path(&Directory::default()).ends_with(".tepui-cleanup/00000000/marker"));

        let round: CleanupRound = serde_json::from_str(r#"{"number":1,"files":["a"]}"#).unwrap();
        assert_eq!(round, CleanupRound { number: 1, files: vec!["a".to_owned()] });
    }
}
