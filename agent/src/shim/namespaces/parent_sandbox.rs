//! Bind mounts from a container's own sandbox or its parent's. Paths are resolved without following symlinks, so
//! that a task cannot redirect the privileged shim elsewhere. That the container's own sandbox is inside the parent's
//! was checked when the shim entered it.

use std::ffi::CStr;
use std::fs;
use std::io;

use nix::fcntl::{OFlag, OpenHow, ResolveFlag, open, openat2};
use nix::sys::stat::Mode;
use nix::unistd::fchdir;

use super::{NamespaceSetup, SetupStep, bind, c_path};
use crate::runtime_dir::spec::{Mount, NamespaceSpec};

impl NamespaceSpec {
    /// Returns the mounts with sources whose paths no task can change. Adds the steps that set up these sources to
    /// `setup` first.
    pub(super) fn resolve_mounts(&self, setup: &mut NamespaceSetup) -> io::Result<Vec<Mount>> {
        let mut mounts = self.mounts.clone();
        let overlay_dir = self.root.as_ref().map(|root| &root.overlay_dir);
        let Some(staging_dir) = self.staging_dir.as_ref().or(overlay_dir) else { return Ok(mounts) };

        for (index, mount) in mounts.iter_mut().enumerate() {
            let Some(subpath) = mount.subpath.take() else { continue };
            let at = format!("{staging_dir}/from/{index}");
            fs::create_dir_all(&at)?;
            let step = SetupStep::BindFrom {
                from: c_path(&mount.from)?,
                subpath: c_path(&subpath)?,
                at: c_path(&at)?,
            };
            setup.add(format!("find {subpath} in {}", mount.from), step);
            mount.from = at;
        }
        Ok(mounts)
    }
}

/// Bind-mounts `subpath`, resolved under `from` without symlinks, at `at`. Runs between fork and exec, so it makes only
/// system calls.
pub(super) fn bind_from(from: &CStr, subpath: &CStr, at: &CStr) -> nix::Result<()> {
    let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    let how =
        OpenHow::new().flags(flags).resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS);
    let cwd = open(c".", flags, Mode::empty())?;
    let from = open(from, flags, Mode::empty())?;

    fchdir(openat2(&from, subpath, how)?)?;
    let bound = bind(c".", at, false);
    fchdir(&cwd)?;
    bound
}
