//! File permissions that keep the sandboxes and persistent volumes of a secure cluster private to their users. All
//! functions block.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use nix::fcntl::OFlag;
use rustix::fs::{XattrFlags, lgetxattr, lsetxattr};

use crate::layout::{Layout, NESTED_SANDBOXES_DIR, TASK_SANDBOXES_DIR, subdirs};

pub(super) const PRIVATE_MODE: u32 = 0o700;
pub(super) const TRAVERSABLE_MODE: u32 = 0o711;
/// Extended attribute with a sandbox's role. A task that changes it can only disclose its own files.
const ROLE_ATTRIBUTE: &str = "user.tepui.role";

/// Records a sandbox's role for the time after the agent has forgotten its task.
pub(crate) fn record_role(sandbox: &Path, role: &str) {
    // Without the attribute, the masters use the framework's role or deny access.
    let _unsupported = lsetxattr(sandbox, ROLE_ATTRIBUTE, role.as_bytes(), XattrFlags::empty());
}

pub(crate) fn read_role(sandbox: &Path) -> Option<String> {
    let mut value = [0; 1024];
    let length = lgetxattr(sandbox, ROLE_ATTRIBUTE, &mut value[..]).ok()?;
    String::from_utf8(value.get(..length)?.to_vec()).ok()
}

/// Makes a directory accessible only to its owner.
pub(crate) fn make_private(dir: &Path) -> io::Result<()> {
    set_mode(dir, PRIVATE_MODE)
}

/// Returns whether other users cannot list a directory.
pub(crate) fn is_private(dir: &Path) -> bool {
    fs::metadata(dir).is_ok_and(|metadata| metadata.mode() & 0o044 == 0)
}

/// Protects a new sandbox inside a private one. If their users differ, the parent has to become traversable.
pub(crate) fn restrict_nested(sandbox: &Path) -> io::Result<()> {
    sandbox.ancestors().nth(2).filter(|parent| is_private(parent)).map_or(Ok(()), restrict)
}

/// Protects the sandboxes and volumes from before the cluster was secured.
pub(super) fn restrict_all(layout: &Layout) {
    let frameworks = subdirs(&layout.sandboxes()).flat_map(|agent| subdirs(&agent.join("frameworks")));
    let executors = frameworks.flat_map(|framework| subdirs(&framework.join("executors")));
    let sandboxes = executors.flat_map(|executor| subdirs(&executor.join("runs")));
    // A volume that belongs to root may be shared between users.
    let volumes = subdirs(&layout.volumes().join("roles")).flat_map(|role| subdirs(&role));

    for dir in
        sandboxes.chain(volumes.filter(|volume| !is_owned_by_root(volume))).filter(|dir| !is_private(dir))
    {
        if let Err(error) = restrict(&dir) {
            tracing::warn!(path = %dir.display(), %error, "failed to make a directory private");
        }
    }
}

fn restrict(sandbox: &Path) -> io::Result<()> {
    // Only root can start tasks as other users. Paths in any other user's sandbox cannot be trusted.
    if !is_owned_by_root(sandbox) {
        return make_private(sandbox);
    }

    // Root in a confined container can replace these with symlinks to the host.
    let parents = [TASK_SANDBOXES_DIR, NESTED_SANDBOXES_DIR].map(|name| open_dir(&sandbox.join(name)));
    let list = |parent: &File| subdirs(Path::new(&format!("/proc/self/fd/{}", parent.as_raw_fd())));
    let children: Vec<PathBuf> = parents.iter().flatten().flat_map(list).collect();
    for child in children.iter().filter(|child| !is_private(child)) {
        make_private(child)?;
    }

    if !children.iter().all(|child| is_owned_by_root(child)) {
        return set_mode(sandbox, TRAVERSABLE_MODE);
    }
    // A concurrent launch may just have made it traversable.
    if is_private(sandbox) { Ok(()) } else { make_private(sandbox) }
}

pub(super) fn is_owned_by_root(dir: &Path) -> bool {
    fs::symlink_metadata(dir).is_ok_and(|metadata| metadata.uid() == 0)
}

fn open_dir(dir: &Path) -> io::Result<File> {
    let flags = OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW;
    File::options().read(true).custom_flags(flags.bits()).open(dir)
}

pub(super) fn set_mode(dir: &Path, mode: u32) -> io::Result<()> {
    match open_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        opened => opened?.set_permissions(Permissions::from_mode(mode)),
    }
}

#[cfg(test)]
mod tests {
    use tepui_testkit::{Prerequisite, require};

    use super::*;

    #[test]
    fn old_sandboxes_become_private_and_a_task_of_another_user_still_reaches_its_own() {
        let dir = tempfile::tempdir().unwrap();
        let (layout, _lock) = Layout::open(dir.path()).unwrap();
        let sandbox = layout.runs("a", "f", "e").join("c");
        let task = sandbox.join("tasks/t");
        fs::create_dir_all(&task).unwrap();
        let mode = |dir: &Path| fs::metadata(dir).unwrap().mode() & 0o777;
        restrict_all(&layout);
        assert_eq!(mode(&sandbox), 0o700);
        if require(Prerequisite::Root) {
            std::os::unix::fs::chown(&task, Some(1), None).unwrap();
            restrict_nested(&task).unwrap();
            assert_eq!((mode(&sandbox), mode(&task)), (0o711, 0o700));
        }
    }
}
