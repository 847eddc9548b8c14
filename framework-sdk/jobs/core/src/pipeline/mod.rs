//! Pipelines: batch jobs that `after` connects.
//!
//! ```text
//! a run of the followed job ──follow───┐
//!                                      ├──► queue ──► run that waits ──matching──► released or failed
//! `tepui job trigger` ───────backfill──┘
//! ```
//!
//! A commit may take several writes, and stores a job before its dependents. After a crash between two of them, a
//! follower finds the run again, and the retry of a trigger reaches the dependents that lack its key.

mod backfill;
mod follow;
mod matching;
mod order;
pub(crate) mod queue;
