//! Prerequisites of tests. A test leaves out a check only if [`require`] returns false, so no skip goes unreported.

use std::os::unix::fs::MetadataExt;
use std::process::Command;
use std::{env, fs};

use crate::{find_postgres_dir, find_program, hosts, skips};

/// Something that a test needs besides Rust.
#[derive(Clone, Copy, Debug)]
pub enum Prerequisite<'a> {
    Root,
    /// A program, by name or absolute path.
    Program(&'a str),
    /// `python3`, which also runs the recount.
    Python,
    /// The right to create namespaces, and these programs.
    Containers(&'a [&'a str]),
    SeparateHosts,
    /// Separate hosts with file systems of their own.
    Drives,
    /// Drives, packet filters and wrong clocks.
    BrokenHosts,
    Postgres,
    /// Spark and Flink, in `TEPUI_ENGINES_DIR`.
    Engines,
    /// Something that the test has probed itself. `what` completes the sentence "the test needs …".
    Probed {
        what: &'a str,
        is_met: bool,
    },
}

/// Returns whether the prerequisite is met. Otherwise reports a skip, and the caller leaves out what depends on it.
///
/// # Panics
/// It is not met, although `TEPUI_NO_SKIPS` is set.
#[must_use]
pub fn require(prerequisite: Prerequisite<'_>) -> bool {
    let is_met = prerequisite.is_met();
    if !is_met {
        skips::report(&prerequisite.describe());
    }
    is_met
}

/// Passes the result of a lookup through [`require`].
#[must_use]
pub fn require_found<T>(what: &str, found: Option<T>) -> Option<T> {
    if require(Prerequisite::Probed { what, is_met: found.is_some() }) { found } else { None }
}

impl Prerequisite<'_> {
    fn is_met(self) -> bool {
        match self {
            Self::Root => is_root(),
            Self::Program(name) => find_program(name).is_some(),
            Self::Python => find_program("python3").is_some(),
            Self::Containers(programs) => {
                programs.iter().all(|name| find_program(name).is_some()) && can_create_namespaces()
            }
            Self::SeparateHosts => hosts::is_supported(),
            Self::Drives => hosts::is_supported() && hosts::supports_drives(),
            Self::BrokenHosts => Self::Drives.is_met() && hosts::supports_impairments(),
            Self::Postgres => find_postgres_dir().is_some(),
            Self::Engines => env::var_os("TEPUI_ENGINES_DIR").is_some(),
            Self::Probed { is_met, .. } => is_met,
        }
    }

    fn describe(self) -> String {
        match self {
            Self::Root => "root".to_owned(),
            Self::Program(what) | Self::Probed { what, .. } => what.to_owned(),
            Self::Python => "python3".to_owned(),
            Self::Containers(programs) => {
                let missing = programs.iter().copied().find(|name| find_program(name).is_none());
                let missing = missing.unwrap_or("root with the right to create namespaces");
                format!("{missing} (.ci/containers)")
            }
            Self::SeparateHosts => "root, namespaces, util-linux and iproute2 (.ci/hosts)".to_owned(),
            Self::Drives => "separate hosts, loop devices, ext4, XFS and Perl (.ci/hosts)".to_owned(),
            Self::BrokenHosts => "drives, nftables, cc, curl and python3 (.ci/hosts)".to_owned(),
            Self::Postgres => "PostgreSQL (.ci/postgres)".to_owned(),
            Self::Engines => "Spark and Flink in TEPUI_ENGINES_DIR (.ci/engines)".to_owned(),
        }
    }
}

fn is_root() -> bool {
    // The directory of a process belongs to its effective user.
    fs::metadata("/proc/self").unwrap().uid() == 0
}

fn can_create_namespaces() -> bool {
    let probe = Command::new("unshare").args(["-m", "-n", "true"]).output();
    probe.is_ok_and(|output| output.status.success())
}
