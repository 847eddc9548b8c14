//! Tests of the `tepui` executable.

mod commands;
mod local_cluster;
mod maintenance;
mod stream;
