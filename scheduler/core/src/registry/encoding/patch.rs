//! Register writes that put only the changed bytes into the log. Writers and readers always see whole values.

use bytes::Bytes;
use prost::Message;

use super::delta::ValueDelta;
use crate::digest::sha256;
use crate::registry::{DURABILITY_LEVEL, MAX_REGISTER_BYTES, Operation, Registry, StateCas};

/// A patch must save this much, which covers its two hashes.
const MIN_SAVED_BYTES: usize = 128;

/// A [`StateCas`] whose value is a delta to that of the expected version. It has the same effect and outcome.
#[derive(Clone, PartialEq, prost::Message)]
pub struct StatePatch {
    /// The write, without its value.
    #[prost(message, required, tag = "1")]
    pub write: StateCas,
    #[prost(bytes = "bytes", tag = "2")]
    pub base_sha256: Bytes,
    /// Identifies a retry, whose base the first attempt has replaced.
    #[prost(bytes = "bytes", tag = "3")]
    pub value_sha256: Bytes,
    #[prost(message, required, tag = "4")]
    pub delta: ValueDelta,
}

impl StateCas {
    /// Returns the shortest operation for this write that the cluster can apply.
    pub fn into_operation(self, registry: &Registry) -> Operation {
        match self.find_patch(registry) {
            Some(patch) => Operation::StatePatch(patch),
            None => Operation::StateCas(self),
        }
    }

    fn find_patch(&self, registry: &Registry) -> Option<StatePatch> {
        let max_delta_bytes = self.value.len().checked_sub(MIN_SAVED_BYTES)?;
        let base = registry.register(&self.scope, &self.key)?;
        // The size of a delta says something about its base, which another client may not be allowed to read.
        let is_writer = registry.driver(&self.scope)?.is_current(self.generation, &self.token_sha256);
        if registry.feature_level < DURABILITY_LEVEL || base.version != self.expected_version || !is_writer {
            return None;
        }

        // Replicas take the value's hash from the entry, so the delta is verified here.
        let delta = ValueDelta::between(&base.value, &self.value);
        if delta.encoded_len() > max_delta_bytes
            || self.value != delta.apply(&base.value, MAX_REGISTER_BYTES)?
        {
            return None;
        }

        Some(StatePatch {
            write: Self { value: Bytes::new(), ..self.clone() },
            base_sha256: base.value_sha256.clone(),
            value_sha256: sha256(&self.value),
            delta,
        })
    }
}
