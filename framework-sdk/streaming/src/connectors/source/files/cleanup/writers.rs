//! Finds the files that a process has open for writing.
//!
//! `/proc` shows neither other hosts nor other PID namespaces, and other users only to root. So it can prove that a
//! file is open, but never that it is closed. So a local file is never deleted, and the archive is audited.

use std::collections::BTreeMap;
use std::fs::{self, DirEntry, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;

use rustix::fs::{AtFlags, CWD, StatxFlags, makedev, statx};

/// The link of a descriptor has this permission if it was opened for writing.
const OWNER_WRITE: u32 = 0o200;

/// The ID of a writing process, by the device and inode of its file.
pub(super) struct OpenWriters(BTreeMap<(u64, u64), u32>);

impl OpenWriters {
    pub(super) fn scan() -> Self {
        let mut writers = BTreeMap::new();
        for process in fs::read_dir("/proc").into_iter().flatten().flatten() {
            let Ok(pid) = process.file_name().to_string_lossy().parse::<u32>() else { continue };
            for descriptor in fs::read_dir(process.path().join("fd")).into_iter().flatten().flatten() {
                writers.extend(identify_written_file(&descriptor).map(|file| (file, pid)));
            }
        }
        Self(writers)
    }

    fn find(&self, file: &Metadata) -> Option<u32> {
        self.0.get(&(file.dev(), file.ino())).copied()
    }

    pub(super) fn ensure_closed(&self, file: &Metadata) -> io::Result<()> {
        match self.find(file) {
            Some(pid) => Err(io::Error::other(format!("process {pid} has it open for writing"))),
            None => Ok(()),
        }
    }
}

fn identify_written_file(descriptor: &DirEntry) -> Option<(u64, u64)> {
    if descriptor.metadata().ok()?.mode() & OWNER_WRITE == 0 {
        return None;
    }

    // An ordinary `stat` would wait for the unreachable NFS server of an unrelated file.
    let file = statx(CWD, descriptor.path(), AtFlags::STATX_DONT_SYNC, StatxFlags::INO).ok()?;
    Some((makedev(file.stx_dev_major, file.stx_dev_minor), file.stx_ino))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_writer_counts_and_a_reader_does_not() {
        let files = [tempfile::tempfile().unwrap(), fs::File::open("/proc/self/exe").unwrap()];
        let writers = OpenWriters::scan();
        assert_eq!(files.map(|file| writers.find(&file.metadata().unwrap()).is_some()), [true, false]);
    }
}
