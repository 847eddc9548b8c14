//! The file source: the files of a directory, or the objects under a prefix in S3.
//!
//! ```text
//! connector.rs    the traits of a source
//! listing.rs      directory listing, and the selection of input files
//! tables.rs       the lookup tables in the directory, which are not input
//! watcher.rs      the changes of a large local directory between listings
//! objects.rs      the listing of a prefix in S3, and the identity of objects
//! archive.rs      objects that must be restored before they can be read
//! lake.rs         recognizes Delta Lake, Iceberg and Hudi tables, which are refused
//! fingerprint.rs  checksums of the content that has been read
//! index.rs        the file index: what is known of each file, and its storage
//! reconcile.rs    matches a listing with the index: new, grown, renamed and replaced files
//! matching.rs     recognizes gone files under new names
//! enumerator.rs   split enumerator: finds record boundaries (driver)
//! backlog.rs      the files with unread records: their order, and how they hold the watermark
//! cleanup/        archives or deletes committed files
//! relocate.rs     finds files that were renamed after their ranges were planned
//! columns_changed.rs  converts the index of Parquet files to other columns
//! open_file.rs    an open, decompressed input file
//! access_points.rs  where slots begin to inflate gzip files
//! reader.rs       reads and verifies exactly one range (executors)
//! parquet_ranges.rs  open Parquet files, and their scan by row digests
//! ```

mod access_points;
mod archive;
mod backlog;
mod cleanup;
mod columns_changed;
mod connector;
mod enumerator;
mod fingerprint;
mod index;
mod lake;
mod listing;
mod matching;
mod objects;
pub(crate) mod open_file;
mod parquet_ranges;
mod reader;
mod reconcile;
mod relocate;
mod tables;
#[cfg(test)]
mod tests;
mod watcher;

pub(crate) use cleanup::explain_removed_input;
pub(crate) use columns_changed::{convert_index, find_selection_conflict};
pub(crate) use connector::FileSource;
pub(crate) use enumerator::FileEnumerator;
pub(crate) use lake::{find_lake_table, is_table_error};
pub(crate) use listing::select_files;
pub(crate) use parquet_ranges::{ParquetFile, ParquetFiles};
pub(crate) use reader::FileRangeReader;
pub(crate) use relocate::{find_deleted, find_moved};
pub(crate) use tables::has_only_tables;
