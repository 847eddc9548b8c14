//! In-memory register with the same fencing as the masters': generation and version are checked when a write is
//! applied.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use tepui_std_ext::sync::lock;

use crate::storage::register::{CasOutcome, RegisterStore, StoreError, Versioned};

/// One register, shared by all generations of a driver.
#[derive(Clone, Debug)]
pub struct MemoryRegister {
    inner: Arc<Mutex<Inner>>,
}

#[derive(Clone, Debug)]
struct Inner {
    version: u64,
    generation: u64,
    value: Vec<u8>,
    /// False only in negative-control tests.
    fenced: bool,
    /// Number of writes rejected because of a stale generation.
    rejected: u64,
    side_registers: BTreeMap<String, Vec<u8>>,
}

impl Default for MemoryRegister {
    fn default() -> Self {
        let value = Vec::new();
        let side_registers = BTreeMap::new();
        let inner = Inner { version: 0, generation: 0, value, fenced: true, rejected: 0, side_registers };
        Self { inner: Arc::new(Mutex::new(inner)) }
    }
}

impl MemoryRegister {
    /// Starts a new generation. Writes from older ones are rejected from now on.
    pub fn next_generation(&self) -> u64 {
        let mut inner = lock(&self.inner);
        inner.generation += 1;
        inner.generation
    }

    /// Returns a handle that writes as `generation`.
    pub(crate) fn writer(&self, generation: u64) -> MemoryWriter {
        MemoryWriter { register: self.clone(), generation }
    }
}

#[cfg(test)]
impl MemoryRegister {
    /// Returns a register that accepts every write, for the negative control of crash tests.
    pub(crate) fn without_fence() -> Self {
        let register = Self::default();
        lock(&register.inner).fenced = false;
        register
    }

    /// Overwrites the value without changing the version.
    pub(crate) fn replace(&self, register: &serde_json::Value) {
        lock(&self.inner).value = register.to_string().into_bytes();
    }

    /// Returns the register of a cluster that is restored from a backup taken now.
    pub(crate) fn back_up(&self) -> Self {
        let mut inner = lock(&self.inner).clone();
        inner.generation += crate::storage::names::GENERATIONS_PER_RESTORE;
        Self { inner: Arc::new(Mutex::new(inner)) }
    }

    pub(crate) fn rejected_writes(&self) -> u64 {
        lock(&self.inner).rejected
    }
}

/// A handle to the register for one generation.
#[derive(Clone, Debug)]
pub(crate) struct MemoryWriter {
    register: MemoryRegister,
    generation: u64,
}

impl RegisterStore for MemoryWriter {
    async fn get(&self) -> Result<Option<Versioned>, StoreError> {
        let inner = lock(&self.register.inner);
        Ok((inner.version > 0).then(|| Versioned { version: inner.version, value: inner.value.clone() }))
    }

    async fn cas(&self, expected: u64, value: Vec<u8>) -> Result<CasOutcome, StoreError> {
        let mut inner = lock(&self.register.inner);
        if inner.fenced && self.generation != inner.generation {
            inner.rejected += 1;
            return Ok(CasOutcome::Fenced { generation: inner.generation });
        }
        if inner.fenced && expected != inner.version {
            return Ok(CasOutcome::Conflict { version: inner.version });
        }

        inner.version += 1;
        inner.value = value;
        Ok(CasOutcome::Ok { version: inner.version })
    }
    async fn read_note(&self, key: &str) -> Result<Vec<u8>, StoreError> {
        Ok(lock(&self.register.inner).side_registers.get(key).cloned().unwrap_or_default())
    }

    async fn note(&self, key: &str, value: Vec<u8>) -> Result<(), StoreError> {
        let mut inner = lock(&self.register.inner);
        if inner.fenced && self.generation != inner.generation {
            return Err(StoreError(format!("register `{key}` is fenced by generation {}", inner.generation)));
        }
        inner.side_registers.insert(key.to_owned(), value);
        Ok(())
    }
}
