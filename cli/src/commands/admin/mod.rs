//! Commands that administer agents, roles and the masters' Raft cluster.

pub mod agents;
pub mod maintenance;
pub(crate) mod policy;
pub mod raft;
pub(crate) mod reservations;
pub(crate) mod roles;
mod vacate;
pub(crate) mod webhook;
