//! Integration tests with real processes on loopback, for behavior that depends on the operating system, sockets and
//! signals.
//!
//! They share one executable so that they overlap while waiting, because Cargo runs test executables sequentially.
//! Tests start in alphabetical order, so one that takes a minute should not come last.

mod artifacts;
mod basics;
mod batched_calls;
mod benches;
mod chaos;
mod cli_reference;
mod clients;
mod cluster_checkpoints;
mod compat;
mod conformance;
mod dashboard;
mod disk_corruption;
mod disk_faults;
mod driver_crashes;
mod driver_memory;
mod drivers;
mod failover;
mod failure_matrix;
mod flights;
mod hosts;
mod interrupts;
mod invalid_input;
mod jobs;
mod kafka;
mod logs;
mod master_replacement;
mod membership;
mod membership_changes;
mod memory_corruption;
mod pods;
mod programs;
mod rate_limits;
mod receivers;
mod recovery;
mod rolling_restart;
mod runbook;
mod s3_files;
mod savepoints;
mod standby_reads;
mod stored_files;
mod terminals;

/// The binary under test.
const TEPUI: &str = env!("CARGO_BIN_EXE_tepui-under-test");
