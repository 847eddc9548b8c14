//! Sinks. Every sink takes effect only after the commit.
//!
//! Slots and the driver stage rows as files, the commit records them in the register, and a publisher then delivers
//! them to the target. So the output of a stale driver is never published. A new driver publishes the newest batch
//! again; each publisher documents why that is safe.
//!
//! ```text
//! format.rs    rows → bytes of a staged file
//! files.rs     staging for all sinks; publishing without replacing a file
//! rolling/     files partitioned by columns, and rolled by size or age
//! superseded.rs  setting aside the files that a restored job does not know
//! staged.rs    streaming, verified reads of staged files
//! postgres/    publishing in one statement that also advances the commit marker
//! kafka.rs     publishing in transactions that include the commit marker
//! table.rs     publishing to the masters' registers, with the batch number
//! stdout.rs    printing
//! webhook.rs   publishing by HTTP requests, which may be repeated
//! error.rs     transient and permanent publish errors, and retries
//! ```

mod error;
pub mod files;
mod format;
pub(crate) mod kafka;
pub(crate) mod postgres;
pub(crate) mod rolling;
mod staged;
pub(crate) mod stdout;
pub(crate) mod superseded;
pub(crate) mod table;
pub(crate) mod webhook;

pub use error::Refused;
pub(crate) use error::{PublishError, PublishRetry};
pub(crate) use format::{EncodedRows, rejection_reason, rejects_values};
