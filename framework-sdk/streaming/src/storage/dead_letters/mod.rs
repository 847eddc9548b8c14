//! Merging and expiry of dead letters. Slots write one file each, `<job>-b<batch>-s<slot>.jsonl`.
//!
//! ```text
//! write a merged file ─▶ store the index in a register ─▶ release the files that the index replaces
//! ```
//!
//! The register is fenced, and a merged file counts only if it lists that, so a crash or a stale driver leaves at most
//! an orphan. Only the masters' store is merged: it limits the number of files, and users read the others directly.
//!
//! Each line of a merged file begins with the key `part`, which names the file that it came from. So a reader can cut a
//! merged file at the bound of a purge, and can find the lines of a file that was merged after it was listed.
//!
//! ```text
//! compaction.rs   one pass of a driver
//! directory.rs    the files outside the cluster, and their checksums
//! ```

mod compaction;
mod directory;
#[cfg(test)]
mod tests;

pub(crate) use compaction::Compaction;
pub(crate) use directory::DeadLetterDirectory;
pub(crate) use tepui_checkpoints::dead_letters::{
    DeadLetterIndex, INDEX_KEY, Segment, batch_prefix, extract_lines, find_purge_bound, parse_batch,
};
