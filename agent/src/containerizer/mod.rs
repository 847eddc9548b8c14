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

pub use cgroups::{Bounds, remove_control_groups};
pub(crate) use cgroups::{Cgroups, read_number, read_short};
pub(crate) use container::{Containerizer, Settings};
pub(crate) use environment::TOKEN;
pub(crate) use inner::INNER_SANDBOXES;
pub(crate) use isolators::{rlimits, user};
pub(crate) use launcher::{attend, command_line};
pub(crate) use lineage::{Lineage, has_inner, with_inner};
pub(crate) use nested::{NestedContainers, Wanted};
pub(crate) use probes::Looks;
pub(crate) use recovery::{Recovered, rebooted, recover};
pub(crate) use session::{Piece, Session, Speaker};
pub(crate) use signals::signal_container;
pub(crate) use start::Owner;
pub(crate) use traffic::Traffic;
pub(crate) use usage::{Sample, Sampler};
pub(crate) use watch::conclude;
