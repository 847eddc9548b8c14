//! The server-sent event stream, served by every master including standbys: a snapshot of all objects, followed by live
//! changes.
//!
//! Updates are coalesced (by default at most five per second for each object). Subscribers, their backlog and the tasks
//! in a snapshot are bounded. A subscriber that cannot keep up is disconnected; it reconnects and gets a new snapshot.
//!
//! ```text
//!   AppliedState ─▶ ChangeFeed ─▶ EventHub::run ─▶ render once ─▶ each subscriber's queue
//!   Every second, EventHub::run also polls masters, leadership, counts
//! ```

mod hub;
mod render;

pub(crate) use hub::{EventHub, Parts};
