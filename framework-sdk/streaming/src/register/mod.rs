//! The job's register: the one small document in the masters' log that says what has been committed, and what runs next.
//!
//! ```text
//! committed N ── plan N+1 (durable) ── slots run ── one compare-and-set ──▶ committed N+1, plan N+2
//! ```
//!
//! Holds data only: positions, references, names; never code, and never a framework id.

mod codec;
mod document;
mod store;

pub use crate::state::{Shard, StateRefs};
pub use codec::{CodecError, FORMAT, MAX_REGISTER_BYTES};
pub(crate) use codec::{decode, encode};
pub(crate) use document::MAX_STATS;
pub use document::{BatchStats, Committed, DriverAddress, OutputFile, Plan, Register, SlotRanges, Totals};
pub use store::{CasOutcome, RegisterStore, StoreError, Versioned};

/// Key of the register within the scope of the job's name.
pub const REGISTER_KEY: &str = "stream";
/// Key of the register with the output of a job that keeps it there.
pub const TABLE_KEY: &str = "output";
/// Key of the register with the figures of older batches.
pub const HISTORY_KEY: &str = "history";
/// Key of the register with how far behind the stream was after each of them: one register has no room for both.
pub const LAGS_KEY: &str = "history-lags";
/// Key of the register with what the stream is waiting for.
pub const WAITING_KEY: &str = "waiting";
