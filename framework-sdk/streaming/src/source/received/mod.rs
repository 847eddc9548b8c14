//! Receivers' logs as a source: a position is a place in each log, and the last number of each sender that counts its requests.
//!
//! | Entry of the position | Means |
//! |---|---|
//! | `<log>` | how far this log has been read |
//! | `ended/<log>` | nothing more comes from it: whoever still has it may throw it away |
//! | `sender/<name>` | the offset is the number of its last request that counts |
//! | `unseen/` | something may have been acknowledged that cannot be read now: the watermark stands still |
//!
//! ```text
//! scout.rs    asks all depots, and reads ahead: driver
//! inquiry.rs  who has which logs
//! copies.rs   which disks have a log, and how much of it
//! reading.rs  which records of a log count, and in which order (pure)
//! ranges.rs   reads exactly one range from whichever depot has it: executors
//! ```

mod copies;
mod inquiry;
mod patience;
mod ranges;
mod reading;
mod scout;

pub(crate) use ranges::LogRanges;
pub(crate) use scout::LogScout;
#[cfg(test)]
pub(crate) use scout::numbers;

const ENDED: &str = "ended/";
const SENDER: &str = "sender/";
const UNSEEN: &str = "unseen/";

/// Whether an entry of the position is a log that is being read.
fn is_log(name: &str) -> bool {
    !name.contains('/')
}
