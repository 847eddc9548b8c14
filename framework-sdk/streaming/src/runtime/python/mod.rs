//! Python functions: a slot runner sends rows in batches to a long-lived child process. Only executors and local runs
//! start one; drivers, masters and submitting commands never run the user's code.
//!
//! ```text
//! functions.rs   the child of one slot runner, started on demand and again after a fault
//! process.rs     one child process, its channel and its timeouts
//! progress.rs    whether the calls of an attempt advance
//! protocol.rs    rows ⇄ messages
//! worker.py      the child's side
//! placement.rs   executors in an image, and agents on which they cannot run
//! ```

mod functions;
pub(crate) mod placement;
mod process;
mod progress;
mod protocol;
#[cfg(test)]
mod tests;

pub(crate) use functions::{MAX_ATTEMPTS, MAX_REQUEST_ROWS, PythonFunctions, describe_last_fault};
pub(crate) use process::{PythonError, check_interpreter};
pub(crate) use progress::CallProgress;
pub(crate) use protocol::{RequestRows, Response};
