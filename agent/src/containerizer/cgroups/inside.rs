//! Child cgroups of an executor's cgroup, for tasks that have their own limits.
//!
//! Because they are nested, no task can get more than the executor and all its tasks may use together, whatever limits
//! it requests.
//!
//! ```text
//! <container>/in-<task>/     a task with its own limits
//!             own/           the executor itself, in cgroup v2, where a cgroup cannot have both processes and
//!                            limited children
//! ```

use std::fs;
use std::io;
use std::path::Path;

use tepui_agent_core::ResourceLimits;

use super::places::{Place, Version};
use super::{Cgroups, REMOVAL_ATTEMPTS, REMOVAL_PAUSE, limits, read_number, release};
use crate::supervise::records::Groups;

const OWN: &str = "own";
/// Name prefix of task cgroups. It avoids collisions with the kernel's control files in the same directory.
const TASK: &str = "in-";

impl Cgroups {
    /// Prepares the still empty cgroups of a container to have child cgroups.
    ///
    /// # Errors
    /// The kernel rejects the change, so the container's tasks could not be limited.
    pub(crate) fn divide(&self, container_id: &str, groups: &mut Groups) -> io::Result<()> {
        let places = [("cpu", &self.cpu), ("memory", &self.memory), ("pids", &self.pids)];
        let places = places.into_iter().filter_map(|(controller, place)| Some((controller, place.as_ref()?)));
        for (controller, place) in places.filter(|(_, place)| place.version == Version::Two) {
            let whole = place.folder.join(container_id);
            limits::write(&whole, "cgroup.subtree_control", &format!("+{controller}"))?;
            let own = whole.join(OWN);
            fs::create_dir_all(&own)?;
            let (whole, own) = (whole.display().to_string(), own.display().to_string());
            // OOM kills in the task cgroups are also counted in the parent, so only the leaf is watched.
            let memory = groups.memory.as_mut().map(|memory| &mut memory.folder);
            let used = groups.enter.iter_mut().chain(memory).chain(&mut groups.pids);
            used.filter(|folder| **folder == whole).for_each(|folder| folder.clone_from(&own));
        }
        Ok(())
    }

    /// Creates the cgroups of a task inside those of its executor.
    ///
    /// # Errors
    /// Same as [`Cgroups::create`], or the executor's cgroups were not prepared for children.
    pub(crate) fn create_inside(
        &self,
        executor: &str,
        task: &str,
        allowance: &ResourceLimits,
    ) -> io::Result<Groups> {
        for Place { version, folder } in [&self.cpu, &self.memory, &self.pids].into_iter().flatten() {
            let around = folder.join(executor);
            if *version == Version::Two && !around.join(OWN).exists() {
                let reason = "the parent container was started only for tasks that share its limits";
                return Err(io::Error::other(reason));
            }
            // Older kernels charge a child's memory to the parent only if this is enabled before any child exists.
            if read_number(&around, "memory.use_hierarchy") == Some(0) {
                limits::write(&around, "memory.use_hierarchy", "1")?;
            }
        }
        let name = format!("{executor}/{TASK}{task}");
        self.create(&name, allowance).inspect_err(|_| {
            // Clean up now: the executor may run for a long time and request more cgroups.
            for parent in self.entered() {
                let _not_made = fs::remove_dir(parent.join(&name));
            }
        })
    }
}

/// Removes the cgroups of a terminated task, if it has its own. Blocking.
pub(crate) fn leave(groups: &Groups) {
    // A task without its own cgroups only joins those of its executor.
    if groups.memory.is_none() && groups.pids.is_none() && groups.unified.is_none() {
        return;
    }
    if let Some(memory) = &groups.memory {
        let version = if memory.unified { Version::Two } else { Version::One };
        release(version, Path::new(&memory.folder));
    }
    for folder in &groups.enter {
        for _ in 0..REMOVAL_ATTEMPTS {
            match fs::remove_dir(folder) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => std::thread::sleep(REMOVAL_PAUSE),
                // Anything still left is removed together with the executor's cgroup.
                Ok(()) | Err(_) => break,
            }
        }
    }
}

/// Removes those child cgroups of `group` that have no processes. Blocking.
pub(super) fn remove_all(group: &Path) {
    for entry in fs::read_dir(group).into_iter().flatten().filter_map(Result::ok) {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            let _still_used = fs::remove_dir(entry.path());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::places::Places;
    use super::*;
    use crate::containerizer::Bounds;

    /// Deletes all regular files. In a real cgroup file system, control files do not prevent `rmdir`.
    fn without_files(folder: &Path) {
        for entry in fs::read_dir(folder).unwrap().map(Result::unwrap) {
            match entry.file_type().unwrap().is_dir() {
                true => without_files(&entry.path()),
                false => fs::remove_file(entry.path()).unwrap(),
            }
        }
    }

    fn sized(mib: u64) -> ResourceLimits {
        ResourceLimits { mem_bytes: mib << 20, mem_limit_bytes: mib << 20, ..Default::default() }
    }

    /// Uses plain directories for both cgroup versions, so it checks what is written, not how the kernel reacts.
    #[test]
    fn tasks_have_limits_of_their_own_within_those_of_their_executor() {
        for (version, limit) in [(Version::One, "memory.limit_in_bytes"), (Version::Two, "memory.max")] {
            let folder = tempfile::tempdir().unwrap();
            let place = |name: &str| {
                let of_one = if version == Version::One { name } else { "unified" };
                let own = folder.path().join(of_one);
                (name.to_owned(), Place { version, folder: own })
            };
            let controllers = ["cpu", "memory", "pids"].map(place).into();
            let unified = (version == Version::Two).then(|| folder.path().join("unified"));
            let bounds = Bounds { hard_cpus: false, pids_max: 7 };
            let (cgroups, missing) =
                Cgroups::open_at(Places { controllers, unified }, Path::new("/work"), bounds);
            assert_eq!(missing, Vec::<String>::new());

            let mut executor = cgroups.create("c", &sized(256)).unwrap();
            cgroups.divide("c", &mut executor).unwrap();
            let task = cgroups.create_inside("c", "tasks", &sized(48)).unwrap();
            let limited = Path::new(&task.memory.as_ref().unwrap().folder);
            let around = limited.parent().unwrap();
            assert_eq!(read_number(limited, limit), Some(48 << 20));
            assert_eq!((read_number(around, limit), around.ends_with("c")), (Some(256 << 20), true));
            let entered = if version == Version::Two { "c/own" } else { "c" };
            assert!(executor.enter.iter().all(|folder| Path::new(folder).ends_with(entered)), "{executor:?}");
            assert!(executor.unified.iter().all(|folder| Path::new(folder).ends_with("c")), "{executor:?}");
            cgroups.create("plain", &sized(64)).unwrap();
            let refused = cgroups.create_inside("plain", "t", &sized(48)).is_err();
            assert_eq!(refused, version == Version::Two);

            without_files(folder.path());
            leave(&Groups { enter: task.enter.clone(), ..Groups::default() });
            assert!(limited.exists(), "cgroups that were only joined must not be removed");
            leave(&task);
            assert!(!limited.exists() && around.exists());
            cgroups.remove("c");
            assert!(!around.exists());
        }
    }

    #[test]
    fn cgroups_of_a_task_are_removed_if_its_limits_cannot_be_set() {
        let folder = tempfile::tempdir().unwrap();
        let place =
            |name: &str| (name.to_owned(), Place { version: Version::One, folder: folder.path().join(name) });
        let places = Places { controllers: ["cpu", "memory"].map(place).into(), unified: None };
        let bounds = Bounds { hard_cpus: false, pids_max: 0 };
        let (cgroups, _) = Cgroups::open_at(places, Path::new("/work"), bounds);
        let executor = cgroups.create("c", &sized(64)).unwrap();
        // A directory in place of the control file makes the write fail.
        fs::create_dir_all(Path::new(&executor.enter[0]).join("in-t/cpu.shares")).unwrap();
        assert!(cgroups.create_inside("c", "t", &sized(48)).is_err());
        let memory = Path::new(&executor.memory.unwrap().folder).join("in-t");
        assert!(!memory.exists());
    }
}
