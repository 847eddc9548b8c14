//! Archive audit: finds the archived local files that a producer has written to since.
//!
//! A *manifest* in the directory of a round has the committed size of some of its files. It is written before they
//! arrive, so any later driver can check them for as long as they are in the archive.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::connectors::source::files::listing::is_dangling;

/// A manifest is a JSON object with a size for each relative path. No input file has a hidden name.
pub(super) const MANIFEST_PREFIX: &str = ".sizes-";
/// The depth of `DATE/TIME/MANIFEST` in the job's part of the archive.
const MANIFEST_DEPTH: usize = 3;
/// A turn holds up the batches.
const MAX_TURN_TIME: Duration = Duration::from_millis(200);
/// Bounds the average load of an endless job.
const CHECKS_PER_SECOND: usize = 200;
/// Further files are found once these are dealt with.
const MAX_CHANGED_FILES: usize = 100;

/// Walks through a job's part of the archive in turns, from the newest round to the oldest.
#[derive(Default)]
pub(super) struct ArchiveAudit {
    /// The rest of the current pass: directories and manifests, with their depths.
    pending: Vec<(PathBuf, usize)>,
    next_turn_at: Option<Instant>,
    /// The committed size of each file that now has another.
    pub(super) changed: BTreeMap<PathBuf, u64>,
    /// The last directory or manifest that could not be checked.
    pub(super) failure: Option<(PathBuf, io::Error)>,
}

impl ArchiveAudit {
    pub(super) fn is_in_pass(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Continues the audit if a turn is due. A finite job makes one pass, without pauses.
    pub(super) fn advance(&mut self, root: &Path, is_finite: bool, now: Instant) {
        let is_due = self.next_turn_at.is_none_or(|at| if is_finite { self.is_in_pass() } else { at <= now });
        if !is_due {
            return;
        }

        self.changed.retain(|path, size| has_changed(path, *size).unwrap_or(true));
        self.failure.take_if(|(path, _)| matches!(path.try_exists(), Ok(false)));
        if !self.is_in_pass() {
            self.pending.push((root.to_owned(), 0));
        }

        let started = Instant::now();
        let mut checks = 0;
        while let Some((path, depth)) = self.pending.pop() {
            self.failure.take_if(|(failed, _)| *failed == path);
            let visited = if depth == MANIFEST_DEPTH { self.check(&path) } else { self.enter(&path, depth) };
            match visited {
                Ok(count) => checks += count,
                // Users expire their archive.
                Err(error) if is_dangling(&error) => {}
                Err(error) => self.failure = Some((path, error)),
            }
            if checks >= CHECKS_PER_SECOND && started.elapsed() >= MAX_TURN_TIME {
                break;
            }
        }

        self.next_turn_at = Some(now + Duration::from_secs((checks / CHECKS_PER_SECOND) as u64));
    }

    /// Queues the subdirectories of a directory, or the manifests of a round. Returns their number.
    fn enter(&mut self, dir: &Path, depth: usize) -> io::Result<usize> {
        let mut children = Vec::new();
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            let is_relevant = if depth + 1 == MANIFEST_DEPTH {
                is_manifest(&entry.file_name().to_string_lossy())
            } else {
                entry.file_type()?.is_dir()
            };
            if is_relevant {
                children.push((entry.path(), depth + 1));
            }
        }

        children.sort_unstable();
        let count = children.len();
        self.pending.extend(children);
        Ok(count)
    }

    /// Checks the files of a manifest. Returns their number.
    fn check(&mut self, manifest: &Path) -> io::Result<usize> {
        let sizes: BTreeMap<String, u64> = serde_json::from_slice(&fs::read(manifest)?)?;
        for (name, size) in &sizes {
            let path = manifest.with_file_name(name);
            if has_changed(&path, *size)? && self.changed.len() < MAX_CHANGED_FILES {
                self.changed.insert(path, *size);
            }
        }
        Ok(sizes.len())
    }
}

/// A user who compresses old days gives their manifests an extension too.
fn is_manifest(name: &str) -> bool {
    name.strip_prefix(MANIFEST_PREFIX).is_some_and(|id| !id.contains('.'))
}

fn has_changed(path: &Path, size: u64) -> io::Result<bool> {
    match fs::symlink_metadata(path) {
        Err(error) if is_dangling(&error) => Ok(false),
        file => Ok(file?.len() != size),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_manifest_stays_readable_and_a_corrupt_one_hides_no_other() {
        let root = tempfile::tempdir().unwrap();
        let round = root.path().join("1970-01-02/010101");
        fs::create_dir_all(round.join("sub")).unwrap();
        let manifest = r#"{"expired":1,"same":1,"sub/grown":1}"#;
        for (name, text) in [(".sizes-1", manifest), (".sizes-2", "{"), ("same", "1"), ("sub/grown", "12")] {
            fs::write(round.join(name), text).unwrap();
        }
        fs::write(round.join(".sizes-0.gz"), "compressed").unwrap();

        let mut audit = ArchiveAudit::default();
        audit.advance(root.path(), false, Instant::now());
        assert_eq!(audit.changed, BTreeMap::from([(round.join("sub/grown"), 1)]));
        assert!(audit.failure.as_ref().unwrap().0.ends_with(".sizes-2"));

        fs::remove_dir_all(round).unwrap();
        audit.advance(root.path(), false, Instant::now());
        assert!(audit.changed.is_empty() && audit.failure.is_none());
    }
}
