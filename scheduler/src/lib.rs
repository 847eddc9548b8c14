//! The master server: the I/O shell around the pure core in `core/`. It serves the HTTP API and the dashboard, and
//! replicates the core's proposals.
//!
//! Sockets, clocks and async tasks live here. All decisions about agents, frameworks, offers, tasks and drivers are
//! made in the core.
//!
//! ```text
//!   http/ ──▶ runtime/handle ──▶ runtime/event_loop ──▶ core::Master
//!     ▲                               │  effects
//!     │                               ├──▶ runtime/streams (frameworks, agents)
//!     │                               └──▶ raft-store ──▶ runtime/registrar ──▶ core::Registry
//!     └────────── runtime/applied_state ◀─────────────────────────┘
//! ```

mod acls;
mod artifacts;
mod backup;
mod checkpoints;
mod clock;
mod config;
mod copy_check;
mod dns;
mod http;
mod monitor;
pub mod offline;
mod priority;
mod rate_limits;
mod runtime;
mod secret;
pub mod security;
mod server;
mod settings;
mod stats;
mod view;

pub use acls::parse_acls;
pub use artifacts::ArtifactLimits;
pub use backup::{BackupContent, BackupDirectory, BackupSchedule, BackupTarget};
pub use config::{
    Authentication, Config, ConfigError, Limits, LogConfig, MasterAddress, OfferConfig, SetVerbosity, Timers,
};
pub use http::gateway::{Gateway, GatewayRequest, GatewayResponse};
pub use http::route_paths;
pub use rate_limits::{RateLimitsError, parse_rate_limits};
pub use secret::Secret;
pub use server::rejoin::{RejoinError, RejoinRequest};
pub use server::{Addresses, Server, ServerError};
pub use tepui_scheduler_core::allocator::Sorter;
pub use tepui_scheduler_core::authorization::Action;
pub use tepui_scheduler_core::rate_limits::RateLimits;
