//! Waits for the end of a container, and makes sure of it. Owns the reading of exit records.

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use tepui_agent_core::{Bounded, Excess, Exit};

use super::lineage::inner_folders;
use crate::gc;
use crate::supervise::records::{self, ExitRecord, Started};
use crate::supervise::{kill_group, processes};

/// How often a container is looked at whose supervising process is not a child of this agent.
pub(super) const LOOK_INTERVAL: Duration = Duration::from_millis(50);
/// How long killed processes may take to disappear.
const END_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns how a container ended whose supervising process is gone. If that left no record, what it left behind is killed
/// and a record is written in its place, so that the answer is the same ever after. Blocking.
pub(crate) fn conclude(folder: &Path, container_id: &str, what_happened: &str) -> Exit {
    conclude_inner(folder);
    match settle(folder, container_id, what_happened) {
        Ok(record) => exit_of(record),
        Err(error) => Exit::Unknown { message: format!("{what_happened}; {error}") },
    }
}

/// Likewise for a container whose start went wrong: its supervising process may still come, hang, or just begin. Blocking.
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
    // Whoever gets the lock after this finds the record, and starts nothing.
    let exit = conclude(folder, container_id, what_happened);
    drop(held);
    exit
}

/// Makes sure of the end of all containers inside one whose supervising process is gone. Blocking.
pub(super) fn conclude_inner(folder: &Path) {
    for inner in inner_folders(folder) {
        // Their supervising processes see by themselves that the outer one has ended.
        let deadline = Instant::now() + END_TIMEOUT;
        let held = loop {
            match records::try_lock(&inner) {
                Ok(Some(held)) => break Some(held),
                Ok(None) if Instant::now() < deadline => std::thread::sleep(Duration::from_millis(2)),
                Ok(None) | Err(_) => break None,
            }
        };
        let Ok(spec) = records::read_spec(&inner) else { continue };
        conclude(&inner, &spec.container_id, "the container around it has ended");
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

/// Lets a sandbox be kept from now on: its supervising process was gone before it could do so. Blocking.
pub(super) fn restart_age(folder: &Path) {
    // Without a specification there is no sandbox that could be named, and none that was used.
    if let Ok(spec) = records::read_spec(folder) {
        gc::restart_age(Path::new(&spec.sandbox));
    }
}

/// Kills everything that belongs to a container and waits until it is gone. Blocking.
pub(super) fn kill_leftovers(folder: &Path, container_id: &str, started: Option<Started>) {
    let deadline = Instant::now() + END_TIMEOUT;
    // Who has left its session and has no environment any more is found by its group alone.
    if let Ok(spec) = records::read_spec(folder) {
        kill_group(&spec);
    }
    loop {
        let left = processes::leftovers(container_id, started);
        if left.is_empty() {
            return;
        }
        if Instant::now() > deadline {
            tracing::warn!(container_id, ?left, "processes of a container cannot be killed");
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
                Some(port) => Bounded::Port(port),
                None if excess.disk => Bounded::Disk,
                None => Bounded::Memory,
            };
            let records::Excess { used_bytes, allowed_bytes, .. } = excess;
            Exit::Limited { status, excess: Excess { of, used_bytes, allowed_bytes } }
        }
        ExitRecord::Ended { status, kill_asked, excess: None } => Exit::Status { status, kill_asked },
        ExitRecord::NotStarted { message, .. } => {
            Exit::Unknown { message: format!("command was not started: {message}") }
        }
        ExitRecord::Unseen { message } => Exit::Unknown { message },
    }
}
