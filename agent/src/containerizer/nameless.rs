//! Files that a container has removed and still has open: they take room, and no look into its sandbox finds them. Owns how they are found.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags, open};

use crate::supervise::processes::{self, Stat};
use crate::supervise::view::SANDBOX;

/// What Linux puts behind the last name of such a file.
const REMOVED: &[u8] = b" (deleted)";
/// Of one container, at one look: each takes a descriptor meanwhile.
const FILES_MAX: usize = 256;

/// One look at a host; its processes are listed only if somebody asks.
pub(super) struct Nameless(LazyCell<Vec<Stat>>);

/// One such file.
pub(super) struct Removed {
    /// Only tells which file it is: its process may have opened another one under that number since.
    handle: File,
    /// Its last name, without folders.
    pub(super) name: Vec<u8>,
    /// Bytes of disk.
    pub(super) room: u64,
}

impl Removed {
    /// Returns a path that leads to it, as long as this value lives.
    pub(super) fn path(&self) -> PathBuf {
        path_of(&self.handle)
    }
}

impl Nameless {
    pub(super) fn look() -> Self {
        Self(LazyCell::new(processes::all))
    }

    /// Returns those that were in this sandbox and that something below this supervising process has open, each once. Blocking.
    pub(super) fn of(&self, supervisor: i32, sandbox: &Path) -> Vec<Removed> {
        let name_in = |descriptor: &Path| {
            let was = fs::read_link(descriptor).ok()?;
            let name = was.file_name()?.as_bytes().strip_suffix(REMOVED)?.to_vec();
            (was.starts_with(sandbox) || was.starts_with(SANDBOX)).then_some(name)
        };
        let removed = |descriptor: PathBuf| {
            name_in(&descriptor)?;
            let handle = File::from(open(&descriptor, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()?);
            let found = handle.metadata().ok().filter(|found| found.is_file() && found.nlink() == 0)?;
            let name = name_in(&path_of(&handle))?;
            Some(((found.dev(), found.ino()), Removed { handle, name, room: found.blocks() * 512 }))
        };
        let descriptors = processes::descendants_among(&self.0, supervisor)
            .into_iter()
            .flat_map(|pid| fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten());
        let mut all = BTreeMap::new();
        for (inode, file) in descriptors.filter_map(|entry| removed(entry.path())) {
            all.insert(inode, file);
            if all.len() == FILES_MAX {
                break;
            }
        }
        all.into_values().collect()
    }
}

fn path_of(handle: &File) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", handle.as_raw_fd()))
}
