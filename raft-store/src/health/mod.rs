//! Health of the members: whether each one's disk and links work, beyond the heartbeats that show that it runs.
//!
//! All members probe each other and exchange reports on themselves. That involves neither openraft nor a disk, so it
//! continues when those are stuck, and does not depend on who leads. `leadership/succession.rs` acts on the result.
//!
//! ```text
//! facts     the public types
//! peer      what the probes show about one peer
//! table     the rules: who has which fault, and who could lead instead
//! monitor   the task that sends the probes and updates the table
//! ```

pub(crate) mod facts;
pub(crate) mod monitor;
pub(crate) mod peer;
pub(crate) mod table;
