//! Layer 6, tools: what users run on their own hosts.
//!
//! ```text
//! infer/            sample files → job file
//! local/            the engine in one process
//! submit.rs         job → driver specification
//! change.rs         what a changed job file keeps of a position
//! checkpoint.rs     an operator's access to dead letters and stored files
//! watermark.rs      an operator's request to take the watermark back
//! queries.rs        what these tools read from the masters
//! backup_bucket.rs  S3 for the masters' backups
//! command_line.rs   the command line of a program with user-defined functions
//! ```

pub mod backup_bucket;
pub mod change;
pub mod checkpoint;
mod command_line;
pub mod infer;
pub mod local;
mod queries;
pub mod submit;
pub mod watermark;
