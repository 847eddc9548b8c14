//! State machine of the leading master.
//!
//! It holds all state that lasts for one leadership: connections, offers, filters, timers and pending proposals.
//! Decisions are based on the last applied [`Registry`](crate::registry::Registry) and on the proposals made since. It
//! performs no I/O and returns [`Effect`]s instead.
//!
//! ```text
//! idle ──Elected──► taking the lead ──TakeLead applied──► serving ──Deposed, or a newer epoch──► idle
//! ```

mod access;
mod agents;
mod config;
mod core;
pub mod drivers;
mod effect;
mod fleet;
mod frameworks;
mod id_generator;
mod input;
mod invariants;
mod leadership;
mod local_view;
mod metrics;
mod offers;
mod operator;
mod outcomes;
mod proposals;
mod queue;
mod role_list;
mod supervisor_adapter;
mod tasks;
mod timers;
pub mod view;

#[cfg(test)]
mod tests;

pub use agents::address_changes::IdClaim;
pub use config::Config;
pub use core::Master;
pub use effect::{Effect, LocalChange, LogEvent, LogLevel, Reply};
pub use fleet::{FleetCall, FleetCounters};
pub use input::{ConnectionId, Input, MasterIdentity, Now, OperatorCall, ProposalId, RequestId};
pub use local_view::LocalView;
pub use metrics::{AllocationMetrics, LeaderMetrics, OperationMetrics};
pub use queue::{DemandKey, DemandState, QueueConfig, QueueEntry, QueueView, WaitReason};
pub use tasks::backlog::launch_bytes;
