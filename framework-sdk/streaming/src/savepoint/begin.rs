//! A savepoint as a job begins from it.

use std::path::{Path, PathBuf};

use super::document::Document;
use super::{STATE, SavepointError};
use crate::files::{Disk, FileRef, read_verified};
use crate::job::{Input, Job};
use crate::names;
use crate::place::Place;
use crate::register::{Committed, Register};
use crate::sink::files::FileSink;

/// A savepoint in which nothing is missing or damaged.
#[derive(Clone, Debug)]
pub struct Savepoint {
    folder: PathBuf,
    document: Document,
}

impl Savepoint {
    /// Opens a savepoint and verifies all its files.
    ///
    /// # Errors
    /// If `folder` holds none, or a damaged one, or one of another version.
    pub fn open(folder: &Path) -> Result<Self, SavepointError> {
        let document = Document::read(folder)?;
        for reference in document.register.committed.state.files() {
            read_verified(&Place::local(folder).below(STATE), reference)?;
        }
        Ok(Self { folder: folder.to_owned(), document })
    }

    /// Checks whether `job` can begin from here.
    ///
    /// # Errors
    /// If its state would mean something else, or its folders are in use.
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
                keys.push("something that this version has no name for".to_owned());
            }
            return Err(SavepointError::OtherTopology(keys.join(", ")));
        }
        if matches!(job.source.input, Input::Received(_)) && job.name != register.job {
            return Err(SavepointError::Received(register.job.clone()));
        }
        are_unused(job)
    }

    /// Copies the state to the job's own folder, and returns its first register. That this is done again after a crash does no harm: until the
    /// register is written, the copies are orphans.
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

/// Whether a file of this name tells that its folder is used.
type IsUsed = fn(&str) -> bool;

/// Refuses folders with files of other batches: those would stand in the way of the job's own, or be swept by it.
fn are_unused(job: &Job) -> Result<(), SavepointError> {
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
            return Err(SavepointError::Used(folder.path));
        }
    }
    Ok(())
}
