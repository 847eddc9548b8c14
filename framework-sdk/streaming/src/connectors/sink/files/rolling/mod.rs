//! Partitioned and rolled output of the file sink.
//!
//! ```text
//! slot ──▶ spool ── commit ──▶ waiting rows ── size, age or end ──▶ staged file ── commit ──▶ k=v/part-N
//! ```
//!
//! No file is ever appended to. Rows wait in immutable *spools* in the staging directory, and an *index* lists the
//! chunks of them that belong to each partition. When a partition is due, the driver writes its whole file at once. One
//! commit then both removes those rows from the index and names the file, which is published like that of a batch.
//!
//! ```text
//! partition.rs  row → directory, in Hive's layout
//! spool.rs      the files of waiting rows
//! index.rs      which rows wait, and which partitions and spools are due (pure)
//! writer.rs     rows → one file of a given size
//! roller.rs     one commit's work: adds spools, closes files, merges spools
//! copies.rs     copies of the waiting rows in the cluster, for backups and repairs
//! listing.rs    the names of published files
//! high_water.rs how many of them the sink has got
//! ```

mod copies;
pub(crate) mod high_water;
mod index;
mod listing;
mod partition;
mod roller;
mod spool;
#[cfg(test)]
mod tests;
mod writer;

pub(crate) use copies::{repair_from_copies, update_copies};
pub(crate) use listing::list_rolled_files;
pub(crate) use partition::Partitioner;
pub(crate) use roller::{RollTime, Roller, has_due_files, read_closed_files};
pub(crate) use spool::{SpoolBuffer, read_first_rows};
