//! Legacy (pre-v1) endpoints that monitoring tools and UIs still read: `/version`, `/state` and its parts.
//!
//! Their field names are those of Mesos and differ from the v1 messages.

pub(crate) mod codec;
mod endpoint;
mod framework;
mod full_resources;
mod metrics;
mod records;
mod roles;
pub(crate) mod settings;
pub(crate) mod state;
mod summary;
pub(crate) mod teardown;

pub(crate) use endpoint::{handle, handle_metrics, handle_version};
pub(crate) use metrics::metrics_snapshot;
