//! Real processes on loopback: what only an operating system, sockets and signals can show.
//!
//! One executable, so that its tests, which mostly wait, overlap: Cargo runs test executables one after the other.
//! Tests start in alphabetical order, so one that takes a minute should not come last.

mod basics;
mod benches;
mod changes;
mod chaos;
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
