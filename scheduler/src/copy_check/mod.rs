//! Copy check of membership changes: the voters change only when a majority of the new ones holds every checkpoint file
//! and every artifact in use. Raft moves the log to new voters, but these files are outside it.
//!
//! The leader runs the check for `RAFT_ADD` and `RAFT_REMOVE`, and a joining master before it asks for its vote. A file
//! that is written after the check is on a majority of the old voters, which overlaps every majority of the new ones.
//!
//! ```text
//! report    what one master lacks, found by a repair pass that a peer's query starts
//! verdict   whether the reports permit a change; no I/O
//! gate      collects the reports and waits
//! ```

mod gate;
mod report;
mod verdict;

pub(crate) use gate::{start, wait_for_copies};
pub(crate) use verdict::{Obstacle, VoterChange};
