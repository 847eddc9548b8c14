//! Dead letters in a directory or bucket, and their checksums. Calls block.
//!
//! Users read these files directly, so a checksum is the name of an empty file elsewhere: `<name>.<size>-<CRC-32>`. It
//! is written after its file and removed before it. Releases up to 0.3.0 wrote none.

use std::collections::{BTreeMap, BTreeSet};

use crate::language::job::Job;
use crate::storage::{Disk, FileFault, StorageLocation};

const CHECKSUMS_DIR: &str = ".dead-letter-checksums";

#[derive(Clone)]
pub(crate) struct DeadLetterDirectory {
    letters: StorageLocation,
    checksums: StorageLocation,
}

impl DeadLetterDirectory {
    pub(crate) fn of(job: &Job) -> Self {
        Self {
            letters: job.checkpoint.dead_letter_dir(),
            checksums: job.checkpoint.location().join(CHECKSUMS_DIR),
        }
    }

    /// Stores the checksum of a published file. Without `content` it is read, as another attempt may have written it.
    pub(crate) fn record_checksum(
        &self,
        disk: Disk,
        name: &str,
        content: Option<&[u8]>,
    ) -> Result<(), FileFault> {
        let checksum = match content {
            Some(content) => compute_checksum(content),
            None => compute_checksum(&self.letters.read(name)?),
        };
        disk.prepare(&self.checksums)?;
        disk.write_if_absent(&self.checksums, &format!("{name}.{checksum}"), b"")
    }

    /// Returns the checksums by file name. A name has several if an earlier job has used it.
    pub(crate) fn list_checksums(&self) -> Result<BTreeMap<String, BTreeSet<String>>, FileFault> {
        let mut found: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for entry in list(&self.checksums)? {
            if let Some((name, checksum)) = entry.rsplit_once('.') {
                found.entry(name.to_owned()).or_default().insert(checksum.to_owned());
            }
        }
        Ok(found)
    }

    /// Reads a file, which must have one of `checksums`, if there are any.
    pub(crate) fn read(&self, name: &str, checksums: &BTreeSet<String>) -> Result<Vec<u8>, FileFault> {
        let content = self.letters.read(name)?;
        if checksums.is_empty() || checksums.contains(&compute_checksum(&content)) {
            return Ok(content);
        }

        let detail =
            "it does not match its checksum; restore it, or move it away to read the other dead letters";
        Err(FileFault::corrupt(&self.letters.path.join(name), detail))
    }

    /// Removes the selected files and their checksums.
    pub(crate) fn remove(&self, is_selected: impl Fn(&str) -> bool) -> Result<(), FileFault> {
        let mut checksums = list(&self.checksums)?;
        checksums.retain(|entry| entry.rsplit_once('.').is_some_and(|(name, _)| is_selected(name)));
        self.checksums.remove(&checksums)?;

        let mut names = list(&self.letters)?;
        names.retain(|name| is_selected(name));
        self.letters.remove(&names)
    }
}

fn compute_checksum(content: &[u8]) -> String {
    format!("{}-{:08x}", content.len(), crc32fast::hash(content))
}

fn list(dir: &StorageLocation) -> Result<Vec<String>, FileFault> {
    match dir.list() {
        Err(error) if error.is_absent() => Ok(Vec::new()),
        names => names,
    }
}
