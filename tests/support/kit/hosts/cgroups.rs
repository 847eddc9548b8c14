//! Cgroups of hosts. An agent names its cgroups after its work directory, which is the same on all hosts.

use std::fs;
use std::path::{Path, PathBuf};

const ROOT: &str = "/sys/fs/cgroup";
const CONTROLLERS: [&str; 4] = ["blkio", "cpu", "memory", "pids"];

/// Returns the cgroups of this process in the hierarchies that an agent or a fault uses.
pub(super) fn find_own() -> Vec<PathBuf> {
    let memberships = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    memberships.lines().filter_map(locate).filter(|dir| dir.join("cgroup.procs").exists()).collect()
}

fn locate(membership: &str) -> Option<PathBuf> {
    let (_id, rest) = membership.split_once(':')?;
    let (controllers, path) = rest.split_once(":/")?;

    let root = Path::new(ROOT);
    if controllers.is_empty() {
        let unified = root.join("unified");
        return Some(if unified.exists() { unified.join(path) } else { root.join(path) });
    }

    let is_used = controllers.split(',').any(|name| CONTROLLERS.contains(&name));
    is_used.then(|| root.join(controllers).join(path))
}

/// Removes a cgroup with its descendants. One that is still busy is left to the site's cleanup.
pub(super) fn remove(cgroup: &Path) {
    for entry in fs::read_dir(cgroup).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            remove(&entry.path());
        }
    }
    let _busy = fs::remove_dir(cgroup);
}
