//! Receiver WALs as a source. A position holds an offset in each WAL, and the last sequence number of each sender that
//! numbers its requests.
//!
//! | Position entry | Meaning |
//! |---|---|
//! | `<log>` | how far this WAL has been read |
//! | `ended/<log>` | the WAL is closed and fully read, so its replicas may be deleted |
//! | `sender/<name>` | the offset is the sequence number of the sender's last accepted request |
//! | `unseen/` | acknowledged records may be unreadable at the moment, so the watermark is held |
//!
//! ```text
//! scout.rs    split enumerator: queries all WAL servers and reads ahead (driver)
//! inquiry.rs  discovery: which server has which WALs
//! copies.rs   the replicas of a WAL, and re-replication
//! reading.rs  deduplication and ordering of requests (pure)
//! ranges.rs   reads exactly one range from any replica (executors)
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

/// Returns whether a position entry is a WAL being read.
fn is_log(name: &str) -> bool {
    !name.contains('/')
}
