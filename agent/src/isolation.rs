//! How containers are confined, as an operator decides for all of an agent. Owns the names that flags have for it, which are Mesos'.

use crate::Error;
use crate::containerizer::Bounds;
use crate::supervise::confinement::{capability, known_capabilities};

/// Enough for any program that means well, and far from what a host can take.
const PIDS_MAX: u64 = 8192;
/// Output may be a result that somebody reads later: only what threatens the disk is cut.
const OUTPUT_BYTES_MAX: u64 = 1 << 30;

const FILES: &str = "filesystem/linux";
const PROCESSES: &str = "namespaces/pid";
const PORTS: &str = "network/ports";

/// Whether the kernel limits what containers use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limits {
    /// As far as this host lets the agent do it.
    Possible,
    /// The agent does not start without.
    Required,
    Off,
}

/// How containers are confined.
#[derive(Clone, Debug)]
pub struct Isolation {
    pub limits: Limits,
    /// Each container has a `/tmp` of its own.
    pub own_tmp: bool,
    /// Containers see no processes but their own.
    pub own_processes: bool,
    /// End containers that listen on ports of the agent that their tasks do not have.
    pub own_ports: bool,
    pub bounds: Bounds,
    /// Commands run as the user that they or their framework name, if the agent runs as root.
    pub switch_user: bool,
    /// The capabilities that programs of containers can get at all; `None`: those of the agent.
    pub bounding_capabilities: Option<String>,
    /// End containers whose sandbox takes more than the disk that they asked for.
    pub enforce_disk: bool,
    /// What `stdout` and `stderr` of a container may each take on disk; of a longer one the beginning goes. `None`: whatever they like.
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
    /// Reads a list of isolators as Mesos' agents take it, or `auto`.
    ///
    /// # Errors
    /// One of them is not known here, or they contradict each other.
    pub fn limits_of(isolators: &str) -> Result<Limits, Error> {
        let mut limits = None;
        for name in isolators.split(',').map(str::trim).filter(|name| !name.is_empty()) {
            let wanted = match name {
                "auto" => Limits::Possible,
                "cgroups/cpu" | "cgroups/mem" | "cgroups/pids" | "cgroups/all" => Limits::Required,
                "posix/cpu" | "posix/mem" => Limits::Off,
                // These hold in any case, or have flags of their own.
                "filesystem/posix" | FILES | PROCESSES | PORTS | "posix/rlimits" | "linux/capabilities"
                | "disk/du" => continue,
                _ => {
                    let known = "auto, cgroups/cpu, cgroups/mem, cgroups/pids, posix/cpu, posix/mem, filesystem/posix, \
                                 filesystem/linux, namespaces/pid, network/ports, posix/rlimits, linux/capabilities, disk/du";
                    return Err(Error::Config(format!(
                        "isolation: '{name}' is not known here; known are {known}"
                    )));
                }
            };
            if limits.is_some_and(|limits| limits != wanted) {
                return Err(Error::Config(format!(
                    "isolation: '{isolators}' has cgroups and posix for the same"
                )));
            }
            limits = Some(wanted);
        }
        Ok(limits.unwrap_or(Limits::Possible))
    }

    /// Takes the whole list.
    ///
    /// # Errors
    /// As [`Self::limits_of`].
    pub fn set(&mut self, isolators: &str) -> Result<(), Error> {
        self.limits = Self::limits_of(isolators)?;
        let has = |wanted: &str| isolators.split(',').any(|name| name.trim() == wanted);
        (self.own_tmp, self.own_processes, self.own_ports) = (has(FILES), has(PROCESSES), has(PORTS));
        Ok(())
    }

    /// Returns the capabilities that programs are not to get, a bit for each number.
    pub(crate) fn forbidden_capabilities(&self) -> Result<u64, Error> {
        let Some(names) = &self.bounding_capabilities else { return Ok(0) };
        let mut allowed = 0;
        for name in names.split(',').map(str::trim).filter(|name| !name.is_empty()) {
            let unknown = || Error::Config(format!("bounding_capabilities: there is no capability '{name}'"));
            allowed |= capability(name).ok_or_else(unknown)?;
        }
        Ok(known_capabilities() & !allowed)
    }

    /// As Mesos' agents show it.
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
    fn lists_of_isolators_are_those_of_mesos() {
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
        assert!(
            error("cgroups/cpu,posix/mem").contains("both")
                || error("cgroups/cpu,posix/mem").contains("same")
        );
    }

    #[test]
    fn what_is_not_allowed_is_forbidden() {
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
