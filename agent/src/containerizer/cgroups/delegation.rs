//! The "no internal processes" rule of cgroup v2: except for the host's root, a cgroup that has processes cannot pass
//! controllers to its children.
//!
//! The kernel does not refuse `cpu` and `pids` there. It makes the cgroup threaded, after which no process can join a
//! child. A container's processes all start in the root of its cgroup namespace, so they are moved to a leaf first, as
//! Docker-in-Docker does.

use std::fs;
use std::io;
use std::path::Path;

use super::limits;

/// The child to which the processes of a container move.
const LEAF: &str = "init";
/// A process that forks during a round leaves its child for the next.
const MAX_ROUNDS: usize = 16;

/// Ensures that controllers can be enabled for the children of a cgroup.
///
/// # Errors
/// It keeps processes, or is threaded.
pub(super) fn vacate(cgroup: &Path) -> io::Result<()> {
    // Only the host's root lacks this file.
    if !cgroup.join("cgroup.type").exists() {
        return Ok(());
    }
    if !is_domain(cgroup) {
        let reason =
            format!("cgroup {} is threaded; start the agent in a new cgroup or container", cgroup.display());
        return Err(io::Error::other(reason));
    }

    // The processes of any other cgroup belong to the manager that put them there.
    let is_namespace_root = cgroup.parent().is_none_or(|parent| !parent.join("cgroup.procs").exists());
    let rounds = if is_namespace_root { MAX_ROUNDS } else { 0 };
    let leaf = cgroup.join(LEAF);

    for _ in 0..rounds {
        let pids = fs::read_to_string(cgroup.join("cgroup.procs"))?;
        if pids.is_empty() {
            break;
        }

        fs::create_dir_all(&leaf)?;
        for pid in pids.lines() {
            let _exited = limits::write(&leaf, "cgroup.procs", pid);
        }
    }

    if fs::read_to_string(cgroup.join("cgroup.procs"))?.is_empty() {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "cgroup {} has processes, so its children can have no limits; move them to a child cgroup",
        cgroup.display()
    )))
}

/// Returns whether whole processes can be put into a cgroup and its children.
pub(super) fn is_domain(cgroup: &Path) -> bool {
    fs::read_to_string(cgroup.join("cgroup.type")).ok().is_none_or(|kind| kind.trim() == "domain")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plain files stand for the cgroups, so a process that is moved also stays where it was.
    #[test]
    fn only_the_processes_in_the_root_of_a_namespace_are_moved() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("cgroup");
        let child = root.join("child");
        fs::create_dir_all(&child).unwrap();
        for cgroup in [&root, &child] {
            fs::write(cgroup.join("cgroup.procs"), "7\n").unwrap();
        }
        vacate(&root).unwrap();
        assert!(!root.join(LEAF).exists(), "the host's root keeps its processes");

        for cgroup in [&root, &child] {
            fs::write(cgroup.join("cgroup.type"), "domain\n").unwrap();
            assert!(vacate(cgroup).unwrap_err().to_string().contains("has processes"));
        }
        assert_eq!(fs::read_to_string(root.join("init/cgroup.procs")).unwrap(), "7");
        assert!(!child.join(LEAF).exists());

        fs::write(root.join("cgroup.procs"), "").unwrap();
        vacate(&root).unwrap();
        fs::write(root.join("cgroup.type"), "domain threaded\n").unwrap();
        assert!(vacate(&root).unwrap_err().to_string().contains("is threaded"));
    }
}
