//! Keyed state in the checkpoint folder or bucket: deltas that slots write, and a base for each shard, which the driver writes.
//!
//! ```text
//! deltas     d1 d2 d3 d4 d5 d6      each with keys of all shards; one goes when every base has it
//! shard 0  ■ ─────────────────
//! shard 1        ■ ───────────      a shard is its base ■ and its keys in the deltas that follow
//! shard 2              ■ ─────
//! ```
//!
//! Changes no file, and removes none: what counts is what the register names.

mod file;
mod refs;
mod shards;

pub use file::StateError;
pub(crate) use file::write;
pub use refs::{Shard, StateRefs};
pub(crate) use shards::Shards;
