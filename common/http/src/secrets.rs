//! JSON bodies of the masters' routes for secrets. Values are in base64, and types that hold one have no `Debug`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// GET lists [`SecretInfo`]s, and POST takes a [`SecretChange`].
pub const SECRETS_PATH: &str = "/tepui/v1/secrets";
/// POST takes an agent's [`ReleaseRequest`] and returns [`ReleasedSecrets`].
pub const RELEASE_PATH: &str = "/tepui/v1/secrets/release";

/// A secret without its value.
#[derive(Serialize, Deserialize)]
pub struct SecretInfo {
    pub role: String,
    pub name: String,
    /// Unix milliseconds.
    pub updated_ms: u64,
}

/// Sets or deletes a secret. It has either `value` or `delete`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SecretChange {
    pub role: String,
    pub name: String,
    pub value: Option<String>,
    #[serde(default)]
    pub delete: bool,
}

/// Requests the secrets of a container that is being launched.
#[derive(Serialize, Deserialize)]
pub struct ReleaseRequest {
    pub agent_id: String,
    pub framework_id: String,
    /// For a command task, its task ID.
    pub executor_id: String,
    pub names: Vec<String>,
}

/// Values by name.
pub type ReleasedSecrets = BTreeMap<String, String>;
