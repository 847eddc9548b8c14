//! Integration tests of the agent core: scenario tests, and property tests over random histories.

#![expect(clippy::unwrap_used, reason = "a test may fail by panicking")]

mod attach;
mod executors;
mod messages;
mod news;
mod probes;
mod random;
mod resources;
mod rig;
mod scenarios;
mod updates;
