//! Names of files below the checkpoint and staging folders: `b<batch>-g<generation>-<what>`. Unique, and sortable by batch,
//! so that what nobody refers to can be recognised as left over.

use std::collections::BTreeSet;

use crate::files::FileFault;
use crate::place::Place;

/// Left-overs that one sweep removes at most.
const MAX_REMOVED: usize = 1000;

/// Returns a name that was never used; `what` says what the file is.
pub(crate) fn unique(batch: u64, generation: u64, what: &str) -> String {
    format!("b{batch:010}-g{generation:06}-{what}-{}", uuid::Uuid::new_v4().simple())
}

/// Removes the files of `folder` that belong to `batch` or an older one and are not in `keep`. Returns how many. Those of newer drivers
/// than `generation` stay: one that wakes up late knows nothing of what they need.
pub(crate) fn sweep(
    folder: &Place,
    batch: u64,
    generation: u64,
    keep: &BTreeSet<String>,
) -> Result<usize, FileFault> {
    let mut names = folder.names()?;
    names.retain(|name| {
        origin(name).is_some_and(|(b, g)| b <= batch && g <= generation) && !keep.contains(name)
    });
    names.truncate(MAX_REMOVED);
    folder.remove(&names)?;
    Ok(names.len())
}

/// Returns the batch that a file was written for; `None` if its name is not one of these.
pub(crate) fn batch_of(name: &str) -> Option<u64> {
    origin(name).map(|(batch, _)| batch)
}

/// Returns batch and generation.
fn origin(name: &str) -> Option<(u64, u64)> {
    let (batch, rest) = name.strip_prefix('b')?.split_once("-g")?;
    let (generation, _) = rest.split_once('-')?;
    Some((batch.parse().ok()?, generation.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn only_old_files_that_nobody_refers_to_are_swept() {
        let folder = tempfile::tempdir().unwrap();
        let kept = unique(3, 1, "delta");
        let newer = unique(3, 2, "register");
        let names =
            [unique(2, 1, "delta"), kept.clone(), unique(4, 1, "base"), newer, "other".into(), "b1".into()];
        for name in &names {
            fs::write(folder.path().join(name), "").unwrap();
        }
        assert_eq!(sweep(&Place::local(folder.path()), 3, 1, &BTreeSet::from([kept])).unwrap(), 1);
        let left: Vec<bool> = names.iter().map(|n| folder.path().join(n).exists()).collect();
        assert_eq!(left, [false, true, true, true, true, true]);
    }
}
