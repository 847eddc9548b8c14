//! Orphan cgroups: kills the processes of containers that have lost their runtime directory, as when an operator has
//! emptied the work directory. Nothing else records them, so they would run on beside their replacements.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;

use super::nested::list_children;
use crate::shim::processes;

/// How long killed processes may take to disappear.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Kills the processes in these cgroups and below them, and waits until they are gone. Blocking.
///
/// `cgroup.kill` is not used, because it also reaches other PID namespaces. Agents that run in containers can have the
/// same parent cgroup and the same path as their work directory.
pub(super) fn kill_processes(cgroups: &[PathBuf]) {
    let mut remaining = list_processes(cgroups);
    if remaining.is_empty() {
        return;
    }
    tracing::warn!(
        processes = remaining.len(),
        "killing containers that the work directory has no record of"
    );

    let deadline = Instant::now() + KILL_TIMEOUT;
    while !remaining.is_empty() {
        if Instant::now() > deadline {
            tracing::warn!(?remaining, "failed to kill all processes of the orphan containers");
            return;
        }

        for pid in remaining {
            processes::signal(pid, Signal::SIGKILL);
        }
        std::thread::sleep(POLL_INTERVAL);
        remaining = list_processes(cgroups);
    }
}

fn list_processes(cgroups: &[PathBuf]) -> BTreeSet<i32> {
    let mut pids = BTreeSet::new();
    let mut pending = cgroups.to_vec();
    while let Some(cgroup) = pending.pop() {
        let procs = fs::read_to_string(cgroup.join("cgroup.procs")).unwrap_or_default();
        // Cgroup v2 lists a process of another PID namespace as 0.
        pids.extend(procs.lines().filter_map(|line| line.parse::<i32>().ok()).filter(|pid| *pid != 0));
        pending.extend(list_children(&cgroup));
    }
    pids
}
