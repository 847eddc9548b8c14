//! Isolation settings, which the operator chooses for all containers of an agent. Parses isolator names, which are
//! those of Mesos.

use crate::Error;
use crate::containerizer::Bounds;
use crate::supervise::confinement::{capability, known_capabilities};

/// Default process limit: enough for any well-behaved program, and far below what a host can handle.
const PIDS_MAX: u64 = 8192;
/// Default output limit. It is high because output may be a result that is read later, so it is only trimmed when it
/// threatens the disk.
const OUTPUT_BYTES_MAX: u64 = 1 << 30;

const FILES: &str = "filesystem/linux";
const PROCESSES: &str = "namespaces/pid";
const PORTS: &str = "network/ports";

/// Whether cgroups limit the resources of containers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limits {
    /// Use the controllers that are available to the agent.
    Possible,
    /// The agent fails to start if a controller is unavailable.
    Required,
    Off,
}

/// Isolation settings for containers.
#[derive(Clone, Debug)]
pub struct Isolation {
    pub limits: Limits,
    /// Each container gets a private `/tmp`.
    pub own_tmp: bool,
    /// Each container gets its own PID namespace.
    pub own_processes: bool,
    /// Kill containers that listen on ports that the agent offers but that are not allocated to them.
    pub own_ports: bool,
    pub bounds: Bounds,
    /// Run commands as their own or their framework's user, if the agent runs as root.
    pub switch_user: bool,
    /// Capability bounding set of containers; `None` keeps the agent's.
    pub bounding_capabilities: Option<String>,
    /// Kill containers whose sandbox exceeds their disk resources.
    pub enforce_disk: bool,
    /// Disk usage limit for each of a container's `stdout` and `stderr`. Above it, the oldest data is freed. `None`
    /// means unlimited.
    pub output_bytes_max: Option<u64>,
}

impl Default for Isolation {
    fn default() -> Self {
        Self {
            limits: Limits::Possible,
            own_tmp: false,
            own_processes: false,
            own_ports: false,
            bounds: Bounds { hard_cpus: false, pids_max: PIDS_MAX },
            switch_user: true,
            bounding_capabilities: None,
            enforce_disk: false,
            output_bytes_max: Some(OUTPUT_BYTES_MAX),
        }
    }
}

impl Isolation {
    /// Parses a Mesos isolator list, or `auto`, and returns its cgroup setting.
    ///
    /// # Errors
    /// An isolator is unknown, or the isolators conflict.
    pub fn limits_of(isolators: &str) -> Result<Limits, Error> {
        let mut limits = None;
        for name in isolators.split(',').map(str::trim).filter(|name| !name.is_empty()) {
            let wanted = match name {
                "auto" => Limits::Possible,
                "cgroups/cpu" | "cgroups/mem" | "cgroups/pids" | "cgroups/all" => Limits::Required,
                "posix/cpu" | "posix/mem" => Limits::Off,
                // These are always on or are controlled by other settings.
                "filesystem/posix" | FILES | PROCESSES | PORTS | "posix/rlimits" | "linux/capabilities"
                | "disk/du" => continue,
                _ => {
                    let known = "auto, cgroups/cpu, cgroups/mem, cgroups/pids, posix/cpu, posix/mem, filesystem/posix, \
                                 filesystem/linux, namespaces/pid, network/ports, posix/rlimits, linux/capabilities, disk/du";
                    return Err(Error::Config(format!(
                        "isolation: unknown isolator '{name}'; supported are {known}"
                    )));
                }
            };
            if limits.is_some_and(|limits| limits != wanted) {
                return Err(Error::Config(format!(
                    "isolation: '{isolators}' mixes cgroups, posix or auto isolators in the same list"
                )));
            }
            limits = Some(wanted);
        }
        Ok(limits.unwrap_or(Limits::Possible))
    }

    /// Applies a whole isolator list.
    ///
    /// # Errors
    /// Same as [`Self::limits_of`].
    pub fn set(&mut self, isolators: &str) -> Result<(), Error> {
        self.limits = Self::limits_of(isolators)?;
        let has = |wanted: &str| isolators.split(',').any(|name| name.trim() == wanted);
        (self.own_tmp, self.own_processes, self.own_ports) = (has(FILES), has(PROCESSES), has(PORTS));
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
    pub(crate) fn names(&self) -> String {
        let limits = match self.limits {
            Limits::Possible => "auto",
            Limits::Required => "cgroups/cpu,cgroups/mem,cgroups/pids",
            Limits::Off => "posix/cpu,posix/mem",
        };
        let more = [(self.own_tmp, FILES), (self.own_processes, PROCESSES), (self.own_ports, PORTS)];
        let more = more.into_iter().filter_map(|(wanted, name)| wanted.then_some(name));
        std::iter::once(limits).chain(more).collect::<Vec<_>>().join(",")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mesos_isolator_lists_are_parsed() {
        for (text, limits) in [
            ("", Limits::Possible),
            ("auto", Limits::Possible),
            ("posix/cpu,posix/mem", Limits::Off),
            ("cgroups/cpu, cgroups/mem,disk/du,filesystem/posix", Limits::Required),
        ] {
            assert_eq!(Isolation::limits_of(text).unwrap(), limits, "{text}");
        }
        let error = |text| Isolation::limits_of(text).unwrap_err().to_string();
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
