//! The directory that the agent provides for the write-ahead logs (WALs) of streams. Each Unix user has a private one,
//! which outlives tasks and agent IDs.

use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};

use tepui_std_ext::fs::sync_dir;

use super::request::LaunchRequest;
use crate::layout::Layout;
use crate::runtime_dir::spec::{ContainerSpec, Mount};

/// The variable with which a command asks for the directory.
const REQUEST_VARIABLE: &str = "TEPUI_NEEDS_WAL_DIR";
const PATH_VARIABLE: &str = "TEPUI_WAL_DIR";

/// Creates the directory of the command's user and names it in the environment, if the command asks for it. Blocking.
pub(super) fn provide(layout: &Layout, request: &LaunchRequest, spec: &mut ContainerSpec) -> io::Result<()> {
    let mut variables = request.command.environment.iter().flat_map(|environment| &environment.variables);
    if !variables.any(|variable| variable.name() == REQUEST_VARIABLE) {
        return Ok(());
    }

    let uid = spec.confinement.user.as_ref().map_or_else(|| nix::unistd::geteuid().as_raw(), |user| user.uid);
    let parent = layout.wal();
    let dir = parent.join(uid.to_string());
    let create = || {
        DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
        // No task can write to the parent, so none can put a symlink in place of its directory.
        fs::set_permissions(&parent, Permissions::from_mode(0o711))?;
        spec.confinement.chown(&dir)?;
        [dir.as_path(), parent.as_path(), layout.work_dir()].into_iter().try_for_each(sync_dir)
    };
    create().map_err(|error| io::Error::other(format!("failed to create {}: {error}", dir.display())))?;

    let path = dir.display().to_string();
    if request.image.is_some()
        && let Some(namespaces) = &mut spec.namespaces
    {
        namespaces.mounts.push(Mount {
            from: path.clone(),
            subpath: None,
            at: path.clone(),
            read_only: false,
        });
    }
    spec.environment.push((PATH_VARIABLE.to_owned(), path));
    Ok(())
}
