//! Control groups: what the kernel lets a container have. Owns the groups of this agent's containers, in version 1, version 2, or both.
//!
//! ```text
//! <where the agent's own group is, or beside it>/tepui/<agent>/<container>/     per controller
//! ```
//! A task of a group can have one of its own inside that of its executor (`inside.rs`).
//!
//! The command enters its groups itself, just before it becomes the task's program (`supervise/confinement.rs`): its supervising process
//! stays outside, so that it outlives whatever the kernel ends. Written by hand: the crates for this bring 70 others and do not use the
//! unified tree beside version 1.

mod inside;
mod limits;
mod places;

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use sha2::{Digest, Sha256};
use tepui_agent_core::Allowance;

pub(crate) use inside::leave;
pub use limits::Bounds;
pub(crate) use limits::{read_number, read_short};
use places::{Place, Places, Version};

use crate::supervise::records::{Groups, MemoryGroup};

/// All groups that agents make are below one of this name.
const ROOT: &str = "tepui";
/// A group can be removed a moment after its last process is gone.
const REMOVAL_ATTEMPTS: u32 = 20;
const REMOVAL_PAUSE: Duration = Duration::from_millis(5);
/// A group with more memory than this is left to the kernel as it is.
const EMPTIED_BYTES_MAX: u64 = 64 << 20;
/// Of memory that a group may have on its account when it goes to another command. The kernel books 256 KiB ahead for each processor.
const PASSED_BYTES_MAX: u64 = 1 << 20;

/// The groups of one agent.
#[derive(Clone, Debug)]
pub(crate) struct Cgroups {
    cpu: Option<Place>,
    memory: Option<Place>,
    pids: Option<Place>,
    unified: Option<PathBuf>,
    bounds: Bounds,
}

impl Cgroups {
    /// Finds out what this host lets this agent do, and makes the folders for its containers. What is missing is returned, with the reason.
    pub(crate) fn open(work_dir: &Path, bounds: Bounds) -> (Self, Vec<String>) {
        let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
        let places = Places::read(&read("/proc/self/mountinfo"), &read("/proc/self/cgroup"), |folder| {
            let names = fs::read_to_string(folder.join("cgroup.controllers")).unwrap_or_default();
            names.split_whitespace().map(str::to_owned).collect()
        });
        Self::open_at(places, work_dir, bounds)
    }

    fn open_at(mut places: Places, work_dir: &Path, bounds: Bounds) -> (Self, Vec<String>) {
        let key = key_of(work_dir);
        let mut missing = Vec::new();
        let mut take = |name: &str| {
            let Some(place) = places.controllers.remove(name) else {
                missing.push(format!("{name}: this host has no such controller, or not for this agent"));
                return None;
            };
            match make_parents(&place, name, &key) {
                Ok(folder) => Some(Place { folder, ..place }),
                Err(error) => {
                    missing.push(format!("{name}: {error}"));
                    None
                }
            }
        };
        let (cpu, memory, pids) = (take("cpu"), take("memory"), take("pids"));
        let unified = places.unified.map(|folder| folder.join(ROOT).join(&key));
        let unified = unified.filter(|folder| make_own(folder).is_ok());
        (Self { cpu, memory, pids, unified, bounds }, missing)
    }

    /// Returns the names of what can be limited.
    pub(crate) fn controllers(&self) -> Vec<&'static str> {
        let all = [("cpu", &self.cpu), ("mem", &self.memory), ("pids", &self.pids)];
        all.into_iter().filter(|(_, place)| place.is_some()).map(|(name, _)| name).collect()
    }

    /// Returns below which folder the groups of one controller are, for people.
    pub(crate) fn place_of(&self, controller: &str) -> String {
        let place = match controller {
            "cpu" => &self.cpu,
            "memory" => &self.memory,
            _ => &self.pids,
        };
        place.as_ref().map_or_else(String::new, |place| {
            let version = if place.version == Version::Two { 2 } else { 1 };
            format!("version {version}, {}", place.folder.with_file_name("<agent>").display())
        })
    }

    /// Removes the folders of this agent, unless there are containers.
    pub(crate) fn leave(self) {
        for folder in self.parents() {
            let _still_used = fs::remove_dir(folder);
            // Another agent may have its own there.
            let _shared = folder.parent().map(fs::remove_dir);
        }
    }

    /// Makes the groups of a container with their limits; returns what its supervising process has to know.
    ///
    /// # Errors
    /// A limit cannot be set: the command must not start without it.
    pub(crate) fn create(&self, container_id: &str, allowance: &Allowance) -> io::Result<Groups> {
        for parent in self.entered() {
            let folder = parent.join(container_id);
            fs::create_dir_all(&folder).map_err(|error| {
                io::Error::new(error.kind(), format!("make {}: {error}", folder.display()))
            })?;
        }
        self.limit(container_id, allowance, false)?;
        Ok(self.of(container_id))
    }

    /// Returns where the groups of a container are.
    pub(crate) fn of(&self, container_id: &str) -> Groups {
        let parents = self.entered();
        let own = |parent: &PathBuf| parent.join(container_id).display().to_string();
        Groups {
            enter: parents.iter().copied().map(own).collect(),
            memory: self.memory.as_ref().map(|place| MemoryGroup {
                folder: own(&place.folder),
                unified: place.version == Version::Two,
            }),
            unified: self.unified.as_ref().filter(|parent| parents.contains(parent)).map(own),
            pids: self.pids.as_ref().map(|place| own(&place.folder)),
        }
    }

    /// Gives the groups of a container in which nothing runs to another one, with their limits. Returns `false` if they are removed instead:
    /// version 2 cannot rename groups, and memory that cannot be given back is not put on the account of the next command. Blocking.
    pub(crate) fn pass_on(&self, from: &str, to: &str) -> bool {
        let places = || [&self.cpu, &self.memory, &self.pids].into_iter().flatten();
        let is_light = |place: &Place| {
            let group = place.folder.join(from);
            let is_light =
                || read_number(&group, "memory.usage_in_bytes").is_some_and(|used| used <= PASSED_BYTES_MAX);
            is_light() || {
                release(place.version, &group);
                is_light()
            }
        };
        let passed = self.pids.is_some()
            && places().all(|place| place.version == Version::One)
            && self.memory.as_ref().is_none_or(is_light)
            && self.entered().iter().all(|parent| fs::rename(parent.join(from), parent.join(to)).is_ok());
        if !passed {
            // Those that have the new name already are as good as new.
            self.remove(from);
        }
        passed
    }

    /// Changes the limits of a container that runs.
    ///
    /// # Errors
    /// It keeps those that it had.
    pub(crate) fn resize(&self, container_id: &str, allowance: &Allowance) -> io::Result<()> {
        self.limit(container_id, allowance, true)
    }

    /// Removes the groups of a container in which nothing runs. Blocking.
    pub(crate) fn remove(&self, container_id: &str) {
        for parent in self.parents() {
            self.remove_group(parent, container_id);
        }
    }

    /// Removes the groups of all containers but these: their agent did not come to that. Blocking.
    pub(crate) fn sweep(&self, known: &BTreeSet<String>) {
        for parent in self.parents() {
            for entry in fs::read_dir(parent).into_iter().flatten().filter_map(Result::ok) {
                let is_group = entry.file_type().is_ok_and(|kind| kind.is_dir());
                if let Some(name) =
                    entry.file_name().to_str().filter(|name| is_group && !known.contains(*name))
                {
                    self.remove_group(parent, name);
                }
            }
        }
    }

    fn limit(&self, container_id: &str, allowance: &Allowance, runs: bool) -> io::Result<()> {
        if let Some(Place { version, folder }) = &self.cpu {
            limits::cpu(*version, &folder.join(container_id), allowance, self.bounds, runs)?;
        }
        if let Some(Place { version, folder }) = &self.memory {
            limits::memory(*version, &folder.join(container_id), allowance, runs)?;
        }
        if let Some(Place { folder, .. }) = self.pids.as_ref().filter(|_| !runs) {
            limits::pids(&folder.join(container_id), self.bounds)?;
        }
        Ok(())
    }

    /// Where there may be groups of containers. Each folder once: in version 2 all controllers share one.
    fn parents(&self) -> BTreeSet<&PathBuf> {
        self.entered().into_iter().chain(&self.unified).collect()
    }

    /// Where a new container has its groups. One of version 2 without a controller is only good for killing, for which a group will do that
    /// counts processes; containers of earlier builds have one all the same.
    fn entered(&self) -> BTreeSet<&PathBuf> {
        let places = [&self.cpu, &self.memory, &self.pids].into_iter().flatten().map(|place| &place.folder);
        places.chain(self.unified.iter().filter(|_| self.pids.is_none())).collect()
    }

    fn remove_group(&self, parent: &Path, name: &str) {
        let folder = parent.join(name);
        if let Some(place) = self.memory.as_ref().filter(|place| place.folder == parent) {
            release(place.version, &folder);
        }
        for attempt in 0..REMOVAL_ATTEMPTS {
            match fs::remove_dir(&folder) {
                Ok(()) => return,
                Err(error) if error.kind() == io::ErrorKind::NotFound => return,
                Err(error) if attempt + 1 == REMOVAL_ATTEMPTS => {
                    tracing::debug!(folder = %folder.display(), %error, "a group stays until the agent starts again");
                }
                Err(_) => {
                    inside::remove_all(&folder);
                    std::thread::sleep(REMOVAL_PAUSE);
                }
            }
        }
    }
}

/// Removes the control groups of an agent that is gone for good with all its tasks. One that starts again in its folder sees to them itself.
/// Blocking.
pub fn remove_control_groups(work_dir: &Path) {
    let Ok(work_dir) = fs::canonicalize(work_dir) else { return };
    let (cgroups, _missing) = Cgroups::open(&work_dir, Bounds { hard_cpus: false, pids_max: 0 });
    cgroups.sweep(&BTreeSet::new());
    cgroups.leave();
}

/// Tells the agents of one host apart, as their work folders do.
fn key_of(work_dir: &Path) -> String {
    let digest = Sha256::digest(work_dir.as_os_str().as_encoded_bytes());
    digest.iter().take(6).map(|byte| format!("{byte:02x}")).collect()
}

/// Makes the folder of one agent. The last other one that leaves removes the one above, perhaps just now.
fn make_own(folder: &Path) -> io::Result<()> {
    fs::create_dir_all(folder).or_else(|_| fs::create_dir_all(folder))
}

/// Makes the folder for containers and lets the groups in it have this controller.
fn make_parents(place: &Place, controller: &str, key: &str) -> io::Result<PathBuf> {
    let root = place.folder.join(ROOT);
    let own = root.join(key);
    let explain = |error: io::Error| {
        io::Error::new(error.kind(), format!("make groups below {}: {error}", place.folder.display()))
    };
    make_own(&own).map_err(explain)?;
    if place.version == Version::Two {
        for folder in [&place.folder, &root, &own] {
            let enabled = fs::read_to_string(folder.join("cgroup.subtree_control")).unwrap_or_default();
            if !enabled.split_whitespace().any(|name| name == controller) {
                limits::write(folder, "cgroup.subtree_control", &format!("+{controller}"))?;
            }
        }
    }
    Ok(own)
}

/// Files that its processes used stay in memory on the account of a group, and so would what the kernel keeps of the group, for as long as nobody
/// needs that memory: after many thousand tasks that is a lot. Where it is much, it takes long, the next task may want those files, and there
/// cannot be thousands.
fn release(version: Version, group: &Path) {
    let (usage, release) = match version {
        Version::One => ("memory.usage_in_bytes", "memory.force_empty"),
        Version::Two => ("memory.current", "memory.reclaim"),
    };
    if let Some(used) = read_number(group, usage).filter(|used| (1..=EMPTIED_BYTES_MAX).contains(used)) {
        let _older_kernel = fs::write(group.join(release), used.to_string());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The tree of a service of systemd, as files: what the kernel would make of them is not seen, only what is asked of it.
    #[test]
    fn groups_of_version_2_share_a_folder_and_get_their_controllers() {
        let folder = tempfile::tempdir().unwrap();
        let service = folder.path().join("system.slice/tepui-agent.service");
        fs::create_dir_all(service.join("agent")).unwrap();
        fs::write(service.join("cgroup.controllers"), "cpuset cpu io memory hugetlb pids rdma misc\n")
            .unwrap();
        let mounts = format!(
            "30 23 0:26 / {} rw,nosuid,nodev,noexec,relatime shared:4 - cgroup2 cgroup2 rw,nsdelegate,memory_recursiveprot\n",
            folder.path().display()
        );
        let places = Places::read(&mounts, "0::/system.slice/tepui-agent.service/agent\n", |folder| {
            let names = fs::read_to_string(folder.join("cgroup.controllers")).unwrap();
            names.split_whitespace().map(str::to_owned).collect()
        });
        let bounds = Bounds { hard_cpus: false, pids_max: 7 };
        let (cgroups, missing) = Cgroups::open_at(places, Path::new("/work"), bounds);
        assert_eq!((cgroups.controllers(), missing), (vec!["cpu", "mem", "pids"], Vec::new()));
        let mem_bytes = 64 << 20;
        let allowance =
            Allowance { cpus_milli: 1_000, mem_bytes, mem_limit_bytes: mem_bytes, ..Default::default() };
        let groups = cgroups.create("c", &allowance).unwrap();
        assert_eq!(groups.enter.len(), 1);
        let group = Path::new(&groups.enter[0]);
        assert!(
            group.starts_with(service.join(ROOT)),
            "beside the agent's own group, where systemd changes nothing: {group:?}"
        );
        assert_eq!(groups.unified.as_deref(), group.to_str());
        assert_eq!(read_number(group, "pids.max"), Some(7));
        assert_eq!(read_number(group, "memory.max"), Some(mem_bytes));
        assert_eq!(
            (read_number(group, "memory.oom.group"), read_number(group, "cpu.weight")),
            (Some(1), Some(39))
        );
        let control = group.parent().unwrap().join("cgroup.subtree_control");
        assert!(fs::read_to_string(control).unwrap().starts_with('+'));
        let larger = Allowance { mem_limit_bytes: 2 * mem_bytes, ..allowance };
        cgroups.resize("c", &larger).unwrap();
        assert_eq!(read_number(group, "memory.max"), Some(2 * mem_bytes));
    }

    #[test]
    fn beside_version_1_a_group_is_killed_by_what_counts_its_processes() {
        let folder = tempfile::tempdir().unwrap();
        let mount = |name: &str| folder.path().join(name);
        let place = |name: &str| Place { version: Version::One, folder: mount(name) };
        let open = |names: &[&str]| {
            let controllers = names.iter().map(|name| ((*name).to_owned(), place(name))).collect();
            let places = Places { controllers, unified: Some(mount("unified")) };
            Cgroups::open_at(places, Path::new("/work"), Bounds { hard_cpus: false, pids_max: 7 }).0
        };
        let groups = open(&["cpu", "pids"]).create("c", &Allowance::default()).unwrap();
        assert_eq!((groups.enter.len(), groups.unified), (2, None));
        assert_eq!(read_number(Path::new(&groups.pids.unwrap()), "pids.max"), Some(7));
        let groups = open(&[]).create("d", &Allowance::default()).unwrap();
        assert_eq!((groups.enter.len(), &groups.pids), (1, &None));
        let unified = groups.unified.unwrap();
        assert!(Path::new(&unified).starts_with(mount("unified")));
        // What an earlier build made goes as well.
        open(&["cpu", "pids"]).remove("d");
        assert!(!Path::new(&unified).exists());
    }

    #[test]
    fn what_a_host_does_not_have_is_named() {
        let (cgroups, missing) =
            Cgroups::open_at(Places::default(), Path::new("/work"), Bounds { hard_cpus: false, pids_max: 0 });
        assert_eq!((cgroups.controllers(), missing.len()), (Vec::new(), 3));
        let groups = cgroups.create("c", &Allowance::default()).unwrap();
        assert!(groups.enter.is_empty() && groups.memory.is_none());
    }

    #[test]
    fn groups_go_to_the_next_command_only_in_version_1_and_with_little_on_their_account() {
        for (version, used, expected) in [
            (Version::One, PASSED_BYTES_MAX, true),
            (Version::One, PASSED_BYTES_MAX + 1, false),
            (Version::Two, 0, false),
        ] {
            let folder = tempfile::tempdir().unwrap();
            let place = |name: &str| (name.to_owned(), Place { version, folder: folder.path().join(name) });
            let places = Places { controllers: ["cpu", "memory", "pids"].map(place).into(), unified: None };
            let (cgroups, _) =
                Cgroups::open_at(places, Path::new("/work"), Bounds { hard_cpus: false, pids_max: 7 });
            let memory = cgroups.create("a", &Allowance::default()).unwrap().memory.unwrap().folder;
            limits::write(Path::new(&memory), "memory.usage_in_bytes", &used.to_string()).unwrap();
            assert_eq!(cgroups.pass_on("a", "b"), expected, "{version:?}, {used}");
            assert!(cgroups.of("b").enter.iter().all(|group| Path::new(group).exists() == expected));
        }
    }
}
