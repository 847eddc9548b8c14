//! The format of a stream's dead letters, which its driver merges and the masters serve.

mod index;
mod lines;

pub use self::index::{DeadLetterIndex, INDEX_KEY, Segment};
pub use self::lines::{
    batch_prefix, extract_lines, find_purge_bound, is_merged_file, measure_lines_below, parse_batch,
    tag_lines,
};
