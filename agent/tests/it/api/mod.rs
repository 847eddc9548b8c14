//! Tests of the agent's HTTP server.

mod connections;
pub(super) mod drain_and_operations;
mod endpoints;
pub(super) mod executor_state;
mod malicious_clients;
mod operator;
mod tokens;
