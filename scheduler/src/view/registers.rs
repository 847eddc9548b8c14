//! View of registers for clients that may watch a driver but not manage it.
//!
//! A driver may keep anything in its registers, including credentials. Such clients get only the registers that report
//! a job's status, redacted.

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tepui_proto::redact::{REDACTED, Redact, is_sensitive_name};
use tepui_proto::stream_status::{HISTORY_KEY, JOB_VARIABLE, LAGS_KEY, REGISTER_KEY, WAITING_KEY};
use tepui_scheduler_core::Registry;
use tepui_scheduler_core::registry::{DriverRecord, RegisterKey};

/// Returns the registers that views of the whole cluster include, which are all but those of large scopes.
pub(crate) fn list_displayed(registry: &Registry) -> impl Iterator<Item = RegisterKey> {
    let drivers = registry.drivers.values().filter(|driver| !driver.has_large_scope());
    drivers.flat_map(|driver| registry.registers_of(driver.name()))
}

/// Returns whether the dashboard or a status command shows this register.
pub(crate) fn is_status(key: &str) -> bool {
    [REGISTER_KEY, HISTORY_KEY, LAGS_KEY, WAITING_KEY, "receivers", "flink.job"].contains(&key)
        || key == tepui_proto::failure::REGISTER_KEY
        || (key.starts_with("flink.run.") && key.ends_with(".checkpoints"))
}

/// Returns whether a driver was submitted with a streaming job.
pub(crate) fn runs_stream(driver: &DriverRecord) -> bool {
    let environment =
        driver.spec.iter().flat_map(|spec| &spec.command).flat_map(|command| &command.environment);
    environment.flat_map(|all| &all.variables).any(|variable| variable.name() == JOB_VARIABLE)
}

/// Parses a register of a stream. It counts as absent if it is empty, or if another framework uses its key.
pub(crate) fn parse_for_stream<T: DeserializeOwned>(
    registry: &Registry,
    driver: &DriverRecord,
    key: &str,
) -> serde_json::Result<Option<T>> {
    let Some(record) = registry.register(driver.name(), key) else { return Ok(None) };
    match serde_json::from_slice(&record.value) {
        Err(_) if record.value.is_empty() || !runs_stream(driver) => Ok(None),
        parsed => parsed,
    }
}

/// Parses and redacts a value. Returns `None` if it is not JSON.
pub(crate) fn to_redacted_json(value: &[u8]) -> Option<Value> {
    let mut json = serde_json::from_slice(value).ok()?;
    redact("", &mut json);
    Some(json)
}

pub(crate) fn to_redacted_bytes(value: &[u8]) -> Bytes {
    to_redacted_json(value).map_or(REDACTED.into(), |json| json.to_string().into())
}

/// Replaces only strings, so that the value keeps its schema. The parser has bounded the depth.
fn redact(name: &str, value: &mut Value) {
    match value {
        Value::String(text) if is_sensitive_name(name) => REDACTED.clone_into(text),
        Value::String(text) => text.redact(),
        Value::Array(items) => items.iter_mut().for_each(|item| redact(name, item)),
        Value::Object(fields) => fields.iter_mut().for_each(|(name, field)| redact(name, field)),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}
