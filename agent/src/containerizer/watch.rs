//! Finalizes terminated containers: reads the exit record, and if there is none, kills leftover processes and writes
//! one.

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use tepui_agent_core::{ExceededLimit, Exit, LimitedResource};

use super::lineage::inner_folders;
use crate::gc;
use crate::supervise::records::{self, ExitRecord, Started};
use crate::supervise::{kill_group, processes};

/// Poll interval for a container whose shim is not a child of this agent.
pub(super) const LOOK_INTERVAL: Duration = Duration::from_millis(50);
/// How long killed processes may take to disappear.
const END_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the exit of a container whose shim is gone. If the shim left no record, kills the leftover processes and
/// writes one, so that later calls return the same result. Blocking.
pub(crate) fn conclude(folder: &Path, container_id: &str, what_happened: &str) -> Exit {
    conclude_inner(folder);
    match settle(folder, container_id, what_happened) {
        Ok(record) => exit_of(record),
        Err(error) => Exit::Unknown { message: format!("{what_happened}; {error}") },
    }
}

/// Like `conclude`, for a failed launch: the shim may be hanging, just starting, or not started yet. Blocking.
pub(super) fn break_off(folder: &Path, container_id: &str, what_happened: &str) -> Exit {
    let deadline = Instant::now() + END_TIMEOUT;
    let held = loop {
        match records::try_lock(folder) {
            Ok(Some(held)) => break Some(held),
            Ok(None) if Instant::now() < deadline => {
                if let Ok(Some(started)) = records::read_started(folder) {
                    processes::signal(started.pid, Signal::SIGKILL);
                }
                std::thread::sleep(Duration::from_millis(2));
            }
            Ok(None) | Err(_) => break None,
        }
    };
    // A shim that gets the lock later finds the exit record and starts nothing.
    let exit = conclude(folder, container_id, what_happened);
    drop(held);
    exit
}

/// Finalizes all nested containers of a container whose shim is gone. Blocking.
pub(super) fn conclude_inner(folder: &Path) {
    for inner in inner_folders(folder) {
        // Their shims detect by themselves that the parent has terminated.
        let deadline = Instant::now() + END_TIMEOUT;
        let held = loop {
            match records::try_lock(&inner) {
                Ok(Some(held)) => break Some(held),
                Ok(None) if Instant::now() < deadline => std::thread::sleep(Duration::from_millis(2)),
                Ok(None) | Err(_) => break None,
            }
        };
        let Ok(spec) = records::read_spec(&inner) else { continue };
        conclude(&inner, &spec.container_id, "the parent container has terminated");
        drop(held);
    }
}

fn settle(folder: &Path, container_id: &str, what_happened: &str) -> io::Result<ExitRecord> {
    if let Some(record) = records::read_exit(folder)? {
        return Ok(record);
    }
    let started = records::read_started(folder)?;
    kill_leftovers(folder, container_id, started);
    restart_age(folder);
    let record = ExitRecord::Unseen { message: what_happened.to_owned() };
    records::write_exit(folder, &record)?;
    Ok(record)
}

/// Restarts the garbage collection delay of a sandbox, for a shim that died before doing so. Blocking.
pub(super) fn restart_age(folder: &Path) {
    // Without a spec the sandbox path is unknown, and no sandbox was used.
    if let Ok(spec) = records::read_spec(folder) {
        gc::restart_age(Path::new(&spec.sandbox));
    }
}

/// Kills all processes of a container and waits until they are gone. Blocking.
pub(super) fn kill_leftovers(folder: &Path, container_id: &str, started: Option<Started>) {
    let deadline = Instant::now() + END_TIMEOUT;
    // A process that left the session and cleared its environment can only be found through its cgroup.
    if let Ok(spec) = records::read_spec(folder) {
        kill_group(&spec);
    }
    loop {
        let left = processes::leftovers(container_id, started);
        if left.is_empty() {
            return;
        }
        if Instant::now() > deadline {
            tracing::warn!(container_id, ?left, "failed to kill all processes of a container");
            return;
        }
        for pid in left {
            processes::signal(pid, Signal::SIGKILL);
        }
        std::thread::sleep(Duration::from_millis(5));
    }
}

pub(super) fn exit_of(record: ExitRecord) -> Exit {
    match record {
        ExitRecord::Ended { status, excess: Some(excess), .. } => {
            let of = match excess.port {
                Some(port) => LimitedResource::Port(port),
                None if excess.disk => LimitedResource::Disk,
                None => LimitedResource::Memory,
            };
            let records::Excess { used_bytes, allowed_bytes, .. } = excess;
            Exit::Limited { status, exceeded: ExceededLimit { resource: of, used_bytes, allowed_bytes } }
        }
        ExitRecord::Ended { status, kill_asked, excess: None } => {
            Exit::Status { status, kill_requested: kill_asked }
        }
        ExitRecord::NotStarted { message, .. } => {
            Exit::Unknown { message: format!("command was not started: {message}") }
        }
        ExitRecord::Unseen { message } => Exit::Unknown { message },
    }
}
