//! Streams on separate hosts that lose power, links and disks: a secure cluster as the deployment page builds it, a
//! pipeline from HTTP to PostgreSQL, a seeded fault campaign, recovery on a full cluster, and the programs of
//! `examples/stack`.

pub mod campaign;
mod cluster;
mod database;
pub mod flights;
pub mod full_cluster;
mod pipeline;
mod runner;
mod sender;
pub mod stack;

pub use cluster::{HostCluster, StreamProgress};
pub use pipeline::Pipeline;
pub use runner::{EXECUTABLE_VARIABLE, run_in_site, select_executable, wait_for};
