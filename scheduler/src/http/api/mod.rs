//! Endpoint handlers: the Mesos v1 scheduler and operator APIs, the agent link, and Tepui's own endpoints.

pub(crate) mod actions;
pub(crate) mod agent_link;
pub(crate) mod artifacts;
pub(crate) mod backup;
pub(crate) mod batch_api;
pub(crate) mod checkpoints;
pub(crate) mod diagnostics;
pub(crate) mod discovery;
pub(crate) mod events;
pub(crate) mod files;
pub(crate) mod help;
pub(crate) mod maintenance;
pub(crate) mod masters;
pub(crate) mod operator_api;
pub(crate) mod operator_changes;
pub(crate) mod raft_calls;
pub(crate) mod resources;
pub(crate) mod sandbox;
pub(crate) mod scheduler_api;
pub(crate) mod secrets;
pub(crate) mod tepui_api;
pub(crate) mod views;
