//! Savepoints: a job's last commit, copied to a separate directory from which another job can start.
//!
//! ```text
//! <dir>/savepoint.json   the portable part of the job's register, with a checksum
//!       state/<name>     copies of the state files that it references
//!       job.toml         the job file, for reference only; never read back
//! ```
//!
//! A savepoint holds no output. It is only taken of a batch whose output is published, so a job that starts from it has
//! nothing left to publish. Its batches and commit markers count from 1, like those of any new job. Only a job
//! that moves its own checkpoint keeps counting.
//!
//! ```text
//! take.rs      a job's register and state files → a savepoint directory
//! manifest.rs  savepoint.json
//! restore.rs   a savepoint directory → the initial register of a compatible job
//! transfer.rs  a savepoint directory → the masters → the driver's host
//! error.rs     errors
//! ```

mod error;
mod manifest;
mod restore;
mod take;
mod transfer;

pub use error::SavepointError;
pub use restore::Savepoint;
pub(crate) use take::apply_stall_report;
pub use take::{take, take_from_masters};
pub(crate) use transfer::SavepointUpload;

/// Subdirectory of a savepoint that holds the state files.
const STATE_DIR: &str = "state";
