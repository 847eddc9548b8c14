//! Signals to a whole container, as operators ask for them. Owns who gets one: the command and what it started, never the
//! supervising process, which has the end to record.

use std::path::Path;

use nix::sys::signal::Signal;

use crate::supervise::{processes, records};

/// Sends a signal to the processes of the container that has this folder. Returns how many there were. Blocking.
pub(crate) fn signal_container(folder: &Path, signal: Signal) -> usize {
    let supervisor = || records::read_started(folder).ok().flatten().filter(|one| processes::is_alive(*one));
    let mut reached = Vec::new();
    // A process may start another one while the list is made: whoever is new the second time is reached, too.
    for _ in 0..2 {
        let Some(started) = supervisor() else { break };
        let below = processes::descendants(started.pid);
        // It may have gone on to another container meanwhile.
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
    fn nobody_is_below_a_process_that_is_not_there() {
        let folder = tempfile::tempdir().unwrap();
        let started = records::Started { pid: i32::MAX, start_time: 1, earlier: None };
        records::write_started(folder.path(), started).unwrap();
        assert_eq!(signal_container(folder.path(), Signal::SIGKILL), 0);
    }
}
