//! Joins the namespaces of a running container, for a check of its task or for a nested container.

use std::fs::{self, File};
use std::io;

use nix::sched::{CloneFlags, setns};

use super::View;

/// The open namespaces of a running container.
pub(crate) struct Joined {
    mounts: File,
    names: File,
    processes: Option<File>,
}

impl View {
    /// Opens the namespaces of this shim's child.
    ///
    /// # Errors
    /// The container has no running process.
    pub(crate) fn join(&self, supervisor: i32) -> io::Result<Joined> {
        let children = fs::read_to_string(format!("/proc/{supervisor}/task/{supervisor}/children"))?;
        let gone = || io::Error::other("the container has terminated");
        let inside = children.split_whitespace().next().ok_or_else(gone)?;
        let open = |name: &str| File::open(format!("/proc/{inside}/ns/{name}"));
        let processes = if self.own_processes { Some(open("pid_for_children")?) } else { None };
        Ok(Joined { mounts: open("mnt")?, names: open("uts")?, processes })
    }
}

impl Joined {
    /// Makes the next child start in the container's PID namespace. Returns the previous namespace, for restoring it.
    ///
    /// # Errors
    /// This process lacks the privileges.
    pub(crate) fn join_processes(&self) -> io::Result<Option<File>> {
        let Some(processes) = &self.processes else { return Ok(None) };
        let own = File::open("/proc/self/ns/pid")?;
        setns(processes, CloneFlags::CLONE_NEWPID)?;
        Ok(Some(own))
    }

    /// Enters the UTS and mount namespaces. Makes only system calls. Only for single-threaded processes.
    ///
    /// # Errors
    /// This process lacks the privileges.
    pub(crate) fn enter(&self) -> io::Result<()> {
        setns(&self.names, CloneFlags::CLONE_NEWUTS)?;
        Ok(setns(&self.mounts, CloneFlags::CLONE_NEWNS)?)
    }
}
