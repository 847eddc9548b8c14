//! Mirrors: applies change events to a table in the order of the source's log, whichever partition has them.
//!
//! The state is in the target's database, and changes in the transaction that advances the marker. The driver reads it
//! before that transaction. If the marker has moved in between, the transaction does nothing.
//!
//! ```text
//! loader.rs   reads a batch and its state, and loads the result into the open transaction
//! order.rs    decides which changes apply
//! waiting.rs  decides how long a refused change waits for an older one
//! state.rs    changes and stored state
//! store.rs    the tables of the state; script.rs: the SQL that changes them
//! ```

mod loader;
mod order;
mod script;
mod state;
mod store;
mod waiting;

pub(super) use loader::MirrorLoader;
pub(crate) use loader::MirrorReport;
pub(crate) use waiting::WAITING_RETRY_INTERVAL;
