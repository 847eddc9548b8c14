//! DNS names of services: how they are formed, and the format in which a driver publishes instances in its registers.
//!
//! A role is exactly one label, and no two roles have the same one. The number of labels therefore tells a service
//! (`SERVICE.ROLE.tepui`) from an instance (`INDEX.SERVICE.ROLE.tepui`), and no role can form a name of another.

#[doc(hidden)]
pub mod zone;

use bytes::Bytes;
use prost::Message;
use sha2::{Digest, Sha256};

use crate::role;

/// The domain of all names.
pub const TOP_LEVEL_DOMAIN: &str = "tepui";
/// Prefix of the keys whose values are a [`ServicePage`]. The pages of a driver's service are merged.
pub const KEY_PREFIX: &str = "tepui.dns.";

/// Variable with the domain of a task's role.
pub const DOMAIN_VARIABLE: &str = "TEPUI_DNS_DOMAIN";
/// Variable with the name of a task's service.
pub const SERVICE_VARIABLE: &str = "TEPUI_SERVICE_DNS";
/// Variable with the name of a task's instance.
pub const TASK_VARIABLE: &str = "TEPUI_TASK_DNS";

const MAX_LABEL_BYTES: usize = 63;
/// The label of the role `*`.
const ANY_ROLE_LABEL: &str = "any";
/// Lengths of the two parts of a hashed label.
const READABLE_PREFIX_CHARS: usize = 32;
const HASH_BYTES: usize = 12;

/// Some instances of a service.
///
/// Of the drivers of one role that publish the same name, the one with the oldest unchanged page gets it. A driver
/// keeps its place with a page that it writes once, without instances.
#[derive(Clone, PartialEq, Message)]
#[non_exhaustive]
pub struct ServicePage {
    /// Name of the service; see [`is_label`].
    #[prost(string, tag = "1")]
    pub name: String,
    /// Names of the ports.
    #[prost(string, repeated, tag = "2")]
    pub ports: Vec<String>,
    /// The instances, whether they are ready or not.
    #[prost(message, repeated, tag = "3")]
    pub instances: Vec<PlacedInstance>,
}

/// An instance that has an agent.
#[derive(Clone, PartialEq, Message)]
#[non_exhaustive]
pub struct PlacedInstance {
    /// The first label of its name. Of several instances with one index, the first has the name.
    #[prost(uint32, tag = "1")]
    pub index: u32,
    /// The agent to whose address the name resolves.
    #[prost(string, tag = "2")]
    pub agent_id: String,
    /// The instance's task, if it should receive requests.
    #[prost(string, optional, tag = "3")]
    pub ready_task_id: Option<String>,
    /// For a ready instance, one number for each port of the page; 0 if the instance lacks it.
    #[prost(uint32, repeated, tag = "4")]
    pub ports: Vec<u32>,
}

impl ServicePage {
    /// Creates a page.
    pub fn new(name: &str, ports: Vec<String>, instances: Vec<PlacedInstance>) -> Self {
        Self { name: name.to_owned(), ports, instances }
    }

    /// Encodes the page as a register's value.
    pub fn to_bytes(&self) -> Bytes {
        self.encode_to_vec().into()
    }

    /// Decodes a register's value.
    pub fn from_bytes(value: &[u8]) -> Option<Self> {
        Self::decode(value).ok()
    }
}

impl PlacedInstance {
    /// Creates an instance that is not ready.
    pub fn new(index: u32, agent_id: &str) -> Self {
        Self { index, agent_id: agent_id.to_owned(), ready_task_id: None, ports: Vec::new() }
    }

    /// Marks the instance as ready.
    #[must_use]
    pub fn ready(self, task_id: String, ports: Vec<u32>) -> Self {
        Self { ready_task_id: Some(task_id), ports, ..self }
    }
}

/// Returns whether the name of a service or a port can be part of a DNS name. DNS ignores case, so upper case cannot.
pub fn is_label(name: &str) -> bool {
    (1..=MAX_LABEL_BYTES).contains(&name.len())
        && !name.starts_with(['-', '_'])
        && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_'))
}

/// Returns the domain of a role: `web.tepui` for `web`, `eng--web.tepui` for `eng/web` and `any.tepui` for `*`. A role
/// that cannot be spelled this way without ambiguity gets its letters and digits, `---` and a hash.
pub fn role_domain(role: &str) -> String {
    format!("{}.{TOP_LEVEL_DOMAIN}", role_label(role))
}

/// Returns the name of a service.
pub fn service_name(role: &str, service: &str) -> String {
    format!("{service}.{}", role_domain(role))
}

/// Returns the name of an instance.
pub fn instance_name(role: &str, service: &str, index: u32) -> String {
    format!("{index}.{}", service_name(role, service))
}

fn role_label(role: &str) -> String {
    if role == role::ANY {
        return ANY_ROLE_LABEL.to_owned();
    }

    // With these components, `--` is always a slash, and `---` never occurs.
    let is_plain = |part: &str| is_label(part) && !part.ends_with('-') && !part.contains("--");
    let label = role.replace('/', "--");
    if role.split('/').all(is_plain) && label.len() <= MAX_LABEL_BYTES && label != ANY_ROLE_LABEL {
        return label;
    }

    let readable: String =
        role.chars().filter(char::is_ascii_alphanumeric).take(READABLE_PREFIX_CHARS).collect();
    let readable = if readable.is_empty() { "role".to_owned() } else { readable.to_ascii_lowercase() };
    let hash: String =
        Sha256::digest(role.as_bytes()).iter().take(HASH_BYTES).map(|byte| format!("{byte:02x}")).collect();
    format!("{readable}---{hash}")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn common_roles_have_readable_domains() {
        assert_eq!(role_domain("*"), "any.tepui");
        assert_eq!(service_name("data_eng", "pg-main"), "pg-main.data_eng.tepui");
        assert_eq!(instance_name("eng/web", "kafka", 2), "2.kafka.eng--web.tepui");
    }

    #[test]
    fn every_role_has_a_valid_label_of_its_own() {
        let long = ["x".repeat(63), "x".repeat(64), "x".repeat(65), format!("{}/y", "x".repeat(61))];
        let imitation = role_label("Web");
        let short = "* any Any web Web WEB a/b a--b a-b a.b a-/b a/b- a_b _a a/_b ü ö".split(' ');
        let roles: Vec<&str> =
            short.chain(long.iter().map(String::as_str)).chain([imitation.as_str()]).collect();

        let labels: BTreeSet<String> = roles.iter().map(|role| role_label(role)).collect();
        assert_eq!(labels.len(), roles.len(), "{labels:?}");
        assert!(labels.iter().all(|label| is_label(label)), "{labels:?}");
    }
}
