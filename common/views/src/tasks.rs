//! The views `tasks`, `task`, `usage`, `top` and `files`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::agents::AgentRow;
use crate::cluster::ObjectRef;
use crate::{Page, Quantities};

#[derive(Clone, Serialize, Deserialize)]
pub struct TaskRow {
    pub task_id: String,
    pub name: String,
    pub state: String,
    pub healthy: Option<bool>,
    pub live: bool,
    #[serde(default)]
    pub preempted: bool,
    pub framework_id: String,
    pub framework_name: Option<String>,
    pub agent_id: String,
    pub hostname: Option<String>,
    pub role: Option<String>,
    pub resources: Quantities,
    pub ports: Vec<HostPort>,
    pub started_ms: Option<u64>,
    pub updated_ms: Option<u64>,
    pub message: Option<String>,
}

#[derive(Clone, Serialize, Deserialize)]
pub struct HostPort {
    pub port: u64,
    pub name: Option<String>,
}

#[derive(Serialize, Deserialize)]
pub struct Task {
    #[serde(flatten)]
    pub row: TaskRow,
    pub user: Option<String>,
    pub image: Option<String>,
    pub executor_id: Option<String>,
    pub labels: BTreeMap<String, String>,
    /// Its job, stream or driver.
    pub owner: Option<ObjectRef>,
    pub statuses: Vec<StatusUpdate>,
    pub kill_requested: bool,
}

#[derive(Serialize, Deserialize)]
pub struct StatusUpdate {
    pub at_ms: Option<u64>,
    pub state: String,
    pub healthy: Option<bool>,
    pub reason: Option<String>,
    pub message: Option<String>,
}

/// One sample of a task's container. It has no amounts if the agent has not measured any.
#[derive(Clone, Serialize, Deserialize)]
pub struct TaskUsage {
    pub at_ms: u64,
    pub cpu_seconds: Option<f64>,
    pub cpus_limit: Option<f64>,
    pub mem_bytes: Option<u64>,
    pub mem_limit_bytes: Option<u64>,
    /// Whether the amounts are those of a whole executor.
    pub shared: bool,
}

#[derive(Serialize, Deserialize)]
pub struct TopPage {
    #[serde(flatten)]
    pub page: Page<TopTask>,
    pub agents: Vec<TopAgent>,
    pub agents_omitted: usize,
    pub errors: Vec<String>,
}

#[derive(Clone, Serialize, Deserialize)]
pub struct TopTask {
    #[serde(flatten)]
    pub row: TaskRow,
    #[serde(flatten)]
    pub usage: TaskUsage,
    pub cpus_used: Option<f64>,
}

#[derive(Serialize, Deserialize)]
pub struct TopAgent {
    #[serde(flatten)]
    pub row: AgentRow,
    pub cpus_used: Option<f64>,
    pub mem_bytes: Option<u64>,
}

#[derive(Serialize)]
pub struct FilePage {
    #[serde(flatten)]
    pub page: Page<FileRow>,
    pub truncated: bool,
}

#[derive(Clone, Serialize)]
pub struct FileRow {
    pub name: String,
    pub is_directory: bool,
    pub size: Option<u64>,
    pub modified_ms: Option<i64>,
}
