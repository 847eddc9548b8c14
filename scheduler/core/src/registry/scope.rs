//! Register scopes: the size of a driver's registers, their limits, and its last batch.

use std::sync::Arc;

use bytes::Bytes;
use sha2::{Digest, Sha256};
use tepui_proto::registers::{
    GUARANTEED_SCOPE_BYTES, MAX_SCOPE_BYTES, REGISTER_OVERHEAD_BYTES, SHARED_SCOPE_BYTES,
};

use super::{DriverRecord, MAX_REGISTERS, RegisterKey, RegisterRecord, Registry, RejectReason};

/// Totals of a scope, so that no write has to scan it.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ScopeRecord {
    #[prost(uint64, tag = "1")]
    pub registers: u64,
    #[prost(uint64, tag = "2")]
    pub bytes: u64,
    #[prost(uint64, tag = "3")]
    pub(super) batch_generation: u64,
    #[prost(uint64, tag = "4")]
    pub(super) batch_sequence: u64,
    /// Identifies a retry of the last batch.
    #[prost(bytes = "bytes", tag = "5")]
    pub(super) batch_sha256: Bytes,
    #[prost(uint64, tag = "6")]
    pub(super) batch_version: u64,
}

impl ScopeRecord {
    fn count(&mut self, key: &str, old: Option<&Bytes>, new: Option<&Bytes>) {
        let charge = |value: &Bytes| (key.len() + value.len() + REGISTER_OVERHEAD_BYTES) as u64;
        if new.is_some() {
            self.registers += 1;
        }
        if old.is_some() {
            self.registers = self.registers.saturating_sub(1);
        }

        self.bytes = (self.bytes + new.map_or(0, charge)).saturating_sub(old.map_or(0, charge));
    }

    pub(super) fn shared_bytes(&self) -> u64 {
        self.bytes.saturating_sub(GUARANTEED_SCOPE_BYTES as u64)
    }
}

impl DriverRecord {
    /// Returns the limit that the spec sets on the number of registers.
    pub fn max_registers(&self) -> Option<u32> {
        self.spec.as_ref()?.max_registers
    }

    /// Returns whether the scope may be too large to be part of a view of the whole cluster.
    pub fn has_large_scope(&self) -> bool {
        self.max_registers().is_some()
            || self.scope.as_ref().is_some_and(|scope| scope.registers > MAX_REGISTERS as u64)
    }
}

impl Registry {
    /// Returns a driver's registers in order, starting at the key `from`.
    pub fn scope_registers<'a>(
        &'a self,
        scope: &'a str,
        from: &str,
    ) -> impl Iterator<Item = &'a Arc<RegisterRecord>> + use<'a> {
        let first = RegisterKey { scope: scope.into(), key: from.into() };
        self.registers
            .range(first..)
            .take_while(move |(key, _)| *key.scope == *scope)
            .map(|(_, record)| record)
    }

    /// Writes a driver's register without an operation and without limits. Only for the initial state of a cluster.
    pub fn seed_register(&mut self, name: &str, key: &str, value: Bytes) {
        let Some(mut driver) = self.driver(name).cloned() else { return };
        let old = self.register(name, key);
        if let Some(scope) = &mut Arc::make_mut(&mut driver).scope {
            scope.count(key, old.map(|old| &old.value), Some(&value));
        }

        let record = RegisterRecord {
            scope: name.to_owned(),
            key: key.to_owned(),
            version: self.register_version(name, key) + 1,
            expected_version: None,
            generation: driver.generation,
            value_sha256: Bytes::copy_from_slice(&Sha256::digest(&value)),
            value,
            written_wall_ms: self.wall_ms,
        };
        self.registers.insert(RegisterKey { scope: name.into(), key: key.into() }, Arc::new(record));
        self.drivers.insert(name.into(), driver);
    }

    /// Counts a driver's registers.
    pub fn measure_scope(&self, name: &str) -> ScopeRecord {
        let mut scope = ScopeRecord::default();
        for record in self.scope_registers(name, "") {
            scope.count(&record.key, None, Some(&record.value));
        }
        scope
    }

    /// Returns the totals after writes to distinct keys. Only growth is rejected, so a full scope can always shrink.
    pub(super) fn scope_after_writes(
        &self,
        driver: &DriverRecord,
        writes: &[(&str, Option<&Bytes>)],
    ) -> Result<ScopeRecord, RejectReason> {
        let before = driver.scope.clone().unwrap_or_else(|| self.measure_scope(driver.name()));
        let mut after = before.clone();
        for (key, value) in writes {
            after.count(key, self.register(driver.name(), key).map(|old| &old.value), *value);
        }

        let max_registers = driver.max_registers().map_or(MAX_REGISTERS as u64, u64::from);
        let growth = after.shared_bytes().saturating_sub(before.shared_bytes());
        let shared =
            self.drivers.values().filter_map(|driver| driver.scope.as_ref()).map(ScopeRecord::shared_bytes);
        if after.registers > before.registers.max(max_registers)
            || after.bytes > MAX_SCOPE_BYTES as u64
            || (growth > 0 && shared.sum::<u64>() + growth > SHARED_SCOPE_BYTES as u64)
        {
            return Err(RejectReason::TooMany);
        }

        let role = driver.top_level_role();
        if growth > 0
            && let Some(bound) = self.role_register_bound(role)
            && self.measure_role_registers(role) + growth > bound
        {
            return Err(RejectReason::RoleBound);
        }
        Ok(after)
    }
}
