//! Commands that start and manage work: tasks, jobs, streams, applications and their drivers.

pub mod drivers;
pub mod flink;
pub mod job;
pub(crate) mod jvm;
pub mod run;
pub mod spark;
pub mod stream;
pub mod submit;
pub mod volume;
