//! Size marks: files that say how long a WAL is at least, so that its truncation does not pass for a torn write.
//!
//! The mark of an open WAL is written after each fsync of the WAL, and needs none of its own: a power cut can only
//! leave it too low.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::storage::FileFault;

/// Follows the name of an open WAL. Releases up to 0.3.0 delete `.part` files when they start. Any other name would
/// outlast a WAL that they delete, which would then look lost.
pub(super) const OPEN_SUFFIX: &str = ".size.part";
pub(super) const CLOSED_SUFFIX: &str = ".closed";

/// Writes a size twice, over none or a smaller one. On a full disk, the mark stays empty.
pub(super) fn write(mark: &File, size: u64) {
    drop(mark.write_all_at(format!("{size} {size}").as_bytes(), 0));
}

/// Returns `None` if there is no mark. An empty or corrupt one counts as 0.
pub(super) fn read(path: &Path) -> Result<Option<u64>, FileFault> {
    let bytes = match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        bytes => bytes.map_err(FileFault::io("read", path))?,
    };

    let text = String::from_utf8_lossy(&bytes);
    let sizes = text.split_once(' ').filter(|(first, second)| first == second);
    Ok(Some(sizes.and_then(|(size, _)| size.parse().ok()).unwrap_or(0)))
}
