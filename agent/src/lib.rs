//! The agent server: offers its host's resources, runs tasks, and reports their status to the leading master.
//!
//! The layers, from the lowest. A module imports only those listed before it, which `tests/tidy` checks.
//!
//! ```text
//! error, clock/, compression, kernel_files,    helpers, and the paths of the work directory
//!   fail_point, file_lock, layout, log_links
//! runtime_dir/, shim/                          the process beside each container, and the files that they share
//! isolation, config, flags, addresses,         settings, and what follows from them
//!   internal_ports, resources
//! pressure/, disk_health, stats/, loop_handle/  where components report: faults, counters, the event loop's queue
//! master_addresses, executor_tokens,           identity, and calls to masters
//!   security/, secrets/
//! checkpoint/, volumes, images/, fetcher/, gc  what is stored in the work directory
//! dns/, containerizer/, group_task/            containers
//! master_link/, runtime/, http/                the event loop around the core, and its sources of input
//! tails/                                       the end of tasks' output, for the masters
//! doctor, server, supervise                    entry points
//! ```
//!
//! Inputs and effects take these paths:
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
mod clock;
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
mod file_lock;
mod flags;
mod gc;
mod group_task;
mod http;
mod images;
mod internal_ports;
mod isolation;
mod kernel_files;
mod layout;
mod log_links;
mod loop_handle;
mod master_addresses;
mod master_link;
mod pressure;
mod resources;
mod runtime;
mod runtime_dir;
mod secrets;
mod security;
mod server;
mod shim;
mod stats;
mod supervise;
mod tails;
mod volumes;

pub use config::network::NetworkOptions;
pub use config::pull::PullOptions;
pub use config::{Config, LogLevelSetter, Secret, Timers};
pub use containerizer::{list_container_mounts, release_containers, remove_cgroups};
pub use doctor::{Finding, FindingStatus, WORK_DIR_CHECK, check_exposure, check_host};
pub use error::Error;
pub use fail_point::FAIL_POINTS;
pub use group_task::GroupTask;
pub use http::route_paths;
pub use isolation::{CgroupMode, CgroupOptions, Isolation};
pub use server::Server;
pub use supervise::shim_main;
pub use tepui_agent_core::{ReconfigurationError, ReconfigurationPolicy};
pub use volumes::archive::{
    TaskAccount, VolumeArchiveSummary, VolumeInspection, VolumeUsage, verify_volume_archive,
    write_volume_archive,
};
