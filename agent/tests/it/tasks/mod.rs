//! Tests of tasks and executors, from fetching their files to their termination.

mod checks;
mod commands;
mod executors;
pub(super) mod fetcher;
mod https;
mod inherited;
mod kills;
mod sdk_executor;
mod secrets;
mod setup;
mod task_groups;
