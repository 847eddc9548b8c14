//! Isolation settings, which the operator chooses for all containers of an agent. Parses isolator names, which are
//! those of Mesos.

use crate::error::Error;
use crate::shim::confinement::{capability, known_capabilities};

/// Default process limit: enough for any well-behaved program, and far below what a host can handle.
const DEFAULT_MAX_PIDS: u64 = 8192;
/// Default output limit. It is high because output may be a result that is read later, so it is only trimmed when it
/// threatens the disk.
const DEFAULT_MAX_OUTPUT_BYTES: u64 = 1 << 30;

const FILESYSTEM_ISOLATOR: &str = "filesystem/linux";
const PID_ISOLATOR: &str = "namespaces/pid";
const PORTS_ISOLATOR: &str = "network/ports";

/// Whether cgroups limit the resources of containers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CgroupMode {
    /// Use the controllers that are available to the agent.
    Auto,
    /// The agent fails to start if a controller is unavailable.
    Required,
    Off,
}

/// Isolation settings for containers.
#[derive(Clone, Debug)]
pub struct Isolation {
    pub cgroup_mode: CgroupMode,
    /// Each container gets a private `/tmp`.
    pub private_tmp: bool,
    /// Each container gets its own PID namespace.
    pub pid_namespace: bool,
    /// Every container is confined like one of type `DOCKER`.
    pub confine_tasks: bool,
    /// Kill containers that listen on ports that the agent offers but that are not allocated to them.
    pub enforce_ports: bool,
    pub cgroup_options: CgroupOptions,
    /// Run commands as their own or their framework's user, if the agent runs as root.
    pub switch_user: bool,
    /// Capability bounding set of containers; `None` keeps the agent's.
    pub bounding_capabilities: Option<String>,
    /// Kill containers whose sandbox exceeds their disk resources.
    pub enforce_disk: bool,
    /// Disk usage limit for each of a container's `stdout` and `stderr`. Above it, the oldest data is freed. `None`
    /// means unlimited.
    pub max_output_bytes: Option<u64>,
}

impl Default for Isolation {
    fn default() -> Self {
        Self {
            cgroup_mode: CgroupMode::Auto,
            private_tmp: false,
            pid_namespace: false,
            confine_tasks: false,
            enforce_ports: false,
            cgroup_options: CgroupOptions { enable_cfs: false, max_pids: DEFAULT_MAX_PIDS },
            switch_user: true,
            bounding_capabilities: None,
            enforce_disk: false,
            max_output_bytes: Some(DEFAULT_MAX_OUTPUT_BYTES),
        }
    }
}

impl Isolation {
    /// Parses a Mesos isolator list, or `auto`, and returns its cgroup setting.
    ///
    /// # Errors
    /// An isolator is unknown, or the isolators conflict.
    pub fn parse_cgroup_mode(isolators: &str) -> Result<CgroupMode, Error> {
        let mut mode = None;
        for name in isolators.split(',').map(str::trim).filter(|name| !name.is_empty()) {
            let requested = match name {
                "auto" => CgroupMode::Auto,
                "cgroups/cpu" | "cgroups/mem" | "cgroups/pids" | "cgroups/all" => CgroupMode::Required,
                "posix/cpu" | "posix/mem" => CgroupMode::Off,
                // These are always on or are controlled by other settings.
                "filesystem/posix" | FILESYSTEM_ISOLATOR | PID_ISOLATOR | PORTS_ISOLATOR
                | "posix/rlimits" | "linux/capabilities" | "disk/du" | "docker/runtime" | "docker/volume"
                | "network/cni" => continue,
                _ => {
                    let supported = "auto, cgroups/cpu, cgroups/mem, cgroups/pids, posix/cpu, posix/mem, filesystem/posix, \
                                 filesystem/linux, namespaces/pid, network/ports, posix/rlimits, linux/capabilities, disk/du, \
                                 docker/runtime, docker/volume, network/cni";
                    return Err(Error::Config(format!(
                        "isolation: unknown isolator '{name}'; supported are {supported}"
                    )));
                }
            };

            if mode.is_some_and(|mode| mode != requested) {
                return Err(Error::Config(format!(
                    "isolation: '{isolators}' mixes cgroups, posix or auto isolators in the same list"
                )));
            }
            mode = Some(requested);
        }

        Ok(mode.unwrap_or(CgroupMode::Auto))
    }

    /// Applies a whole isolator list.
    ///
    /// # Errors
    /// Same as [`Self::parse_cgroup_mode`].
    pub fn set_isolators(&mut self, isolators: &str) -> Result<(), Error> {
        self.cgroup_mode = Self::parse_cgroup_mode(isolators)?;
        let has = |requested: &str| isolators.split(',').any(|name| name.trim() == requested);
        self.private_tmp = has(FILESYSTEM_ISOLATOR);
        self.pid_namespace = has(PID_ISOLATOR);
        self.enforce_ports = has(PORTS_ISOLATOR);
        Ok(())
    }

    /// Returns the capabilities to drop from the bounding set, as a bit mask.
    pub(crate) fn forbidden_capabilities(&self) -> Result<u64, Error> {
        let Some(names) = &self.bounding_capabilities else { return Ok(0) };
        let mut allowed = 0;
        for name in names.split(',').map(str::trim).filter(|name| !name.is_empty()) {
            let unknown = || Error::Config(format!("bounding_capabilities: unknown capability '{name}'"));
            allowed |= capability(name).ok_or_else(unknown)?;
        }
        Ok(known_capabilities() & !allowed)
    }

    /// Returns the isolator list in Mesos' format.
    pub(crate) fn isolator_names(&self) -> String {
        let mode = match self.cgroup_mode {
            CgroupMode::Auto => "auto",
            CgroupMode::Required => "cgroups/cpu,cgroups/mem,cgroups/pids",
            CgroupMode::Off => "posix/cpu,posix/mem",
        };

        let more = [
            (self.private_tmp, FILESYSTEM_ISOLATOR),
            (self.pid_namespace, PID_ISOLATOR),
            (self.enforce_ports, PORTS_ISOLATOR),
        ];
        let more = more.into_iter().filter_map(|(enabled, name)| enabled.then_some(name));
        std::iter::once(mode).chain(more).collect::<Vec<_>>().join(",")
    }
}

/// Limits that the operator sets for all containers of an agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CgroupOptions {
    /// Enforces a CFS quota: a container never gets more CPU time than it requested, even on an idle host.
    pub enable_cfs: bool,
    /// Maximum number of processes and threads per container; 0 means unlimited.
    pub max_pids: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mesos_isolator_lists_are_parsed() {
        for (text, mode) in [
            ("", CgroupMode::Auto),
            ("auto", CgroupMode::Auto),
            ("posix/cpu,posix/mem", CgroupMode::Off),
            ("cgroups/cpu, cgroups/mem,disk/du,filesystem/posix", CgroupMode::Required),
        ] {
            assert_eq!(Isolation::parse_cgroup_mode(text).unwrap(), mode, "{text}");
        }
        let error = |text| Isolation::parse_cgroup_mode(text).unwrap_err().to_string();
        assert!(error("cgroups/cpu,magic").contains("'magic'"));
        assert!(error("cgroups/cpu,posix/mem").contains("mixes cgroups, posix or auto"));
    }

    #[test]
    fn capabilities_outside_the_bounding_set_are_dropped() {
        let with = |names: Option<&str>| Isolation {
            bounding_capabilities: names.map(str::to_owned),
            ..Isolation::default()
        };
        assert_eq!(with(None).forbidden_capabilities().unwrap(), 0);
        let forbidden = with(Some("CHOWN,CAP_NET_RAW")).forbidden_capabilities().unwrap();
        assert_eq!((forbidden & 1, forbidden & 2, forbidden & (1 << 13)), (0, 2, 0));
        assert_eq!(with(Some("")).forbidden_capabilities().unwrap(), known_capabilities());
        assert!(with(Some("fly")).forbidden_capabilities().unwrap_err().to_string().contains("'fly'"));
    }
}
