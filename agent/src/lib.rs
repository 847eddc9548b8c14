//! The agent server: offers its host's resources, runs tasks, and reports their status to the leading master.
//!
//! ```text
//!   master ◄──► master_link ──┐                       ┌──► checkpoint (journal on disk)
//!  clients ◄──► http ─────────┼──► runtime/event_loop ┼──► containerizer ──► shim (one per task) ──► command
//!                             │     (tepui-agent-core)│
//!   timers, signals ──────────┘                       └──► layout, gc
//! ```
//! All decisions are made in `tepui-agent-core`. This package only performs their effects and reports the results.

mod addresses;
mod checkpoint;
mod compression;
mod config;
mod containerizer;
mod disk_health;
mod dns;
mod doctor;
mod error;
mod executor_tokens;
mod fail_point;
mod fetcher;
mod flags;
mod gc;
mod group_task;
mod http;
mod images;
mod internal_ports;
mod isolation;
mod kernel_files;
mod layout;
mod master_link;
mod resources;
mod runtime;
mod runtime_dir;
mod secrets;
mod security;
mod server;
mod shim;
mod volumes;

pub use config::{Config, LogLevelSetter, Secret, Timers};
pub use containerizer::{CgroupOptions, NetworkOptions, remove_cgroups};
pub use doctor::{Finding, FindingStatus, WORK_DIR_CHECK, check_exposure, check_host};
pub use error::Error;
pub use fail_point::FAIL_POINTS;
pub use group_task::GroupTask;
pub use http::route_paths;
pub use images::PullOptions;
pub use isolation::{CgroupMode, Isolation};
pub use server::Server;
pub use shim::shim_main;
pub use tepui_agent_core::{ReconfigurationError, ReconfigurationPolicy};
pub use volumes::archive::{verify_volume_archive, write_volume_archive};

/// The version reported to Mesos clients, some of which require a plain dotted number.
const MESOS_VERSION: &str = "1.11.0";
/// Tepui's own version.
const PRODUCT_VERSION: &str = env!("CARGO_PKG_VERSION");
