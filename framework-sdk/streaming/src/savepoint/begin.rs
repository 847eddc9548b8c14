//! Restoring a savepoint: verifies it, checks that a job is compatible, and builds the job's initial register.

use std::path::{Path, PathBuf};

use super::document::Document;
use super::{STATE, SavepointError};
use crate::files::{Disk, FileRef, read_verified};
use crate::job::{Input, Job};
use crate::names;
use crate::place::Place;
use crate::register::{Committed, Register};
use crate::shared;

/// A savepoint whose files have all been verified.
#[derive(Clone, Debug)]
pub struct Savepoint {
    folder: PathBuf,
    document: Document,
}

impl Savepoint {
    /// Opens a savepoint and verifies all its files.
    ///
    /// # Errors
    /// If `folder` holds no savepoint, a corrupt one, or one in an unsupported format.
    pub fn open(folder: &Path) -> Result<Self, SavepointError> {
        let document = Document::read(folder)?;
        for reference in document.register.committed.state.files() {
            read_verified(&Place::local(folder).below(STATE), reference)?;
        }
        Ok(Self { folder: folder.to_owned(), document })
    }

    /// Checks that `job` can start from this savepoint.
    ///
    /// # Errors
    /// If the job's topology is incompatible, or its directories are in use.
    pub fn check(&self, job: &Job) -> Result<(), SavepointError> {
        let register = &self.document.register;
        if !job.continues(&register.topology_hash) {
            let was = Job::from_toml_str(&self.document.description);
            let mut keys: Vec<String> = was
                .map(|was| was.differences(job))
                .unwrap_or_default()
                .iter()
                .map(|key| format!("`{key}`"))
                .collect();
            if keys.is_empty() {
                keys.push("a setting that this version cannot identify".to_owned());
            }
            return Err(SavepointError::OtherTopology(keys.join(", ")));
        }
        if matches!(job.source.input, Input::Received(_)) && job.name != register.job {
            return Err(SavepointError::Received(register.job.clone()));
        }
        shared::used(job)?.map_or(Ok(()), |folder| Err(SavepointError::Used(folder)))
    }

    /// Copies the state into the job's checkpoint location and returns its initial register. Safe to repeat after a
    /// crash: the copies are orphans until the register is written.
    pub(crate) fn begin(&self, job: &Job, generation: u64, disk: Disk) -> Result<Register, SavepointError> {
        self.check(job)?;
        let (from, to) = (Place::local(&self.folder).below(STATE), job.checkpoint.state_folder());
        let copy = |reference: &FileRef| {
            let content = read_verified(&from, reference)?;
            disk.write_new(&to, &names::unique(0, generation, "savepoint"), &content)
        };
        let was = &self.document.register;
        let mut state = was.committed.state.clone();
        for shard in &mut state.shards {
            (shard.base, shard.batch) = (shard.base.as_ref().map(copy).transpose()?, 0);
        }
        state.deltas = state.deltas.iter().map(copy).collect::<Result<_, _>>()?;
        Ok(Register {
            source: was.source.clone(),
            from: Some(self.folder.clone()),
            committed: Committed { batch: 0, state, ..was.committed.clone() },
            limit_records: was.limit_records,
            totals: was.totals,
            ..Register::begin(job)
        })
    }
}
