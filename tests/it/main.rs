//! Integration tests with real processes on loopback, for behavior that depends on the operating system, sockets and
//! signals.
//!
//! They share one executable so that they overlap while waiting, because Cargo runs test executables sequentially.
//! Tests start in alphabetical order, so one that takes a minute should not come last.

mod basics;
mod benches;
mod changes;
mod chaos;
mod cli_reference;
mod clients;
mod compat;
mod conformance;
mod crashes;
mod damage;
mod disk;
mod drivers;
mod failover;
mod flights;
mod input;
mod interrupts;
mod jobs;
mod kafka;
mod logs;
mod matrix;
mod members;
mod memory;
mod page;
mod pods;
mod procedures;
mod programs;
mod rate_limits;
mod reads;
mod receivers;
mod recovery;
mod replaced;
mod rolling;
mod savepoints;
mod terminals;
mod together;

/// The binary under test.
const TEPUI: &str = env!("CARGO_BIN_EXE_tepui-under-test");
