//! Source cleanup: archives or deletes the files whose records are all committed.
//!
//! ```text
//! select ─▶ commit the round ─▶ write the marker ─▶ remove each file ─▶ commit the index without them
//! ```
//!
//! A *round* is a list of files in the file index. It is committed together with their entries, so even a deposed
//! driver removes only what is committed. A removed file is forgotten, so whatever takes its name is new input.
//!
//! ```text
//! cleaner.rs  selects the rounds, runs and recovers them, and reports problems
//! marker.rs   the last round, as stored in the source
//! local.rs    moves a local file into the archive
//! writers.rs  finds the files that producers have open
//! audit.rs    finds the archived files that have been written to
//! objects.rs  removes an object
//! ```

mod audit;
mod cleaner;
mod local;
mod marker;
mod objects;
mod writers;

pub(super) use cleaner::SourceCleaner;
pub(crate) use marker::explain_removed_input;

/// The directory in the source that has the marker, and the files that are being removed.
pub(super) const WORK_DIR: &str = ".tepui-cleanup";

/// The result of a removal without an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RemovalOutcome {
    Removed,
    /// The file is missing, or is no longer the committed one. The next listing judges it.
    Changed,
}
