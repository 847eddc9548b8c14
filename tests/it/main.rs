//! Real processes on loopback: what only an operating system, sockets and signals can show. One cluster at a time.

mod basics;
mod benches;
mod changes;
mod crashes;
mod damage;
mod disk;
mod drivers;
mod failover;
mod folders;
mod input;
mod interrupts;
mod jobs;
mod logs;
mod matrix;
mod members;
mod memory;
mod page;
mod pipeline;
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
mod seeds;
mod sinks;
mod stream;
mod terminals;
mod together;

/// The binary under test.
const TEPUI: &str = env!("CARGO_BIN_EXE_tepui-under-test");
