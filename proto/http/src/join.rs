//! Join protocol: the JSON messages with which hosts get certificates and learn the cluster's security policy.

use serde::{Deserialize, Serialize};

/// `GET` returns the [`Policy`].
pub const POLICY_PATH: &str = "/tepui/v1/security/policy";
/// `POST` exchanges a [`JoinRequest`] for a [`Grant`]. It may be repeated with the same key.
pub const JOIN_PATH: &str = "/tepui/v1/security/join";
/// `POST` returns a new [`Grant`] for the public key of an agent that has joined.
pub const RENEW_PATH: &str = "/tepui/v1/security/renew";
/// Header on the agent link: the master's [`Policy::version`] in responses, and the applied one in requests.
pub const POLICY_HEADER: &str = "tepui-policy";

/// What a master requires of its clients. Nothing in it is secret.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Policy {
    /// Changes whenever another field does.
    pub version: String,
    /// `off`, `mixed` or `strict`.
    pub mode: String,
    /// Whether the read-only realm requires credentials.
    pub readonly: bool,
    /// Whether the read-write realm requires credentials.
    pub readwrite: bool,
    /// Whether the scheduler realm requires credentials.
    pub frameworks: bool,
    /// Whether the master enforces `--acls`.
    pub acls: bool,
    /// Whether `--root-submissions` is on.
    pub root_submissions: bool,
    /// The accepted CAs in PEM. The last one issues certificates.
    pub ca_certs: Vec<String>,
}

/// A host's request for a certificate.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct JoinRequest {
    /// The join token. Without one, an agent presents the cluster secret.
    pub token: Option<String>,
    /// The host's DER `SubjectPublicKeyInfo`, in standard Base64.
    pub public_key: String,
    /// The name under which operators see the host.
    pub hostname: String,
    /// The ID of an agent that has registered before.
    pub agent_id: Option<String>,
    /// Whether the host joins as a master. The response then has a format that is private to the masters.
    pub master: bool,
}

/// An agent's certificate.
#[derive(Clone, Serialize, Deserialize)]
pub struct Grant {
    /// The host's name in the certificate.
    pub host_id: String,
    /// The certificate chain in PEM, leaf first.
    pub chain: String,
    /// When to renew, in milliseconds since the Unix epoch.
    pub renew_at_ms: u64,
    /// When the certificate expires.
    pub expires_ms: u64,
    /// The policy at the time of issue.
    pub policy: Policy,
}
