//! Subcommands of `tepui`. Each module defines one command's flags and its implementation.

pub mod agent;
pub mod agents;
pub mod attach;
pub mod config;
pub mod doctor;
pub mod drivers;
pub mod exec;
pub mod executor;
pub mod explain;
pub mod flink;
pub mod frameworks;
pub mod local;
pub mod logs;
pub mod maintenance;
pub mod master;
pub mod raft;
pub mod run;
pub mod shim;
pub mod spark;
pub mod state;
pub mod stream;
pub mod submit;
pub mod tasks;
