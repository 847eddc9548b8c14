//! File-backed register of a local run. The lock on its directory takes the place of fencing.
//!
//! Writes block the engine's task. There is no lease to renew, and so no write can outlive the lock.

use std::sync::{Mutex, MutexGuard};

use tepui_proto::stream_status::StreamStatus;
use tepui_std_ext::sync::lock;

use super::run_dir::{REGISTER_FILE, RunDir, TABLE_FILE, read_if_present, replace_file};
use crate::storage::FileFault;
use crate::storage::register::{CasOutcome, RegisterStore, StoreError, TABLE_KEY, Versioned, WAITING_KEY};

pub(super) struct FileRegister {
    dir: RunDir,
    current: Mutex<RegisterState>,
}

/// What was last written.
#[derive(Default)]
pub(super) struct RegisterState {
    /// Counts from the start of this process. 0 if the register does not exist.
    version: u64,
    pub(super) value: Vec<u8>,
    pub(super) status: StreamStatus,
    /// The largest backlog that this process has seen, in the unit of the source.
    pub(super) max_backlog: u64,
    pub(super) waiting_for: Option<String>,
}

impl RegisterState {
    fn set(&mut self, value: Vec<u8>) {
        self.version += 1;
        self.status = serde_json::from_slice(&value).unwrap_or_default();
        self.value = value;
        self.max_backlog = self.max_backlog.max(self.backlog().unwrap_or(0));
    }

    pub(super) fn backlog(&self) -> Option<u64> {
        self.status.backlog_bytes.or_else(|| self.status.backlog_records())
    }
}

impl FileRegister {
    pub(super) fn open(dir: RunDir) -> Result<Self, FileFault> {
        let mut current = RegisterState::default();
        if let Some(value) = read_if_present(&dir.path.join(REGISTER_FILE))? {
            current.set(value);
        }
        Ok(Self { dir, current: Mutex::new(current) })
    }

    pub(super) fn current(&self) -> MutexGuard<'_, RegisterState> {
        lock(&self.current)
    }
}

fn store_error(error: FileFault) -> StoreError {
    StoreError(error.to_string())
}

impl RegisterStore for &FileRegister {
    async fn get(&self) -> Result<Option<Versioned>, StoreError> {
        let current = self.current();
        Ok((current.version > 0)
            .then(|| Versioned { version: current.version, value: current.value.clone() }))
    }

    async fn cas(&self, expected: u64, value: Vec<u8>) -> Result<CasOutcome, StoreError> {
        let mut current = self.current();
        if expected != current.version {
            return Ok(CasOutcome::Conflict { version: current.version });
        }
        replace_file(&self.dir.path, REGISTER_FILE, &value).map_err(store_error)?;
        current.set(value);
        Ok(CasOutcome::Ok { version: current.version })
    }

    async fn read_note(&self, key: &str) -> Result<Vec<u8>, StoreError> {
        if key != TABLE_KEY {
            return Ok(Vec::new());
        }
        Ok(read_if_present(&self.dir.path.join(TABLE_FILE)).map_err(store_error)?.unwrap_or_default())
    }

    async fn note(&self, key: &str, value: Vec<u8>) -> Result<(), StoreError> {
        match key {
            TABLE_KEY => replace_file(&self.dir.path, TABLE_FILE, &value).map_err(store_error)?,
            WAITING_KEY => {
                #[derive(serde::Deserialize)]
                struct Stall {
                    r#for: String,
                }

                self.current().waiting_for =
                    serde_json::from_slice(&value).ok().map(|stall: Stall| stall.r#for);
            }
            // Only the dashboard of a cluster reads the history of batches.
            _ => {}
        }
        Ok(())
    }
}
