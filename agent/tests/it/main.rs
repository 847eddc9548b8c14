//! Integration tests of the whole agent against a scripted master on loopback, with real processes.

#![expect(clippy::unwrap_used, reason = "a test may fail by panicking")]

mod api;
mod containers;
mod fixture;
mod master_link;
mod mock_executor;
mod mock_master;
mod mock_registry;
mod networks;
mod recovery;
mod tasks;
