//! How a supervising process whose command has ended is given the next one. Owns the named pipe in the folder of its container: it can only
//! be opened for writing while somebody listens, so a word never reaches a stranger, as a signal might.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use nix::sys::signalfd::SignalFd;
use nix::sys::stat::Mode;
use nix::unistd::mkfifo;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::OFlags;

const PIPE: &str = "next";
/// What a pipe takes in one piece; no path is longer.
const PATH_BYTES: usize = 4096;

/// How long a supervising process waits for another command.
pub(crate) const WAIT: Duration = Duration::from_secs(2);

/// The listening end. It stays the same when its folder gets the name of another container.
pub(super) struct Next(File);

impl Next {
    /// # Errors
    /// Whatever the operating system refuses.
    pub(super) fn listen(folder: &Path) -> io::Result<Self> {
        // At one that is there, a process may still listen of which the agent has lost track.
        let _none = fs::remove_file(folder.join(PIPE));
        mkfifo(&folder.join(PIPE), Mode::S_IRUSR | Mode::S_IWUSR)?;
        // For writing as well, or it would seem closed ever after the first word.
        open(folder, OFlags::RDWR).map(Self)
    }

    /// Returns the folder of the next container; nothing if none comes in time, the agent is gone, or this process is asked to end.
    pub(super) fn wait(&mut self, signals: &SignalFd) -> Option<PathBuf> {
        let (input, deadline) = (io::stdin(), Instant::now() + WAIT);
        loop {
            let left = Timespec::try_from(deadline.checked_duration_since(Instant::now())?).ok()?;
            let mut ready = [
                PollFd::new(&input, PollFlags::empty()),
                PollFd::new(signals, PollFlags::IN),
                PollFd::new(&self.0, PollFlags::IN),
            ];
            poll(&mut ready, Some(&left)).ok()?;
            match ready.map(|one| !one.revents().is_empty()) {
                [true, _, _] => return None,
                // Before the word: what was meant for the last command must not end the next.
                [_, true, _] => {
                    if signals.read_signal().ok()??.ssi_signo != Signal::SIGCHLD as u32 {
                        return None;
                    }
                }
                [_, _, true] => {
                    let mut path = vec![0; PATH_BYTES];
                    let length = self.0.read(&mut path).ok()?;
                    path.truncate(length);
                    return Some(OsString::from_vec(path).into());
                }
                [false, false, false] => {}
            }
        }
    }
}

/// Tells the process that waits at a folder to supervise the container that is there now. It may be just about to leave.
///
/// # Errors
/// Nobody waits there.
pub(crate) fn tell(folder: &Path) -> io::Result<()> {
    open(folder, OFlags::WRONLY)?.write_all(folder.as_os_str().as_bytes())
}

fn open(folder: &Path, how: OFlags) -> io::Result<File> {
    let flags = how | OFlags::NONBLOCK | OFlags::CLOEXEC;
    Ok(rustix::fs::open(folder.join(PIPE), flags, rustix::fs::Mode::empty())?.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_who_listens_is_told() {
        let folder = tempfile::tempdir().unwrap();
        assert!(tell(folder.path()).is_err());
        let mut lost = Next::listen(folder.path()).unwrap();
        let mut next = Next::listen(folder.path()).unwrap();
        tell(folder.path()).unwrap();
        let mut heard = [0; PATH_BYTES];
        assert!(lost.0.read(&mut heard).is_err());
        let length = next.0.read(&mut heard).unwrap();
        assert_eq!(&heard[..length], folder.path().as_os_str().as_bytes());
    }
}
