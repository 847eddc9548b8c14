//! Containerizer: prepares, launches, monitors, kills and recovers the containers of commands and executors.
//!
//! ```text
//! launch ─► isolators prepare ─► zygote forks a shim ─► shim runs the command ─► exit record ─► isolators clean up
//! ```
//! All of the agent's process handling is here. It makes no decisions about tasks: it executes the core's effects and
//! reports the results.

pub(crate) mod cgroups;
mod container;
mod disk;
mod environment;
mod inner;
mod isolators;
mod launcher;
mod lineage;
mod live;
mod nameless;
mod nested;
mod nursery;
mod output;
mod ports;
mod probes;
mod recovery;
mod rooted;
mod session;
mod signals;
mod spares;
mod start;
mod traffic;
mod usage;
mod watch;
mod watched;

pub use cgroups::{CgroupOptions, remove_cgroups};
pub(crate) use cgroups::{Cgroups, read_number, read_small_file};
pub(crate) use container::{Containerizer, ContainerizerSettings};
pub(crate) use environment::TOKEN_VARIABLE;
pub(crate) use inner::NESTED_SANDBOXES_DIR;
pub(crate) use isolators::{look_up_user, rlimits};
pub(crate) use launcher::{command_line, spawn_shim};
pub(crate) use lineage::{ContainerIdPath, has_nested, with_descendants};
pub(crate) use nested::{NestedContainers, NestedLaunch};
pub(crate) use probes::Checker;
pub(crate) use recovery::{RecoveredContainers, has_rebooted, recover};
pub(crate) use session::{InputWriter, OutputChunk, Session};
pub(crate) use signals::signal_container;
pub(crate) use start::ContainerOwner;
pub(crate) use traffic::NetworkTraffic;
pub(crate) use usage::{ProcessSample, UsageSampler};
pub(crate) use watch::finalize;
