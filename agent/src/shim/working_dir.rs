//! Changes into a container's working directory while the process is still privileged.
//!
//! A task controls everything inside its top-level sandbox. Following its symlinks as root would put the command in a
//! directory whose ancestors its user may not traverse, such as the agent's `meta/`.

use std::os::fd::OwnedFd;

use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, OFlag, OpenHow, ResolveFlag, open, openat, openat2};
use nix::sys::stat::{Mode, fstat, stat};
use nix::unistd::{fchdir, mkdir};

/// Maximum number of directories between a nested sandbox and the top-level one.
const MAX_DEPTH: usize = 256;
const FLAGS: OFlag = OFlag::O_PATH.union(OFlag::O_DIRECTORY).union(OFlag::O_CLOEXEC);

/// Changes into `path`. If it ends in `containers/NAME` pairs, it is a nested sandbox and must be inside the top-level
/// one; otherwise this fails with `EACCES`. Can run between fork and exec.
pub(super) fn enter(path: &str) -> nix::Result<()> {
    fchdir(open_checked(path)?)
}

/// Changes into `path` if it is part of the image, and returns whether it did. An image chooses its working directory,
/// so one in a volume is left to [`create_and_enter`], after the privileges are dropped.
pub(super) fn enter_if_in_image(path: &str) -> bool {
    let is_in_image =
        |dir: &OwnedFd| matches!((fstat(dir), stat("/")), (Ok(dir), Ok(root)) if dir.st_dev == root.st_dev);
    open_dir(path).is_ok_and(|dir| is_in_image(&dir) && fchdir(dir).is_ok())
}

/// Like [`enter`], and creates missing directories.
pub(super) fn create_and_enter(path: &str) -> nix::Result<()> {
    enter(path).or_else(|_| {
        for end in path.match_indices('/').map(|(index, _)| index).chain([path.len()]) {
            let _exists = mkdir(&path[..end], Mode::from_bits_truncate(0o755));
        }
        enter(path)
    })
}

pub(super) fn open_checked(path: &str) -> nix::Result<OwnedFd> {
    let mut top = path;
    while let Some(parent) = top.rsplit_once('/').and_then(|(dir, _)| dir.strip_suffix("/containers")) {
        top = parent;
    }

    let dir = open_dir(path)?;
    if top == path || top.is_empty() {
        return Ok(dir);
    }

    let identify = |dir: &OwnedFd| fstat(dir).map(|stat| (stat.st_dev, stat.st_ino));
    let top = identify(&open_dir(top)?)?;
    let mut ancestor = openat(&dir, ".", FLAGS, Mode::empty())?;
    for _ in 0..MAX_DEPTH {
        if identify(&ancestor)? == top {
            return Ok(dir);
        }
        ancestor = openat(&ancestor, "..", FLAGS, Mode::empty())?;
    }
    Err(Errno::EACCES)
}

/// Follows no link of `/proc`, which could lead out of an image.
fn open_dir(path: &str) -> nix::Result<OwnedFd> {
    match openat2(AT_FDCWD, path, OpenHow::new().flags(FLAGS).resolve(ResolveFlag::RESOLVE_NO_MAGICLINKS)) {
        // Linux before 5.6, or a seccomp filter that does not know the call.
        Err(Errno::ENOSYS | Errno::EPERM) => open(path, FLAGS, Mode::empty()),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn symlinks_may_not_lead_out_of_the_top_level_sandbox() {
        let dir = tempfile::tempdir().unwrap();
        for path in ["top/containers", "top/tasks/a", "other/containers/b"] {
            std::fs::create_dir_all(dir.path().join(path)).unwrap();
        }
        for (link, target) in [
            ("moved", "top"),
            ("top/containers/in", "../tasks/a"),
            ("top/containers/out", "../../other"),
            ("top/tasks/a/containers", "../../../other/containers"),
        ] {
            std::os::unix::fs::symlink(target, dir.path().join(link)).unwrap();
        }
        let open = |path| open_checked(&format!("{}/moved/containers/{path}", dir.path().display())).err();
        assert_eq!(open("in"), None);
        for path in ["out", "out/containers/b", "in/containers/b"] {
            assert_eq!(open(path), Some(Errno::EACCES), "{path}");
        }
    }
}
