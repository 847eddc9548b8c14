//! Cgroup management: creates, resizes and removes the cgroups of this agent's containers, on cgroup v1, v2 or a hybrid
//! of both.
//!
//! ```text
//! <the agent's own cgroup, or its parent>/tepui/<agent>/<container>/     per controller
//! ```
//! A task of a task group can have its own cgroup inside that of its executor (`inside.rs`).
//!
//! The command joins its cgroups itself, just before exec (`supervise/confinement.rs`). Its shim stays outside, so that
//! it survives an OOM kill. No cgroup crate is used: they pull in 70 others and do not use the unified hierarchy
//! alongside v1.

mod inside;
mod limits;
mod places;

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use sha2::{Digest, Sha256};
use tepui_agent_core::ResourceLimits;

pub(crate) use inside::leave;
pub use limits::Bounds;
pub(crate) use limits::{read_number, read_short};
use places::{Place, Places, Version};

use crate::supervise::records::{Groups, MemoryGroup};

/// Name of the parent of all cgroups that agents create.
const ROOT: &str = "tepui";
/// A cgroup becomes removable only shortly after its last process has exited.
const REMOVAL_ATTEMPTS: u32 = 20;
const REMOVAL_PAUSE: Duration = Duration::from_millis(5);
/// Memory is not force-reclaimed from a cgroup that is charged more than this.
const EMPTIED_BYTES_MAX: u64 = 64 << 20;
/// Maximum memory charge of a cgroup that is reused for another command. The kernel pre-charges 256 KiB per CPU.
const PASSED_BYTES_MAX: u64 = 1 << 20;

/// The cgroups of one agent.
#[derive(Clone, Debug)]
pub(crate) struct Cgroups {
    cpu: Option<Place>,
    memory: Option<Place>,
    pids: Option<Place>,
    unified: Option<PathBuf>,
    bounds: Bounds,
}

impl Cgroups {
    /// Detects the controllers that this agent can use and creates the parent cgroups for its containers. Also returns
    /// the unavailable controllers, each with the reason.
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
                missing.push(format!(
                    "{name}: controller is missing on this host or not available to this agent"
                ));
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

    /// Returns the names of the available controllers.
    pub(crate) fn controllers(&self) -> Vec<&'static str> {
        let all = [("cpu", &self.cpu), ("mem", &self.memory), ("pids", &self.pids)];
        all.into_iter().filter(|(_, place)| place.is_some()).map(|(name, _)| name).collect()
    }

    /// Returns the version and parent directory of a controller's cgroups, for display.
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

    /// Removes this agent's parent cgroups, unless they still contain containers.
    pub(crate) fn leave(self) {
        for folder in self.parents() {
            let _still_used = fs::remove_dir(folder);
            // Fails if another agent has its cgroups there.
            let _shared = folder.parent().map(fs::remove_dir);
        }
    }

    /// Creates the cgroups of a container and sets their limits. Returns the paths that the shim needs.
    ///
    /// # Errors
    /// A limit cannot be set. The command must not start without it.
    pub(crate) fn create(&self, container_id: &str, allowance: &ResourceLimits) -> io::Result<Groups> {
        for parent in self.entered() {
            let folder = parent.join(container_id);
            fs::create_dir_all(&folder).map_err(|error| {
                io::Error::new(error.kind(), format!("failed to create {}: {error}", folder.display()))
            })?;
        }
        self.limit(container_id, allowance, false)?;
        Ok(self.of(container_id))
    }

    /// Returns the cgroup paths of a container.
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

    /// Renames the empty cgroups of one container for reuse by another, keeping their limits. Returns `false` if they
    /// were removed instead: cgroup v2 cannot rename, and unreclaimable memory must not be charged to the next command.
    /// Blocking.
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
            // Cgroups that were already renamed are as good as new ones.
            self.remove(from);
        }
        passed
    }

    /// Changes the limits of a running container.
    ///
    /// # Errors
    /// A limit cannot be written; the container keeps its previous value.
    pub(crate) fn resize(&self, container_id: &str, allowance: &ResourceLimits) -> io::Result<()> {
        self.limit(container_id, allowance, true)
    }

    /// Removes the cgroups of a container that has no processes left. Blocking.
    pub(crate) fn remove(&self, container_id: &str) {
        for parent in self.parents() {
            self.remove_group(parent, container_id);
        }
    }

    /// Removes the cgroups of all containers not in `known`, which an earlier agent run left behind. Blocking.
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

    fn limit(&self, container_id: &str, allowance: &ResourceLimits, runs: bool) -> io::Result<()> {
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

    /// Returns every directory that may contain container cgroups, without duplicates (in v2 all controllers share
    /// one).
    fn parents(&self) -> BTreeSet<&PathBuf> {
        self.entered().into_iter().chain(&self.unified).collect()
    }

    /// Returns the directories in which a new container gets cgroups. A v2 cgroup without controllers is only useful
    /// for killing, so it is omitted if a `pids` cgroup can do that. Containers started by older versions have one
    /// anyway.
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
                    tracing::debug!(folder = %folder.display(), %error, "cgroup not removed until the agent restarts");
                }
                Err(_) => {
                    inside::remove_all(&folder);
                    std::thread::sleep(REMOVAL_PAUSE);
                }
            }
        }
    }
}

/// Removes the cgroups of an agent that is permanently gone, along with all its tasks. An agent that restarts in the
/// same work directory cleans up its cgroups itself. Blocking.
pub fn remove_control_groups(work_dir: &Path) {
    let Ok(work_dir) = fs::canonicalize(work_dir) else { return };
    let (cgroups, _missing) = Cgroups::open(&work_dir, Bounds { hard_cpus: false, pids_max: 0 });
    cgroups.sweep(&BTreeSet::new());
    cgroups.leave();
}

/// Derives a cgroup name from the work directory, to distinguish the agents of one host.
fn key_of(work_dir: &Path) -> String {
    let digest = Sha256::digest(work_dir.as_os_str().as_encoded_bytes());
    digest.iter().take(6).map(|byte| format!("{byte:02x}")).collect()
}

/// Creates the parent cgroup of one agent. Retries once, because another agent that is exiting may remove the shared
/// parent concurrently.
fn make_own(folder: &Path) -> io::Result<()> {
    fs::create_dir_all(folder).or_else(|_| fs::create_dir_all(folder))
}

/// Creates the parent cgroup of the containers and enables `controller` for its children.
fn make_parents(place: &Place, controller: &str, key: &str) -> io::Result<PathBuf> {
    let root = place.folder.join(ROOT);
    let own = root.join(key);
    let explain = |error: io::Error| {
        io::Error::new(
            error.kind(),
            format!("failed to create cgroups under {}: {error}", place.folder.display()),
        )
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

/// Reclaims the page cache charged to a cgroup before its removal or reuse.
///
/// Otherwise the cached files, and with them the kernel's data for the cgroup, stay in memory until there is memory
/// pressure, which adds up over many thousands of tasks. Large cgroups are skipped: reclaiming is slow, the next task
/// may need the files, and there cannot be thousands of them.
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

    /// Models the cgroup tree of a systemd service with plain files, so it checks what is written, not how the kernel
    /// reacts.
    #[test]
    fn v2_cgroups_share_a_directory_and_have_their_controllers_enabled() {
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
            ResourceLimits { cpus_milli: 1_000, mem_bytes, mem_limit_bytes: mem_bytes, ..Default::default() };
        let groups = cgroups.create("c", &allowance).unwrap();
        assert_eq!(groups.enter.len(), 1);
        let group = Path::new(&groups.enter[0]);
        assert!(
            group.starts_with(service.join(ROOT)),
            "expected a sibling of the agent's cgroup, which systemd leaves alone: {group:?}"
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
        let larger = ResourceLimits { mem_limit_bytes: 2 * mem_bytes, ..allowance };
        cgroups.resize("c", &larger).unwrap();
        assert_eq!(read_number(group, "memory.max"), Some(2 * mem_bytes));
    }

    #[test]
    fn hybrid_hosts_use_the_unified_hierarchy_only_without_a_pids_controller() {
        let folder = tempfile::tempdir().unwrap();
        let mount = |name: &str| folder.path().join(name);
        let place = |name: &str| Place { version: Version::One, folder: mount(name) };
        let open = |names: &[&str]| {
            let controllers = names.iter().map(|name| ((*name).to_owned(), place(name))).collect();
            let places = Places { controllers, unified: Some(mount("unified")) };
            Cgroups::open_at(places, Path::new("/work"), Bounds { hard_cpus: false, pids_max: 7 }).0
        };
        let groups = open(&["cpu", "pids"]).create("c", &ResourceLimits::default()).unwrap();
        assert_eq!((groups.enter.len(), groups.unified), (2, None));
        assert_eq!(read_number(Path::new(&groups.pids.unwrap()), "pids.max"), Some(7));
        let groups = open(&[]).create("d", &ResourceLimits::default()).unwrap();
        assert_eq!((groups.enter.len(), &groups.pids), (1, &None));
        let unified = groups.unified.unwrap();
        assert!(Path::new(&unified).starts_with(mount("unified")));
        // A cgroup that an older version created is removed too.
        open(&["cpu", "pids"]).remove("d");
        assert!(!Path::new(&unified).exists());
    }

    #[test]
    fn missing_controllers_are_reported() {
        let (cgroups, missing) =
            Cgroups::open_at(Places::default(), Path::new("/work"), Bounds { hard_cpus: false, pids_max: 0 });
        assert_eq!((cgroups.controllers(), missing.len()), (Vec::new(), 3));
        let groups = cgroups.create("c", &ResourceLimits::default()).unwrap();
        assert!(groups.enter.is_empty() && groups.memory.is_none());
    }

    #[test]
    fn cgroups_are_reused_only_in_v1_and_with_little_memory_charged() {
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
            let memory = cgroups.create("a", &ResourceLimits::default()).unwrap().memory.unwrap().folder;
            limits::write(Path::new(&memory), "memory.usage_in_bytes", &used.to_string()).unwrap();
            assert_eq!(cgroups.pass_on("a", "b"), expected, "{version:?}, {used}");
            assert!(cgroups.of("b").enter.iter().all(|group| Path::new(group).exists() == expected));
        }
    }
}
