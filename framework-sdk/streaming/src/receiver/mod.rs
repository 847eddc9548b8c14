//! Receivers: inputs that cannot be read again are written down on the disks of two agents before their sender hears that they are.
//!
//! Executors do it beside their slots, at most one on each agent. What a receiver writes down is a *log*; the driver plans from logs as
//! it does from files, and executors read planned ranges from whichever disk has them.
//!
//! ```text
//!  sender ── POST ──▶ http.rs ─▶ journal.rs ── copy ──▶ depot.rs of another agent ─▶ shelf.rs
//!    ▲                              │                        ▲
//!    └── 200 ◀── on both disks ─────┴─▶ shelf.rs             └── depots.rs ◀── driver (scout), executors (ranges)
//!
//! block.rs       one request as it lies in a log, and the walk over a log
//! shelf.rs       logs on one disk
//! journal.rs     many requests, one copy and one fsync
//! depot.rs       the disk, for other processes of the job
//! depots.rs      where all of them are, and how to ask them
//! http.rs tcp.rs what senders speak
//! supervision.rs what happens to a part that fails
//! ```
//!
//! A log is written through one connection of trust: as long as nobody has closed it on either disk. Whoever closes one copy knows that nothing
//! more will be acknowledged, because that takes both; so what it holds then is all.

mod block;
mod depot;
mod depots;
mod http;
mod journal;
mod main;
mod shelf;
mod supervision;
mod tcp;
#[cfg(test)]
mod tests;

#[cfg(test)]
pub(crate) use block::encode;
pub(crate) use block::{Item, items};
pub(crate) use depots::{Depot, DepotError, Depots, LogInfo, known};
pub(crate) use main::receive;
pub(crate) use supervision::{Directive, Fault, Intensity};
pub use supervision::{OnExhausted, RestartPolicy, Strategy};

/// Most that one sender may send at once, bytes.
pub(crate) const MAX_REQUEST_BYTES: usize = 1 << 20;
/// Most that is read from a log at once, bytes.
pub(crate) const MAX_READ_BYTES: u64 = 8 << 20;
/// Most that is added to a log at once, bytes.
pub(crate) const MAX_APPEND_BYTES: u64 = 4 << 20;
