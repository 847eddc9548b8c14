//! Completeness of a lookup table's file. No file says that its writer has finished, so this weighs the evidence.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use crate::storage::register::TableSummary;

/// A file that has lost rows or is invalid must be unchanged for this many times `settle_time`.
const SUSPECT_FACTOR: u32 = 10;
/// A new job waits this many times `settle_time` for a writer that keeps the file open without writing.
const IDLE_WRITER_FACTOR: u32 = 60;

/// What is known about a version of the file, apart from its content.
#[derive(Clone, Copy)]
pub(super) struct FileEvidence {
    pub(super) settle_time: Duration,
    pub(super) unchanged_for: Duration,
    /// It is another file than the one that was loaded, as after a rename.
    pub(super) is_replaced: bool,
    /// The version that the job has used last.
    pub(super) previous: Option<TableSummary>,
    /// A finite job takes its input as it is at the start.
    pub(super) is_finite: bool,
}

/// Why a version is not used yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Incomplete {
    #[error("a process has it open for writing")]
    Open,
    #[error("it has just changed")]
    Changing,
    #[error("it is empty")]
    Empty,
    #[error("it has lost rows, and its last line has no line break")]
    Cut,
    #[error("it has just lost rows or become invalid")]
    Suspect,
}

impl FileEvidence {
    /// Checks that writing has ended. `is_open` is costly.
    pub(super) fn check_writer(self, length: u64, is_open: impl FnOnce() -> bool) -> Result<(), Incomplete> {
        if self.settle_time.is_zero() {
            return Ok(());
        }

        let is_first = self.previous.is_none();
        if self.unchanged_for < self.settle_time && !(is_first && self.is_finite) {
            return Err(Incomplete::Changing);
        }
        if length == 0 && !is_first {
            return Err(Incomplete::Empty);
        }

        let awaits_writer = !is_first || self.unchanged_for < self.settle_time * IDLE_WRITER_FACTOR;
        if awaits_writer && is_open() { Err(Incomplete::Open) } else { Ok(()) }
    }

    /// Checks the content, which is `None` if it is invalid. A writer on another host may only have paused.
    pub(super) fn check_content(self, content: Option<TableSummary>) -> Result<(), Incomplete> {
        let Some(previous) = self.previous else { return Ok(()) };
        match content {
            _ if self.settle_time.is_zero() => Ok(()),
            Some(table) if table.rows == 0 && previous.rows > 0 && !self.is_replaced => {
                Err(Incomplete::Empty)
            }
            Some(table) if table.rows < previous.rows && self.is_cut(table) && !self.is_replaced => {
                Err(Incomplete::Cut)
            }
            Some(table) if table.rows >= previous.rows && !self.is_cut(table) => Ok(()),
            Some(table) if self.is_replaced && 2 * table.rows >= previous.rows && !self.is_cut(table) => {
                Ok(())
            }
            _ if self.unchanged_for < self.settle_time * SUSPECT_FACTOR => Err(Incomplete::Suspect),
            _ => Ok(()),
        }
    }

    fn is_cut(self, table: TableSummary) -> bool {
        table.is_unterminated && self.previous.is_some_and(|previous| !previous.is_unterminated)
    }
}

/// Returns whether a process that this one may inspect has the file open for writing.
pub(super) fn is_open_for_writing(path: &Path) -> bool {
    let Ok(path) = path.canonicalize() else { return false };
    let list = |dir: &Path| fs::read_dir(dir).into_iter().flatten().flatten();
    let mut descriptors = list(Path::new("/proc")).flat_map(|process| list(&process.path().join("fd")));

    // The links are not followed, since another one may lead to a mount that hangs. Their mode is the access mode.
    descriptors.any(|link| {
        fs::read_link(link.path()).is_ok_and(|target| target == path)
            && link.metadata().is_ok_and(|metadata| metadata.mode() & 0o200 != 0)
    })
}
