//! The file source: the CSV files of a directory.
//!
//! ```text
//! listing.rs     directory listing
//! open_file.rs   an open, decompressed input file
//! enumerator.rs  split enumerator: finds record boundaries (driver)
//! reader.rs      reads and verifies exactly one range (executors)
//! ```

mod enumerator;
mod listing;
mod open_file;
mod reader;

pub(super) use enumerator::FileEnumerator;
pub(crate) use listing::find_deleted;
pub(super) use reader::FileRangeReader;
