//! Register deletes: a workload that creates and deletes one key in turn, and its invariants.
//!
//! Every create has a value of its own, so a value that returns after a delete comes from a delayed duplicate.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use tepui_proto::tepui::operator::call::{StateCas, StateDelete};
use tepui_scheduler_core::registry::{Operation, RegisterRecord};
use tepui_scheduler_core::{Envelope, OperatorCall, Registry};

use super::drivers::DRIVER_NAME;

const KEY: &str = "scratch";

/// Returns the call that deletes the key if it exists, and otherwise creates it with `value`.
pub(crate) fn toggle_key(registry: &Registry, generation: u64, value: u64) -> OperatorCall {
    let (scope, key) = (Some(DRIVER_NAME.to_owned()), Some(KEY.to_owned()));
    let (expected_version, generation) =
        (Some(registry.register_version(DRIVER_NAME, KEY)), Some(generation));
    if registry.register(DRIVER_NAME, KEY).is_some() {
        return OperatorCall::StateDelete(StateDelete { scope, key, expected_version, generation });
    }
    let value = Some(value.to_string().into());
    OperatorCall::StateCas(StateCas { scope, key, expected_version, generation, value })
}

#[derive(Debug, Default)]
pub(crate) struct DeleteChecker {
    current: Option<Arc<RegisterRecord>>,
    highest_version: u64,
    values: BTreeSet<Bytes>,
}

impl DeleteChecker {
    /// Checks the registry after an entry, and returns whether the entry deleted the key.
    pub(crate) fn check_entry(&mut self, registry: &Registry, envelope: &Envelope) -> Result<bool, String> {
        let before = std::mem::replace(&mut self.current, registry.register(DRIVER_NAME, KEY).cloned());
        match (before, &self.current) {
            (Some(old), None) => {
                let newest = registry.driver(DRIVER_NAME).map_or(0, |driver| driver.generation);
                match &envelope.operation {
                    Some(Operation::StateDelete(delete))
                        if (delete.expected_version, delete.generation) == (old.version, newest) =>
                    {
                        Ok(true)
                    }
                    other => Err(format!("{other:?} deleted version {} in generation {newest}", old.version)),
                }
            }
            (None, Some(new)) => {
                if !self.values.insert(new.value.clone()) {
                    return Err(format!("the deleted value {:?} came back", new.value));
                }
                if new.version <= std::mem::replace(&mut self.highest_version, new.version) {
                    return Err(format!("the versions of a deleted register restarted at {}", new.version));
                }
                Ok(false)
            }
            _ => Ok(false),
        }
    }
}
