//! Tests of the features of streams on real processes. `exactly_once` covers their failures.

mod chains;
mod cluster_checkpoints;
mod driver_memory;
pub(super) mod fixture;
mod pauses;
mod programs;
mod receivers;
mod routes;
mod s3_files;
mod savepoints;
mod scaling;
mod webhook;
