//! Commands that inspect the cluster and debug its tasks.

pub mod attach;
pub(crate) mod dismiss;
pub(crate) mod events;
pub mod exec;
pub mod explain;
pub mod frameworks;
pub mod logs;
pub(crate) mod queue;
pub mod state;
pub(crate) mod status;
pub(crate) mod task;
pub mod tasks;
pub(crate) mod top;
pub(crate) mod usage;
