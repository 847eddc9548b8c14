//! Integration tests of the whole agent against a scripted master on loopback, with real processes.

#![expect(clippy::unwrap_used, reason = "a test may fail by panicking")]

mod cgroups;
mod checks;
mod commands;
mod connections;
mod docker;
mod drain_and_operations;
mod endpoints;
mod executor_state;
mod executors;
mod fetcher;
mod fixture;
mod host_failures;
mod https;
mod inherited;
mod isolation;
mod kills;
mod layers;
mod malicious_clients;
mod master_link;
mod mock_executor;
mod mock_master;
mod mock_registry;
mod namespaces;
mod nested;
mod networks;
mod no_checkpointing;
mod operator;
mod registry;
mod restarts;
mod sdk_executor;
mod secrets;
mod task_groups;
mod tokens;
mod warm_pool;
