//! The kernel's interfaces in a container: masked and read-only paths, kernel parameters, and its own cgroup files.

use std::fs;
use std::io;
use std::path::Path;

use nix::mount::MsFlags;

use super::rootfs::PROC_FLAGS;
use super::{NamespaceSetup, SetupStep, c_path};
use crate::runtime_dir::spec::NamespaceSpec;

const MASKED_PATHS: [&str; 12] = [
    "/proc/acpi",
    "/proc/asound",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/sys/devices/virtual/powercap",
    "/sys/firmware",
];
const READ_ONLY_PATHS: [&str; 5] = ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];
const CGROUP_ROOT: &str = "/sys/fs/cgroup";
/// A JVM ignores the limits of cgroup v1 unless it finds all of these.
const CONTROLLERS: [&str; 5] = ["cpu", "cpuacct", "cpuset", "memory", "pids"];

impl NamespaceSetup {
    /// Masks the paths that Docker masks, below `root`.
    pub(super) fn mask_kernel_paths(&mut self, root: &str) -> io::Result<()> {
        for path in READ_ONLY_PATHS.into_iter().filter(|path| Path::new(path).exists()) {
            let at = format!("{root}{path}");
            self.bind(&at, &at, true)?;
        }

        for path in MASKED_PATHS {
            let at = format!("{root}{path}");
            match fs::metadata(path).map(|metadata| metadata.is_dir()) {
                Ok(true) => self.mount("tmpfs", &at, PROC_FLAGS | MsFlags::MS_RDONLY, None)?,
                Ok(false) => self.bind("/dev/null", &at, true)?,
                Err(_) => {}
            }
        }
        Ok(())
    }

    /// Sets kernel parameters, and refuses those that would change the host's.
    pub(super) fn set_sysctls(&mut self, root: &str, spec: &NamespaceSpec) -> io::Result<()> {
        for (name, value) in &spec.sysctls {
            let is_own = if name.starts_with("net.") { self.network.is_some() } else { spec.ipc_namespace };
            if !is_own {
                return Err(io::Error::other(format!("sysctl {name} cannot be set in the host's namespace")));
            }

            let path = c_path(&format!("{root}/proc/sys/{}", name.replace('.', "/")))?;
            self.add(format!("set sysctl {name}"), SetupStep::Write { path, text: value.clone() });
        }
        Ok(())
    }

    /// Mounts the container's cgroups read-only where programs expect the roots of the hierarchies.
    pub(super) fn mount_cgroups(&mut self, root: &str, own: &[String]) -> io::Result<()> {
        let host = Path::new(CGROUP_ROOT);
        let at = format!("{root}{CGROUP_ROOT}");
        if host.join("cgroup.controllers").exists() {
            let dir = own.iter().find(|dir| Path::new(dir).join("cgroup.controllers").exists());
            return dir.map_or(Ok(()), |dir| self.bind(dir, &at, true));
        }

        self.mount("tmpfs", &at, PROC_FLAGS, Some("mode=755"))?;
        // Lines look like `5:cpu,cpuacct:/a/b`.
        let inherited = fs::read_to_string("/proc/self/cgroup")?;
        for (names, path) in inherited.lines().filter_map(|line| line.split_once(':')?.1.split_once(':')) {
            let controller = names.split(',').find(|name| CONTROLLERS.contains(name));
            let Some(hierarchy) = controller.and_then(|name| fs::canonicalize(host.join(name)).ok()) else {
                continue;
            };
            let joined = own.iter().find(|dir| Path::new(dir).starts_with(&hierarchy)).cloned();
            let dir = joined.unwrap_or_else(|| format!("{}{path}", hierarchy.display()));
            // An agent in a container has its own cgroup at the mount point.
            let dir = if Path::new(&dir).exists() { dir } else { hierarchy.display().to_string() };

            let target = format!("{at}/{names}");
            self.add(format!("create {target}"), SetupStep::CreateDir { at: c_path(&target)? });
            self.bind(&dir, &target, true)?;
            for name in names.split(',').filter(|name| *name != names) {
                let step = SetupStep::Symlink { to: c_path(names)?, at: c_path(&format!("{at}/{name}"))? };
                self.add(format!("create {at}/{name}"), step);
            }
        }

        self.remount_read_only(&at, PROC_FLAGS)
    }
}
