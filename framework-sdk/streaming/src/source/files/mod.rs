//! The file source: lists a directory of CSV files, finds record boundaries for the driver, and reads ranges for slots.

pub(crate) mod enumerator;
pub(crate) mod listing;
pub(super) mod open_file;
pub(crate) mod reader;
