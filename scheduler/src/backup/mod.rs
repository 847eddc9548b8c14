//! Backups with files: a Raft snapshot together with the checkpoint files and artifacts that its registry needs.
//!
//! ```text
//! stored_file   the files that masters keep outside the log: their names and checksums
//! archive       the format
//! capture       a running master selects a snapshot and files that belong together
//! coverage      what a backup cannot cover
//! schedule      the leader takes backups at an interval
//! series        the scheduled backups of one cluster: names, verification and retention
//! summary       verification of an archive, and what it holds
//! ```
//!
//! `offline` restores them.

pub(crate) mod archive;
mod capture;
mod coverage;
mod schedule;
mod series;
mod stored_file;
pub(crate) mod summary;
#[cfg(test)]
mod tests;

pub(crate) use capture::{CapturedBackup, capture};
pub(crate) use coverage::Coverage;
pub(crate) use schedule::{ScheduleStatus, follow_schedule};
pub(crate) use stored_file::{StoredFile, find_checkpoint_owners};

/// Response header of a backup: `true` if a quorum has confirmed that it has every acknowledged write, else `false`.
pub const BACKUP_CURRENT_HEADER: &str = "tepui-backup-current";
