//! Sends an operator's signal to a whole container: to the command and its descendants, but never to the shim, which
//! must record the exit.

use std::path::Path;

use nix::sys::signal::Signal;

use crate::supervise::{processes, records};

/// Signals the processes of the container with this runtime directory. Returns their number. Blocking.
pub(crate) fn signal_container(folder: &Path, signal: Signal) -> usize {
    let supervisor = || records::read_started(folder).ok().flatten().filter(|one| processes::is_alive(*one));
    let mut reached = Vec::new();
    // A process may fork while the list is being built, so a second pass signals the new ones.
    for _ in 0..2 {
        let Some(started) = supervisor() else { break };
        let below = processes::descendants(started.pid);
        // The shim may have been reused for another container meanwhile.
        if supervisor().is_none() {
            break;
        }
        for pid in below {
            if !reached.contains(&pid) {
                processes::signal(pid, signal);
                reached.push(pid);
            }
        }
    }
    reached.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_process_is_signalled_if_the_shim_is_gone() {
        let folder = tempfile::tempdir().unwrap();
        let started = records::Started { pid: i32::MAX, start_time: 1, earlier: None };
        records::write_started(folder.path(), started).unwrap();
        assert_eq!(signal_container(folder.path(), Signal::SIGKILL), 0);
    }
}
