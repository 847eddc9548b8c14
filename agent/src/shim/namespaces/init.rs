//! Init process (PID 1) of a container's PID namespace. It reaps orphans and reports the command's exact wait status.
//! When it exits, the kernel kills all other processes in the namespace, so it outlives the command until they have
//! exited or the shim kills it.
//!
//! Images expect their command to be PID 1. So it passes on the signals that the container sends to it, and
//! `/proc/1/fd/1` and `/proc/1/fd/2` lead to the command's output.

use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::symlink;
use std::{fs, io};

use nix::libc;
use nix::sys::signal::{SigSet, SigmaskHow, Signal, kill};
use nix::sys::signalfd::SignalFd;
use nix::unistd::{ForkResult, Pid, Uid, fork as fork_once, geteuid, getuid, setresuid};
use rustix::io::Errno;
use rustix::process::{WaitOptions, wait};

use super::{NamespaceSetup, SetupStep, StatusPipe, c_path};

/// The command is the first child in its namespace.
const COMMAND_PID: u32 = 2;
const FORWARDED_SIGNALS: [Signal; 7] = [
    Signal::SIGHUP,
    Signal::SIGINT,
    Signal::SIGQUIT,
    Signal::SIGTERM,
    Signal::SIGUSR1,
    Signal::SIGUSR2,
    Signal::SIGWINCH,
];

impl NamespaceSetup {
    /// Covers `/proc/1/fd` below `root` with links to the command's standard streams, which are kept in `dir`.
    ///
    /// Only a process that may trace the init process can use its own links. A confined container must not, because
    /// that process has the agent's privileges, environment and executable.
    pub(super) fn link_init_streams(&mut self, root: &str, dir: &str) -> io::Result<()> {
        fs::create_dir_all(dir)?;
        for fd in 0..=2 {
            match symlink(format!("/proc/{COMMAND_PID}/fd/{fd}"), format!("{dir}/{fd}")) {
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
                _ => {}
            }
        }

        let step = SetupStep::TryBind { from: c_path(dir)?, at: c_path(&format!("{root}/proc/1/fd"))? };
        self.add("link the streams of PID 1".to_owned(), step);
        Ok(())
    }
}

impl StatusPipe {
    /// Returns a file descriptor that becomes readable when the command has exited, if an init process reaps it.
    pub(in crate::shim) fn exit_notifier(&self) -> Option<BorrowedFd<'_>> {
        self.pid_namespace.then(|| self.reader.as_fd())
    }
}

/// Forks and returns only in the child; the parent becomes the init process. Runs between fork and exec.
///
/// `uid` is the command's, if that is not root.
#[expect(unsafe_code, reason = "only fork can put an init process above the command")]
pub(super) fn fork(status_fd: i32, has_image: bool, uid: Option<Uid>) -> io::Result<()> {
    // The kernel drops a signal to PID 1 unless it is blocked, and the command may send one at once.
    let signals: SigSet = FORWARDED_SIGNALS.into_iter().chain([Signal::SIGCHLD]).collect();
    let previous_mask = signals.thread_swap_mask(SigmaskHow::SIG_BLOCK)?;

    // SAFETY: this process is single-threaded, since it has just been forked itself. The child continues as before, and
    // the parent only makes system calls.
    let ForkResult::Parent { child } = unsafe { fork_once() }? else {
        return Ok(previous_mask.thread_set_mask()?);
    };

    close_other_fds(status_fd);
    if !has_image {
        supervise(child, None);
    }

    // A user may signal a process that has its saved UID, but not trace it.
    if let Some(uid) = uid {
        let _cannot_be_signaled = setresuid(getuid(), geteuid(), uid);
    }
    supervise(child, SignalFd::new(&signals).ok().as_ref())
}

/// Reaps children until none is left, and meanwhile forwards `signals` to the command.
#[expect(unsafe_code, reason = "this process must not run code of the shim that it was forked from")]
fn supervise(command: Pid, mut signals: Option<&SignalFd>) -> ! {
    loop {
        match wait(if signals.is_some() { WaitOptions::NOHANG } else { WaitOptions::empty() }) {
            Ok(Some((pid, status))) if pid.as_raw_pid() == command.as_raw() => {
                // SAFETY: writes four bytes from this stack frame to a file descriptor.
                unsafe { libc::write(0, status.as_raw().to_ne_bytes().as_ptr().cast(), 4) };
                // Another process may get its PID.
                signals = None;
            }
            Ok(Some(_)) | Err(Errno::INTR) => {}
            Ok(None) => signals.into_iter().for_each(|signals| forward_next(signals, command)),
            // SAFETY: no child is left. Exits without running the exit handlers inherited from the parent.
            Err(_) => unsafe { libc::_exit(0) },
        }
    }
}

/// Waits for a signal. One from outside the namespace has no sender, and has reached the command by itself.
fn forward_next(signals: &SignalFd, command: Pid) {
    if let Ok(Some(info)) = signals.read_signal()
        && let Ok(signal) = Signal::try_from(info.ssi_signo.cast_signed())
        && signal != Signal::SIGCHLD
        && info.ssi_pid != 0
    {
        let _exited = kill(command, signal);
    }
}

/// Moves `status_fd` to file descriptor 0, and closes all others but standard output and error. Otherwise the shim
/// would wait for this process to get EOF on the pipe that reports a failed exec.
#[expect(unsafe_code, reason = "the file descriptors are owned by the parent and unused here")]
fn close_other_fds(status_fd: i32) {
    // SAFETY: the calls take only integers. This process uses none of these file descriptors from here on.
    unsafe {
        libc::dup2(status_fd, 0);
        if libc::syscall(libc::SYS_close_range, 3, libc::c_uint::MAX, 0) != 0 {
            // Linux before 5.9 has no `close_range`.
            for fd in 3..4096 {
                libc::close(fd);
            }
        }
    }
}
