//! The v1 HTTP APIs of the agent: the operator API with its container calls, and the executor API.

pub(super) mod container_calls;
pub(super) mod containers;
pub(super) mod executor;
pub(super) mod executor_auth;
pub(super) mod negotiation;
pub(super) mod operator;
