//! Restoring a savepoint: verifies it, checks that a job is compatible, and builds the job's initial register.

use std::path::{Path, PathBuf};

use super::manifest::Manifest;
use super::{STATE_DIR, SavepointError};
use crate::job::{Input, Job};
use crate::receiver::{WalEndpoint, read_disk_files};
use crate::register::{Committed, Register, RegisterExtension};
use crate::storage::{Disk, FileRef, StorageLocation, names, read_verified, shared_dirs};

/// A savepoint whose files have all been verified.
#[derive(Clone, Debug)]
pub struct Savepoint {
    dir: PathBuf,
    manifest: Manifest,
}

impl Savepoint {
    /// Opens a savepoint and verifies all its files.
    ///
    /// # Errors
    /// If `dir` holds no savepoint, a corrupt one, or one in an unsupported format.
    pub fn open(dir: &Path) -> Result<Self, SavepointError> {
        let manifest = Manifest::read(dir)?;
        for reference in manifest.state_files() {
            read_verified(&StorageLocation::local(dir).join(STATE_DIR), reference)?;
        }
        Ok(Self { dir: dir.to_owned(), manifest })
    }

    /// Checks that `job` can start from this savepoint.
    ///
    /// # Errors
    /// If the job's topology is incompatible, or its directories are in use.
    pub fn check(&self, job: &Job) -> Result<(), SavepointError> {
        let register = &self.manifest.register;
        if !job.can_resume(&register.topology_hash) {
            let saved = Job::from_toml_str(&self.manifest.description);
            let mut keys: Vec<String> = saved
                .map(|saved| saved.differences(job))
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
        shared_dirs::find_used_dir(job)?.map_or(Ok(()), |dir| Err(SavepointError::Used(dir)))
    }

    /// Returns the disks with the saved job's WALs. Older savepoints leave them to the endpoint files.
    fn find_wal_disks(&self, job: &Job) -> Result<Vec<WalEndpoint>, SavepointError> {
        let listed = &self.manifest.extension.wal_disks;
        if !listed.is_empty() || !matches!(job.source.input, Input::Received(_)) {
            return Ok(listed.clone());
        }

        for owner in Job::from_toml_str(&self.manifest.description).iter().chain([job]) {
            let disks = read_disk_files(owner)?;
            if !disks.is_empty() {
                return Ok(disks);
            }
        }
        let detail = "it does not name the agents that hold received records; make `receivers/` of the saved job's \
                      checkpoint readable on every agent, or take the savepoint again with `tepui stream stop`";
        Err(SavepointError::Foreign { path: self.dir.clone(), detail: detail.to_owned() })
    }

    /// Copies the state into the job's checkpoint location and returns its initial register. Safe to repeat after a
    /// crash: the copies are orphans until the register is written.
    pub(crate) fn restore(
        &self,
        job: &Job,
        generation: u64,
        disk: Disk,
    ) -> Result<(Register, RegisterExtension), SavepointError> {
        self.check(job)?;
        let (from, to) = (StorageLocation::local(&self.dir).join(STATE_DIR), job.checkpoint.state_dir());
        let copy = |reference: &FileRef| {
            let content = read_verified(&from, reference)?;
            disk.write_new(&to, &names::unique(0, generation, "savepoint"), &content)
        };
        let saved = &self.manifest.register;
        let mut state = saved.committed.state.clone();
        for shard in &mut state.shards {
            (shard.base, shard.batch) = (shard.base.as_ref().map(copy).transpose()?, 0);
        }
        state.deltas = state.deltas.iter().map(copy).collect::<Result<_, _>>()?;
        let mut extension = self.manifest.extension.clone();
        extension.wal_disks = self.find_wal_disks(job)?;
        for segment in extension.files.iter_mut().flat_map(|index| &mut index.segments) {
            *segment = copy(segment)?;
        }
        let register = Register {
            source: saved.source.clone(),
            from: Some(self.dir.clone()),
            committed: Committed { batch: 0, state, ..saved.committed.clone() },
            limit_records: saved.limit_records,
            totals: saved.totals,
            ..Register::initial(job)
        };
        Ok((register, extension))
    }
}
