//! Recovery of a WAL directory: finds its WALs, and discards torn writes and unfinished copies.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::path::Path;

use crate::storage::wal::file::WalFile;
use crate::storage::wal::size_mark::{self, CLOSED_SUFFIX, OPEN_SUFFIX};
use crate::storage::{Disk, FileFault, remove_if_present};

pub(super) fn open_logs(dir: &Path, disk: Disk) -> Result<BTreeMap<String, WalFile>, FileFault> {
    let mut logs = BTreeMap::new();
    for entry in fs::read_dir(dir).map_err(FileFault::io("read", dir))? {
        let name = entry.map_err(FileFault::io("read", dir))?.file_name();
        let Some(file) = name.to_str() else { continue };
        if file.ends_with(".part") && !file.ends_with(OPEN_SUFFIX) {
            remove_if_present(&dir.join(file))?;
        }

        let marked = file.strip_suffix(OPEN_SUFFIX).or_else(|| file.strip_suffix(CLOSED_SUFFIX));
        let name = match (file.strip_suffix(".log"), marked) {
            (Some(name), _) => name,
            // The mark shows that the WAL existed, even if its file is gone.
            (_, Some(name)) if size_mark::read(&dir.join(file))? > Some(0) => name,
            _ => continue,
        };
        if !logs.contains_key(name) {
            logs.insert(name.to_owned(), open_log(dir, name, disk)?);
        }
    }
    Ok(logs)
}

fn open_log(dir: &Path, name: &str, disk: Disk) -> Result<WalFile, FileFault> {
    let path = dir.join(format!("{name}.log"));
    let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&path);
    let file = file.map_err(FileFault::io("open", &path))?;
    let mut log = WalFile::load(file).map_err(FileFault::io("read", &path))?;
    log.add_corrupt_tail(size_mark::read(&dir.join(format!("{name}{OPEN_SUFFIX}")))?.unwrap_or(0));
    if let Some(size) = size_mark::read(&dir.join(format!("{name}{CLOSED_SUFFIX}")))? {
        log.closed = true;
        log.add_corrupt_tail(size);
    }

    if let Some(range) = log.corrupt.first() {
        tracing::warn!(log = name, at = range.start, "a WAL is corrupt and needs another replica");
    }
    log.file.set_len(log.size).map_err(FileFault::io("truncate", &path))?;

    // A killed process may have left blocks in the page cache only. From now on they count as a replica.
    disk.sync_file(&log.file).map_err(FileFault::io("fsync", &path))?;
    Ok(log)
}
