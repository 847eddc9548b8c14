//! Applies fenced compare-and-set writes to framework state registers.
//!
//! A write succeeds if and only if it has the driver's current generation, that generation's token and the expected
//! version. A replaced driver therefore cannot write once its successor's launch is committed.

use std::sync::Arc;

use super::ApplyContext;
use crate::digest::sha256;
use crate::registry::outcome::{CasResult, Change, Outcome, RejectReason};
use crate::registry::records::RegisterRecord;
use crate::registry::supervision::StateCas;
use crate::registry::tables::RegisterKey;

/// Maximum size of a register value, in bytes.
pub const MAX_REGISTER_BYTES: usize = 64 * 1024;
/// Maximum number of registers per driver.
pub const MAX_REGISTERS: usize = 64;
/// Maximum length of a register key, in bytes.
pub const MAX_KEY_BYTES: usize = 255;

impl ApplyContext<'_> {
    pub(super) fn state_cas(&mut self, cas: &StateCas) -> Result<Outcome, RejectReason> {
        let driver = self.tables.drivers.get(cas.scope.as_str()).ok_or(RejectReason::UnknownDriver)?.clone();
        if cas.key.is_empty() || cas.key.len() > MAX_KEY_BYTES || cas.value.len() > MAX_REGISTER_BYTES {
            return Err(RejectReason::Malformed);
        }
        let key = RegisterKey { scope: Arc::from(cas.scope.as_str()), key: Arc::from(cas.key.as_str()) };
        let old = self.tables.registers.get(&key).cloned();
        let version = old.as_ref().map_or(0, |register| register.version);
        let outcome = |result, version| Outcome::Cas { result, version, generation: driver.generation };
        let fenced = cas.generation != driver.generation
            || cas.generation == 0
            || cas.token_sha256 != driver.token_sha256;
        if fenced && !mutant!("write-without-generation") {
            return Ok(outcome(CasResult::Fenced, version));
        }
        let hash = sha256(&cas.value);
        if let Some(old) = &old
            && old.version == cas.expected_version.saturating_add(1)
            && old.generation == cas.generation
            && old.value_sha256 == hash
        {
            // Idempotent retry of the last write, whose response was lost.
            return Ok(outcome(CasResult::Ok, version));
        }
        if version != cas.expected_version && !mutant!("write-without-version") {
            return Ok(outcome(CasResult::Conflict, version));
        }
        if old.is_none() && self.tables.registers_of(&cas.scope).len() >= MAX_REGISTERS {
            return Err(RejectReason::TooMany);
        }
        self.tables.registers.insert(
            key,
            Arc::new(RegisterRecord {
                scope: cas.scope.clone(),
                key: cas.key.clone(),
                version: version + 1,
                generation: cas.generation,
                value_sha256: hash,
                value: cas.value.clone(),
                written_wall_ms: self.tables.wall_ms,
            }),
        );
        self.changes.push(Change::Register { scope: cas.scope.clone(), key: cas.key.clone() });
        Ok(outcome(CasResult::Ok, version + 1))
    }
}
