//! Section H: the operator API and the HTTP endpoints.

pub(crate) mod agent_endpoints;
pub(crate) mod authorization;
pub(crate) mod drain;
pub(crate) mod endpoints;
pub(crate) mod events;
pub(crate) mod files;
pub(crate) mod health;
pub(crate) mod maintenance;
pub(crate) mod nested;
pub(crate) mod quota;
pub(crate) mod reservations;
pub(crate) mod subscribers;
pub(crate) mod summary;
pub(crate) mod volumes;
