//! Integration tests of the agent core: scenario tests, and property tests over random histories.

#![expect(clippy::unwrap_used, reason = "a test may fail by panicking")]

mod checks;
mod executors;
mod gpus;
mod messages;
mod quiet_start;
mod random;
mod reported_status;
mod reregistration;
mod resources;
mod rig;
mod scenarios;
mod updates;
