//! View of registers for clients that may watch a driver but not manage it.
//!
//! A driver may keep anything in its registers, including credentials. Such clients get only the registers that report
//! a job's status, redacted.

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tepui_proto::redact::{REDACTED, Redact, is_sensitive_name};
use tepui_proto::registers::SHARED_KEY_PREFIX;
use tepui_proto::stream_scaling::SCALING_KEY;
use tepui_proto::stream_status::{
    HISTORY_KEY, JOB_VARIABLE, LAGS_KEY, ONCE_CAUGHT_UP, PUBLISH_ONLY_VARIABLE, REGISTER_KEY, WAITING_KEY,
};
use tepui_proto::tepui::operator::DriverState;
use tepui_proto::tepui::operator::call::StateGet;
use tepui_scheduler_core::Registry;
use tepui_scheduler_core::registry::{DriverRecord, RegisterKey};

/// Returns the registers that views of the whole cluster include, which are all but those of large scopes.
pub(crate) fn list_displayed(registry: &Registry) -> impl Iterator<Item = RegisterKey> {
    let drivers = registry.drivers.values().filter(|driver| !driver.has_large_scope());
    drivers.flat_map(|driver| registry.registers_of(driver.name()))
}

/// Returns whether the dashboard or a status command shows this register.
pub(crate) fn is_status(key: &str) -> bool {
    [REGISTER_KEY, HISTORY_KEY, LAGS_KEY, WAITING_KEY, SCALING_KEY, "receivers", "flink.job"].contains(&key)
        || key == tepui_proto::upgrade::UPGRADE_KEY
        || key == tepui_proto::failure::REGISTER_KEY
        || key == tepui_proto::flink_health::REGISTER_KEY
        || (key.starts_with("flink.run.") && key.ends_with(".checkpoints"))
}

/// Returns whether a driver may read this register of another one: its key names the `reader`, and both have the same
/// owner. A stream lets its senders in that way.
pub(crate) fn is_shared_with(registry: &Registry, get: &StateGet, reader: &str) -> bool {
    let find_owner = |name: &str| registry.driver(name).map(|driver| driver.principal());
    let has_same_owner = match find_owner(get.scope()) {
        None => registry.registers_of(get.scope()).is_empty(),
        owner => owner == find_owner(reader),
    };
    get.key().strip_prefix(SHARED_KEY_PREFIX) == Some(reader) && has_same_owner
}

pub(crate) fn runs_stream(driver: &DriverRecord) -> bool {
    find_variable(driver, JOB_VARIABLE).is_some()
}

/// Returns whether a stream with `source.until` is between two runs. A stop gives the variable another value.
pub(crate) fn is_caught_up(driver: &DriverRecord) -> bool {
    driver.state() == DriverState::DriverFinished
        && find_variable(driver, PUBLISH_ONLY_VARIABLE) == Some(ONCE_CAUGHT_UP)
}

pub(crate) fn find_variable<'a>(driver: &'a DriverRecord, name: &str) -> Option<&'a str> {
    let variables = &driver.spec.as_ref()?.command.as_ref()?.environment.as_ref()?.variables;
    Some(variables.iter().find(|variable| variable.name() == name)?.value())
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
