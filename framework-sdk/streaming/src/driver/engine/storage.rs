//! The engine's storage: claims, reads and writes the register, and removes the files that it no longer refers to.

use std::collections::BTreeSet;

use tokio::time::Instant;
use tracing::{debug, info, warn};

use super::{Engine, SlotExecutor, blocking, millis};
use crate::driver::EngineError;
use crate::job::Input;
use crate::probe::Probe;
use crate::receiver;
use crate::register::{
    self, CasOutcome, DriverAddress, Register, RegisterExtension, RegisterStore, StoreError,
};
use crate::savepoint::{Savepoint, SavepointError};
use crate::storage::{names, shared_dirs};

/// Maximum number of attempts to claim a register that is being written concurrently.
const MAX_CLAIM_ATTEMPTS: u32 = 100;

impl<S: RegisterStore, X: SlotExecutor, P: Probe> Engine<S, X, P> {
    /// Claims the register for this driver, which fences older generations. Returns whether the job has already
    /// finished.
    ///
    /// # Errors
    /// If a newer generation exists, or the register belongs to another job.
    pub(crate) async fn claim(&mut self) -> Result<bool, EngineError> {
        let (sink, disk, dir) = (self.sink.clone(), self.setup.disk, self.setup.job.checkpoint.state_dir());
        blocking(move || {
            sink.prepare()?;
            disk.prepare(&dir)
        })
        .await??;
        for _ in 0..MAX_CLAIM_ATTEMPTS {
            let (version, (mut register, mut extension)) = match self.setup.store.get().await? {
                None => (0, self.initial_register().await?),
                Some(found) => (found.version, self.decode(found.value).await?),
            };
            let own_generation = self.setup.generation;
            if register.generation > own_generation {
                return Err(EngineError::Fenced { mine: own_generation, current: register.generation });
            }
            extension.resume(&self.setup.job, &register);
            register.generation = own_generation;
            register.trouble = extension.pinned_error.clone();
            register.warning = None;

            let job = &self.setup.job;
            let saved = &extension.wal_disks;
            Box::pin(receiver::load_disks(job, &self.setup.store, own_generation, saved, disk)).await?;
            extension.wal_disks = receiver::snapshot_disks(job)?;

            register.guarantee = Some(self.setup.job.guarantee().to_string());
            let kind = match self.setup.job.source.input {
                Input::Files(_) => "files",
                Input::Kafka(_) => "kafka",
                Input::Generator(_) => "generator",
                Input::Received(_) => "receivers",
            };
            register.source_kind = Some(kind.to_owned());
            register.driver = match self.setup.address.clone() {
                Some(address) => {
                    let mark = self.write_sentinels(&register).await?;
                    Some(DriverAddress { address, generation: own_generation, mark })
                }
                None => None,
            };
            let (bytes, spilled) = self.encode(&register, &extension).await?;
            match self.setup.store.cas(version, bytes).await? {
                CasOutcome::Ok { version } => {
                    info!(generation = own_generation, batch = register.committed.batch, "register claimed");
                    self.set_register(register, extension, version, spilled);
                    return Ok(self.register.finished);
                }
                CasOutcome::Conflict { version } => {
                    debug!(version, "register changed while it was being claimed")
                }
                CasOutcome::Fenced { generation } => {
                    return Err(EngineError::Fenced { mine: own_generation, current: generation });
                }
            }
        }
        Err(StoreError("failed to claim it: too many concurrent writes".to_owned()).into())
    }

    // This takes effect only when the register is created, which happens once. So a savepoint is never restored twice.
    async fn initial_register(&self) -> Result<(Register, RegisterExtension), EngineError> {
        let (job, generation, disk) = (self.setup.job.clone(), self.setup.generation, self.setup.disk);
        let Some(savepoint) = self.setup.options.savepoint.clone() else {
            return Ok((Register::initial(&job), RegisterExtension::default()));
        };
        Ok(blocking(move || Savepoint::open(&savepoint)?.restore(&job, generation, disk)).await??)
    }

    /// Writes the sentinel files by which executors verify the shared directories. A driver that runs no batches needs
    /// none.
    async fn write_sentinels(&self, register: &Register) -> Result<Option<String>, EngineError> {
        if register.finished || self.setup.options.publish_only {
            return Ok(None);
        }
        let (job, disk, generation) = (self.setup.job.clone(), self.setup.disk, self.setup.generation);
        let batch = register.committed.batch;
        Ok(Some(blocking(move || shared_dirs::write_sentinels(&job, disk, batch, generation)).await??))
    }

    /// Writes the register and returns the latency in milliseconds.
    pub(super) async fn write_register(&mut self, register: Register) -> Result<u64, EngineError> {
        self.write_extended(register, self.extension.clone()).await
    }

    pub(super) async fn write_extended(
        &mut self,
        register: Register,
        extension: RegisterExtension,
    ) -> Result<u64, EngineError> {
        let (bytes, spilled) = self.encode(&register, &extension).await?;
        let started = Instant::now();
        let version = match self.setup.store.cas(self.version, bytes.clone()).await? {
            CasOutcome::Ok { version } => version,
            CasOutcome::Fenced { generation } => {
                return Err(EngineError::Fenced { mine: self.setup.generation, current: generation });
            }
            CasOutcome::Conflict { version } => match self.setup.store.get().await? {
                // The register holds exactly these bytes, so an earlier attempt of this write was applied.
                Some(found) if found.value == bytes => found.version,
                _ => return Err(EngineError::Superseded { version }),
            },
        };
        self.set_register(register, extension, version, spilled);
        Ok(millis(started.elapsed()))
    }

    fn set_register(
        &mut self,
        register: Register,
        extension: RegisterExtension,
        version: u64,
        spilled: Vec<String>,
    ) {
        self.register = register;
        self.extension = extension;
        self.version = version;
        self.spilled = spilled;
    }

    // Staged files can be removed two commits after their batch, and all of them once the job has finished.
    pub(super) async fn sweep(&mut self) {
        let committed = &self.register.committed;
        let batch = if self.register.finished { committed.batch } else { committed.batch.saturating_sub(2) };
        let driver = self.register.driver.as_ref().filter(|_| !self.register.finished);
        let keep: BTreeSet<String> = committed
            .state
            .names()
            .chain(self.extension.state_files().map(|file| file.name.as_str()))
            .chain(self.spilled.iter().map(String::as_str))
            .chain(driver.and_then(|driver| driver.mark.as_deref()))
            .map(str::to_owned)
            .collect();
        let (staging, state) = (self.sink.staging().to_owned(), self.setup.job.checkpoint.state_dir());
        let generation = self.setup.generation;
        let swept = blocking(move || {
            let staged = names::sweep(&staging, batch, generation, &keep)?;
            Ok::<_, EngineError>(staged + names::sweep(&state, batch, generation, &keep)?)
        });
        match swept.await {
            Ok(Ok(0)) => {}
            Ok(Ok(count)) => debug!(count, "removed orphaned files"),
            Ok(Err(error)) | Err(error) => warn!(%error, "failed to remove orphaned files"),
        }
    }

    async fn encode(
        &self,
        register: &Register,
        extension: &RegisterExtension,
    ) -> Result<(Vec<u8>, Vec<String>), EngineError> {
        let (register, extension, disk) = (register.clone(), extension.clone(), self.setup.disk);
        let dir = self.setup.job.checkpoint.state_dir();
        let (batch, generation) = (register.committed.batch, self.setup.generation);
        let encoded = blocking(move || {
            let mut names = Vec::new();
            let bytes = register::encode(&register, &extension, disk, &dir, || {
                names.push(names::unique(batch, generation, "register"));
                names.last().cloned().unwrap_or_default()
            })?;
            Ok::<_, EngineError>((bytes, names))
        });
        encoded.await?
    }

    async fn decode(&self, bytes: Vec<u8>) -> Result<(Register, RegisterExtension), EngineError> {
        let dir = self.setup.job.checkpoint.state_dir();
        let (mut register, extension) = blocking(move || register::decode(&bytes, &dir)).await??;
        let own_hash = self.setup.job.topology_hash();
        if register.job != self.setup.job.name {
            return Err(EngineError::OtherJob(register.job));
        }
        if !self.setup.job.can_resume(&register.topology_hash) {
            return Err(EngineError::OtherTopology { found: register.topology_hash, mine: own_hash });
        }
        register.topology_hash = own_hash;
        let savepoint = &self.setup.options.savepoint;
        if savepoint.is_some() && *savepoint != register.from {
            return Err(SavepointError::HasPosition(register.job).into());
        }
        Ok((register, extension))
    }
}
