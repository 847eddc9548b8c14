//! Legacy (pre-v1) endpoints that monitoring tools and UIs still read: `/version`, `/state` and its parts.
//!
//! Their field names are those of Mesos and differ from the v1 messages.

mod endpoint;
mod framework;
mod full;
mod records;
mod roles;
pub(crate) mod settings;
mod snapshot;
mod state;
mod summary;

pub(crate) use endpoint::{handle, handle_metrics, handle_version};
pub(crate) use snapshot::metrics_snapshot;
