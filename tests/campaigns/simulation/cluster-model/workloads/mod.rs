//! Modeled users of the cluster: frameworks, drivers, their processes, and the operator.

pub(super) mod deletes;
pub(super) mod drivers;
pub(super) mod executors;
pub(super) mod frameworks;
mod job_availability;
pub(super) mod job_driver;
mod job_pipeline;
mod job_scenario;
pub(super) mod job_workload;
pub(super) mod maintenance;
pub(super) mod operators;
pub(super) mod sharing;
pub(super) mod stateful_frameworks;
pub(super) mod tasks;
