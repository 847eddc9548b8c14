//! Finds files that a container has deleted but still holds open. They use disk space, but a walk of the sandbox does
//! not see them.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags, open};

use crate::supervise::processes::Family;
use crate::supervise::records::Spec;
use crate::supervise::view::SANDBOX;

/// Names that Linux shows for a task's output files after they are deleted.
const OUTPUTS: [&str; 2] = ["stdout (deleted)", "stderr (deleted)"];

/// A snapshot of the host's processes, taken lazily on first use.
pub(super) struct Nameless(LazyCell<Family>);

impl Nameless {
    pub(super) fn look() -> Self {
        Self(LazyCell::new(Family::look))
    }

    /// Returns the disk usage, in bytes, of the deleted open files of this shim's container. Blocking.
    pub(super) fn room(&self, supervisor: i32, spec: &Spec) -> u64 {
        let processes = self.0.descendants(supervisor).into_iter();
        let descriptors =
            processes.flat_map(|pid| fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten());
        let removed = descriptors.filter_map(|entry| removed(&entry.ok()?.path(), spec));
        let each_once: BTreeMap<_, _> =
            removed.map(|(_, found)| ((found.dev(), found.ino()), found.blocks())).collect();
        each_once.into_values().fold(0, u64::saturating_add).saturating_mul(512)
    }

    /// Lazily opens the container's deleted `stdout` and `stderr` files that are still the stdout or stderr of a
    /// process. Blocking.
    pub(super) fn outputs(&self, supervisor: i32, spec: &Spec) -> impl Iterator<Item = File> {
        let processes = self.0.descendants(supervisor).into_iter();
        processes.flat_map(|pid| [1, 2].map(|number| format!("/proc/{pid}/fd/{number}"))).filter_map(
            |descriptor| {
                removed(descriptor.as_ref(), spec)?;
                // The process may have reused the file descriptor since, so check the opened file again.
                let held = open(descriptor, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()?;
                let own = PathBuf::from(format!("/proc/self/fd/{}", held.as_raw_fd()));
                removed(&own, spec).filter(|(was, _)| OUTPUTS.iter().any(|name| was.ends_with(name)))?;
                File::options().write(true).open(own).ok()
            },
        )
    }
}

/// Returns the former path and the metadata of a descriptor's file, if it is deleted and was located in this container.
fn removed(descriptor: &Path, spec: &Spec) -> Option<(PathBuf, Metadata)> {
    let was = fs::read_link(descriptor).ok().filter(|was| was.to_string_lossy().ends_with(" (deleted)"))?;
    let has_tmp = spec.view.as_ref().is_some_and(|view| {
        view.root.is_some()
            || view.mounts.iter().any(|one| one.at == "/tmp" && one.from.starts_with(&spec.sandbox))
    });
    let is_own =
        was.starts_with(&spec.sandbox) || was.starts_with(SANDBOX) || (has_tmp && was.starts_with("/tmp"));
    let found = is_own.then(|| fs::metadata(descriptor).ok())??;
    (found.is_file() && found.nlink() == 0).then_some((was, found))
}
