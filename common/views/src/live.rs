//! Objects of the server-sent event stream, `/tepui/v1/events`. Released clients depend on the field names.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::Scalars;

/// One event: the current state of an object, or `null` if it was removed.
#[derive(Serialize, Deserialize)]
pub struct Event<'a, T> {
    pub kind: &'a str,
    pub id: Cow<'a, str>,
    pub object: Option<T>,
}

#[derive(Serialize)]
pub struct Master {
    pub node_id: u64,
    /// `host:port` of its public API.
    pub api: String,
    pub leader: bool,
    /// Whether this is the master that serves the stream.
    #[serde(rename = "self")]
    pub this: bool,
    pub voter: bool,
    /// Raft match index; known only on the leader.
    pub matched_index: Option<u64>,
    /// Known only for the master that serves the stream.
    pub applied_index: Option<u64>,
}

#[derive(Serialize)]
pub struct Leadership {
    pub leader: Option<u64>,
    pub leader_api: Option<String>,
    pub epoch: u64,
    /// Whether the stream is served by a standby.
    pub standby: bool,
    pub applied_index: u64,
    pub cluster_id: String,
    pub master_id: Option<String>,
    /// Milliseconds since the Unix epoch.
    pub elected_ms: Option<u64>,
}

#[derive(Serialize)]
pub struct Cluster {
    pub cluster_id: String,
    pub name: Option<String>,
    pub version: &'static str,
    pub agents: usize,
    pub frameworks: usize,
    pub tasks: std::collections::BTreeMap<&'static str, usize>,
    /// Number of live tasks; the snapshot may contain fewer.
    pub live_tasks: usize,
    pub total: Scalars,
    pub allocated: Scalars,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Agent<'a> {
    pub agent_id: &'a str,
    pub hostname: &'a str,
    pub ip: Option<&'a str>,
    pub port: i32,
    pub state: &'a str,
    pub total: Scalars,
    pub allocated: Scalars,
    pub tasks: usize,
    pub version: &'a str,
    /// Volumes that exist on the agent but are unknown to the cluster.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub orphaned_volumes: Vec<Volume>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Volume {
    pub role: String,
    pub id: String,
}

#[derive(Serialize)]
pub struct Framework<'a> {
    pub framework_id: &'a str,
    pub name: &'a str,
    pub roles: Vec<String>,
    pub connected: bool,
    /// Whether the framework is built into the masters.
    pub internal: bool,
    pub tasks: usize,
    pub user: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub webui_url: Option<Cow<'a, str>>,
}

#[derive(Serialize)]
pub struct Task<'a> {
    pub framework_id: &'a str,
    pub task_id: &'a str,
    pub name: &'a str,
    pub agent_id: &'a str,
    pub state: &'static str,
    /// True until the task's terminal update has been acknowledged.
    pub live: bool,
    pub cpus: f64,
    pub mem: f64,
    pub message: Option<Cow<'a, str>>,
    /// Time of the latest status, in seconds since the Unix epoch.
    pub timestamp: Option<f64>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Driver<'a> {
    pub name: &'a str,
    pub state: &'a str,
    pub generation: u64,
    pub restarts: u32,
    /// Restarts among the recent launches, by how the previous launch terminated.
    pub restarts_by_cause: BTreeMap<String, u64>,
    pub agent_id: &'a str,
    pub task_id: &'a str,
    pub framework_id: &'a str,
    pub next_launch_in_ms: Option<u64>,
    pub message: Cow<'a, str>,
    pub attempts: Vec<Attempt<'a>>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Attempt<'a> {
    pub generation: u64,
    pub agent_id: &'a str,
    pub state: Option<&'a str>,
    pub message: Option<Cow<'a, str>>,
    pub started_at_ms: Option<u64>,
    pub ended_at_ms: Option<u64>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Register<'a> {
    pub scope: &'a str,
    pub key: &'a str,
    pub version: u64,
    pub generation: u64,
    pub bytes: usize,
    /// Milliseconds since the Unix epoch.
    pub written_ms: u64,
    /// The register's redacted value, if it is valid JSON.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<Value>,
}
