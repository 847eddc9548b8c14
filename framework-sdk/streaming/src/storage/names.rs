//! File naming and orphan cleanup in the checkpoint and staging directories.
//!
//! Names have the form `b<batch>-g<generation>-<purpose>`. They are unique and sort by batch, so that unreferenced
//! files can be recognized as orphans.

use std::collections::BTreeSet;

use crate::storage::{FileFault, StorageLocation};

/// Maximum number of orphans removed per sweep.
const MAX_REMOVED_PER_SWEEP: usize = 1000;

/// Returns a unique file name. `purpose` describes the file's purpose.
pub(crate) fn unique(batch: u64, generation: u64, purpose: &str) -> String {
    format!("b{batch:010}-g{generation:06}-{purpose}-{}", uuid::Uuid::new_v4().simple())
}

/// Removes the files in `dir` that belong to `batch` or an older one and are not in `keep`, and returns their
/// number. Files of generations after `generation` are kept, because a stale driver does not know what its successors
/// need.
pub(crate) fn sweep(
    dir: &StorageLocation,
    batch: u64,
    generation: u64,
    keep: &BTreeSet<String>,
) -> Result<usize, FileFault> {
    let mut names = dir.list()?;
    names.retain(|name| {
        parse_name(name).is_some_and(|(b, g)| b <= batch && g <= generation) && !keep.contains(name)
    });
    names.truncate(MAX_REMOVED_PER_SWEEP);
    dir.remove(&names)?;
    Ok(names.len())
}

/// Returns the batch that a file was written for, or `None` if the name has another form.
pub(crate) fn batch_of(name: &str) -> Option<u64> {
    parse_name(name).map(|(batch, _)| batch)
}

/// Parses the batch and generation from a file name.
pub(crate) fn parse_name(name: &str) -> Option<(u64, u64)> {
    let (batch, rest) = name.strip_prefix('b')?.split_once("-g")?;
    let (generation, _) = rest.split_once('-')?;
    Some((batch.parse().ok()?, generation.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn only_old_unreferenced_files_are_swept() {
        let dir = tempfile::tempdir().unwrap();
        let kept = unique(3, 1, "delta");
        let newer = unique(3, 2, "register");
        let names =
            [unique(2, 1, "delta"), kept.clone(), unique(4, 1, "base"), newer, "other".into(), "b1".into()];
        for name in &names {
            fs::write(dir.path().join(name), "").unwrap();
        }
        assert_eq!(sweep(&StorageLocation::local(dir.path()), 3, 1, &BTreeSet::from([kept])).unwrap(), 1);
        let left: Vec<bool> = names.iter().map(|n| dir.path().join(n).exists()).collect();
        assert_eq!(left, [false, true, true, true, true, true]);
    }
}
