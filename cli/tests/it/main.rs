//! Tests of the `tepui` executable.

mod commands;
mod fleet;
mod local_cluster;
