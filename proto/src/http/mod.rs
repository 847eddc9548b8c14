//! HTTP helpers that the servers of masters and agents share.

pub mod basic;
#[cfg(feature = "connections")]
pub mod connections;
pub mod lines;
pub mod origin;
pub mod plain;
pub mod process;
pub mod routes;
