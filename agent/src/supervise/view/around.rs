//! Bind mounts from the parent's sandbox into a nested container. Paths are resolved without following symlinks, so
//! that a task cannot redirect the privileged shim elsewhere. That the container's own sandbox is inside the parent's
//! was checked when the shim entered it.

use std::ffi::CStr;
use std::fs;
use std::io;

use nix::fcntl::{OFlag, OpenHow, ResolveFlag, open, openat2};
use nix::sys::stat::Mode;
use nix::unistd::fchdir;

use super::{Mount, Ready, Step, View, bind, text};

impl View {
    /// Returns the mounts with sources whose paths no task can change. Adds the steps that set up these sources to
    /// `ready` first.
    pub(super) fn look_up(&self, ready: &mut Ready) -> io::Result<Vec<Mount>> {
        let mut mounts = self.mounts.clone();
        let (Some(_), Some(root)) = (&self.around, &self.root) else { return Ok(mounts) };
        for (number, one) in mounts.iter_mut().enumerate() {
            let Some(below) = one.below.take() else { continue };
            let at = format!("{}/from/{number}", root.own);
            fs::create_dir_all(&at)?;
            let step = Step::BindFrom { from: text(&one.from)?, below: text(&below)?, at: text(&at)? };
            ready.add(format!("find {below} in {}", one.from), step);
            one.from = at;
        }
        Ok(mounts)
    }
}

/// Bind-mounts `below`, resolved under `from` without symlinks, at `at`. Runs between fork and exec, so it makes only
/// system calls.
pub(super) fn bind_from(from: &CStr, below: &CStr, at: &CStr) -> nix::Result<()> {
    let folder = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    let how =
        OpenHow::new().flags(folder).resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS);
    let here = open(c".", folder, Mode::empty())?;
    let from = open(from, folder, Mode::empty())?;
    fchdir(openat2(&from, below, how)?)?;
    let bound = bind(c".", at, false);
    fchdir(&here)?;
    bound
}
