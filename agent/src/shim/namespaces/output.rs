//! Output relay of a Docker container. Images expect pipes as their standard streams: with the sandbox's files instead,
//! `echo > /dev/stderr` would truncate the log, and would fail after a change of user.

use std::fs::{File, Permissions};
use std::io::{self, PipeReader, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

/// Bounds the wait for a pipe that a process outside the container still holds.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
const BUFFER_BYTES: usize = 32 << 10;

/// Copies a pipe to a file. Dropping it waits for the rest of the output.
pub(in crate::shim) struct OutputRelay(mpsc::Receiver<()>);

impl OutputRelay {
    /// Replaces `stream` with a pipe that leads to it.
    pub(in crate::shim) fn start(stream: &mut File) -> io::Result<Self> {
        let (reader, writer) = io::pipe()?;
        let file = std::mem::replace(stream, OwnedFd::from(writer).into());
        stream.set_permissions(Permissions::from_mode(0o666))?;

        let (running, finished) = mpsc::channel();
        thread::Builder::new().spawn(move || {
            copy(reader, file);
            drop(running);
        })?;
        Ok(Self(finished))
    }
}

impl Drop for OutputRelay {
    fn drop(&mut self) {
        let _disconnected = self.0.recv_timeout(DRAIN_TIMEOUT);
    }
}

fn copy(mut reader: PipeReader, mut file: File) {
    let mut buffer = [0; BUFFER_BYTES];
    while let Ok(length @ 1..) = reader.read(&mut buffer) {
        // A full disk must not block or kill the container.
        let _lost = file.write_all(&buffer[..length]);
    }
}
