//! History checks: detect a data directory that went back in time, and the forked log that can result.
//!
//! Raft assumes that a disk never forgets. A restored disk snapshot breaks that, and only other replicas can notice.
//!
//! ```text
//! serials     how many commits each directory is known to have made
//! survey      comparison of committed entries with the other voters, at startup
//! boundaries  the entries that still show a fork when the log is purged
//! guard       decides whether this replica may vote or follow a leader
//! fence       the file that keeps a replica stopped
//! ```

pub(crate) mod boundaries;
pub(crate) mod fence;
pub(crate) mod guard;
pub(crate) mod serials;
pub(crate) mod survey;
