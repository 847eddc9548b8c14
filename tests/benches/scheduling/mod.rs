//! Benchmarks of allocation and task launches.

pub(super) mod allocator;
pub(super) mod commands;
pub(super) mod fleet_launches;
pub(super) mod jobs;
pub(super) mod launches;
pub(super) mod short_tasks;
