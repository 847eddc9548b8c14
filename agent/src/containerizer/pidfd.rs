//! Waits through a pidfd for any local process to exit, whether or not it is a child.

use std::io;
use std::os::fd::OwnedFd;

use rustix::process::{Pid, PidfdFlags, pidfd_open};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// A pidfd of a process that existed when it was opened.
pub(crate) struct PidFd(AsyncFd<OwnedFd>);

impl PidFd {
    /// Opens a pidfd.
    ///
    /// # Errors
    /// The process does not exist, or the kernel is older than 5.3.
    pub(super) fn open(pid: i32) -> io::Result<Self> {
        let pid = Pid::from_raw(pid).ok_or(io::ErrorKind::InvalidInput)?;
        let descriptor = pidfd_open(pid, PidfdFlags::empty())?;
        #[expect(
            deprecated,
            reason = "unsound only for types that give up their file descriptor; the replacement is unsafe"
        )]
        AsyncFd::with_interest(descriptor, Interest::READABLE).map(Self)
    }

    /// Completes when the process has exited. Does not reap it, so its PID is not reused until its parent does.
    pub(super) async fn exited(&self) {
        // An error would mean that no notification can arrive; callers check the process again anyway.
        let _ready = self.0.readable().await;
    }
}
