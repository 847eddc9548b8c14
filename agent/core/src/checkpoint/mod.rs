//! The agent checkpoint: state that must survive an agent restart.
//!
//! A checkpoint is a sequence of [`Record`]s. Applying them in order yields the [`State`]. The runtime stores the
//! sequence in a file and the simulator stores it in memory; this module does no I/O.

mod record;
mod state;

pub use record::{
    Accepted, AcceptedGroup, Acknowledged, DecodeError, Drain, ExecutorExited, ExecutorLaunched, FORMAT,
    Forgotten, Kind, Masters, Moved, Record, Registered, Resources, Updated,
};
pub use state::{ExecutorRecord, State, TaskRecord};
