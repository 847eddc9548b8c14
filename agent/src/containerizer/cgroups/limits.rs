//! Writes CPU, memory and PID limits to cgroup control files. Defines the units, the minimum values, and how each
//! cgroup version expresses "no limit".

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;

use tepui_agent_core::{ResourceLimits, UNLIMITED};

use super::places::Version;

/// Minimum memory limit, as in Mesos. A program does not even start with less.
const MEMORY_MIN: u64 = 32 << 20;
/// Buffer size that is larger than any of the kernel's short control files.
const SHORT_BYTES: usize = 2048;
/// CPU shares per CPU.
const SHARES: u64 = 1024;
/// CPU shares per revocable CPU, as in Mesos.
const SHARES_LENT: u64 = 10;
const SHARES_MIN: u64 = 2;
const SHARES_MAX: u64 = 262_144;
const PERIOD_US: u64 = 100_000;
const QUOTA_MIN_US: u64 = 1_000;

/// Limits that the operator sets for all containers of an agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds {
    /// Enforces a CFS quota: a container never gets more CPU time than it requested, even on an idle host.
    pub hard_cpus: bool,
    /// Maximum number of processes and threads per container; 0 means unlimited.
    pub pids_max: u64,
}

/// Sets the CPU weight, and the quota if there is one. A new cgroup has no quota, and writing that explicitly would
/// stall the whole host.
pub(super) fn cpu(
    version: Version,
    group: &Path,
    allowance: &ResourceLimits,
    bounds: Bounds,
    runs: bool,
) -> io::Result<()> {
    let each = if allowance.revocable { SHARES_LENT } else { SHARES };
    let shares = (allowance.cpus_milli.saturating_mul(each) / 1000).clamp(SHARES_MIN, SHARES_MAX);
    let limit = allowance.cpus_limit_milli.or(bounds.hard_cpus.then_some(allowance.cpus_milli));
    let quota = limit
        .filter(|limit| *limit != UNLIMITED)
        .map(|milli| (milli.saturating_mul(PERIOD_US) / 1000).max(QUOTA_MIN_US));
    match version {
        Version::One => {
            write(group, "cpu.shares", &shares.to_string())?;
            // Not every kernel has this file; it is not needed without a quota.
            if quota.is_some() || (runs && group.join("cpu.cfs_quota_us").exists()) {
                write(group, "cpu.cfs_period_us", &PERIOD_US.to_string())?;
                write(group, "cpu.cfs_quota_us", &quota.map_or("-1".to_owned(), |quota| quota.to_string()))?;
            }
        }
        Version::Two => {
            // The kernel's own conversion of shares (2 to 262,144) to weights (1 to 10,000).
            let weight = 1 + (shares - SHARES_MIN) * 9_999 / (SHARES_MAX - SHARES_MIN);
            write(group, "cpu.weight", &weight.to_string())?;
            if quota.is_some() || runs {
                let quota = quota.map_or("max".to_owned(), |quota| quota.to_string());
                write(group, "cpu.max", &format!("{quota} {PERIOD_US}"))?;
            }
        }
    }
    Ok(())
}

/// Sets the memory limits. The hard limit of a running container is never lowered, because the container would have to
/// give up the memory immediately.
pub(super) fn memory(
    version: Version,
    group: &Path,
    allowance: &ResourceLimits,
    runs: bool,
) -> io::Result<()> {
    let (soft, hard) = (allowance.mem_bytes.max(MEMORY_MIN), allowance.mem_limit_bytes.max(MEMORY_MIN));
    let (soft_file, hard_file, none) = match version {
        Version::One => ("memory.soft_limit_in_bytes", "memory.limit_in_bytes", "-1"),
        Version::Two => ("memory.low", "memory.max", "max"),
    };
    if !runs || hard > read_number(group, hard_file).unwrap_or(UNLIMITED) {
        write(group, hard_file, &if hard == UNLIMITED { none.to_owned() } else { hard.to_string() })?;
    }
    write(group, soft_file, &soft.to_string())?;
    if version == Version::Two && !runs {
        // An OOM kills the whole container. In cgroup v1 the shim does this.
        write(group, "memory.oom.group", "1")?;
    }
    Ok(())
}

pub(super) fn pids(group: &Path, bounds: Bounds) -> io::Result<()> {
    write(
        group,
        "pids.max",
        &if bounds.pids_max == 0 { "max".to_owned() } else { bounds.pids_max.to_string() },
    )
}

/// Reads a number from a control file. Returns `None` if the file is missing or contains `max`.
pub(crate) fn read_number(group: &Path, file: &str) -> Option<u64> {
    read_short(&group.join(file)).ok()?.trim().parse().ok()
}

/// Reads a short kernel-generated file with a single `read`. Querying its size and reading to EOF would take longer
/// than the read itself.
pub(crate) fn read_short(path: &Path) -> io::Result<String> {
    let mut text = [0; SHORT_BYTES];
    let length = File::open(path)?.read(&mut text)?;
    // Process names are chosen by the process and need not be UTF-8.
    Ok(String::from_utf8_lossy(&text[..length]).into_owned())
}

pub(super) fn write(group: &Path, file: &str, text: &str) -> io::Result<()> {
    let path = group.join(file);
    fs::write(&path, text).map_err(|error| {
        io::Error::new(error.kind(), format!("failed to write {text} to {}: {error}", path.display()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const BOUNDS: Bounds = Bounds { hard_cpus: false, pids_max: 100 };

    fn allowance(cpus_milli: u64, mem_mib: u64) -> ResourceLimits {
        let mem_bytes = mem_mib << 20;
        ResourceLimits { cpus_milli, mem_bytes, mem_limit_bytes: mem_bytes, ..Default::default() }
    }

    fn read(folder: &Path, file: &str) -> String {
        fs::read_to_string(folder.join(file)).unwrap_or_default()
    }

    #[test]
    fn cpus_set_a_weight_and_a_quota_only_on_request() {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path();
        let half = allowance(500, 0);
        cpu(Version::One, folder, &half, BOUNDS, false).unwrap();
        assert_eq!(
            (read(folder, "cpu.shares"), read(folder, "cpu.cfs_quota_us")),
            ("512".into(), String::new())
        );
        cpu(Version::One, folder, &ResourceLimits { revocable: true, ..half }, BOUNDS, false).unwrap();
        assert_eq!(read(folder, "cpu.shares"), "5");
        cpu(Version::One, folder, &half, Bounds { hard_cpus: true, ..BOUNDS }, false).unwrap();
        assert_eq!(read(folder, "cpu.cfs_quota_us"), "50000");
        let boundless = ResourceLimits { cpus_limit_milli: Some(UNLIMITED), ..half };
        cpu(Version::One, folder, &boundless, BOUNDS, true).unwrap();
        assert_eq!(read(folder, "cpu.cfs_quota_us"), "-1", "a running container may have had a quota");
        cpu(Version::Two, folder, &half, BOUNDS, false).unwrap();
        assert_eq!((read(folder, "cpu.weight"), read(folder, "cpu.max")), ("20".into(), String::new()));
        cpu(Version::Two, folder, &half, BOUNDS, true).unwrap();
        assert_eq!(read(folder, "cpu.max"), "max 100000");
        let least = ResourceLimits { cpus_limit_milli: Some(1), ..allowance(0, 0) };
        cpu(Version::Two, folder, &least, BOUNDS, false).unwrap();
        assert_eq!((read(folder, "cpu.weight"), read(folder, "cpu.max")), ("1".into(), "1000 100000".into()));
    }

    #[test]
    fn the_memory_limit_of_a_running_container_only_grows() {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path();
        for (version, hard) in [(Version::One, "memory.limit_in_bytes"), (Version::Two, "memory.max")] {
            memory(version, folder, &allowance(0, 1), false).unwrap();
            assert_eq!(read(folder, hard), (32 << 20).to_string());
            memory(version, folder, &allowance(0, 64), true).unwrap();
            memory(version, folder, &allowance(0, 48), true).unwrap();
            assert_eq!(read(folder, hard), (64 << 20).to_string());
            let boundless = ResourceLimits { mem_limit_bytes: UNLIMITED, ..allowance(0, 48) };
            memory(version, folder, &boundless, false).unwrap();
            assert_eq!(read(folder, hard), if version == Version::One { "-1" } else { "max" });
        }
        assert_eq!(read(folder, "memory.soft_limit_in_bytes"), (48 << 20).to_string());
    }
}
