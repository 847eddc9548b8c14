//! The job's register: a single small document in the masters' log that records what is committed and what runs next.
//!
//! ```text
//! committed N ── plan N+1 (durable) ── slots run ── one compare-and-set ──▶ committed N+1, plan N+2
//! ```
//!
//! It holds only data, such as positions, references and names. It never holds code or a framework ID.

mod codec;
mod document;
mod store;
#[cfg(test)]
mod tests;

pub use crate::state::{Shard, StateRefs};
pub use codec::{CodecError, FORMAT, MAX_REGISTER_BYTES};
pub(crate) use codec::{decode, encode};
pub(crate) use document::MAX_STATS;
pub use document::{BatchStats, Committed, DriverAddress, OutputFile, Plan, Register, SlotRanges, Totals};
pub use store::{CasOutcome, RegisterStore, StoreError, Versioned};
pub use tepui_proto::stream_status::{HISTORY_KEY, LAGS_KEY, REGISTER_KEY, WAITING_KEY};

/// Key of the register that holds the output of the register sink.
pub const TABLE_KEY: &str = "output";
