//! Backups with files: a Raft snapshot together with the checkpoint files and artifacts that its registry needs.
//!
//! ```text
//! stored_file   the files that masters keep outside the log: their names and checksums
//! archive       the format
//! capture       a running master selects a snapshot and files that belong together
//! ```
//!
//! `offline` restores them.

pub(crate) mod archive;
mod capture;
mod stored_file;

pub(crate) use capture::{CapturedBackup, capture};
pub(crate) use stored_file::{StoredFile, find_checkpoint_owners};
