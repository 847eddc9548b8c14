//! Pseudoterminals of commands. A task's terminal is held by its shim, so it survives agent restarts.
//!
//! ```text
//! agent ──frames──► FIFO ──► shim ──► terminal ──► command
//!        stdout in the sandbox ◄── all output ───────┘
//! ```
//! Defines the frame format of that FIFO, which agents and shims of different versions share.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use nix::sys::stat::Mode;
use nix::unistd::mkfifo;
use rustix::fs::OFlags;
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{Winsize, tcsetwinsize};
use serde::{Deserialize, Serialize};
use tepui_proto::v1;

/// Name of the input FIFO in a container's runtime directory.
pub(crate) const PIPE: &str = "typed";
/// Frame header: one byte for the type and two for the payload length.
const HEAD_BYTES: usize = 3;
/// Maximum input per frame. Pipe writes are atomic up to 4,096 bytes, so a killed agent never leaves a partial frame.
pub(crate) const TYPED_BYTES_MAX: usize = 4096 - HEAD_BYTES;
const TYPED: u8 = 0;
const RESIZED: u8 = 1;

const PIECE_BYTES: usize = 16 << 10;
const STACK_BYTES: usize = 64 << 10;
/// How long a process outside the container that has the terminal open can delay the task's exit.
const PARTING: Duration = Duration::from_secs(1);

/// Window size in characters; 0 if unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Size {
    pub(crate) rows: u16,
    pub(crate) columns: u16,
}

impl Size {
    pub(crate) fn new(size: &v1::tty_info::WindowSize) -> Self {
        let short = |cells: Option<u32>| u16::try_from(cells.unwrap_or_default()).unwrap_or(u16::MAX);
        Self { rows: short(size.rows), columns: short(size.columns) }
    }

    pub(crate) fn of(info: &v1::TtyInfo) -> Self {
        info.window_size.as_ref().map(Self::new).unwrap_or_default()
    }

    /// Sets the window size of a terminal, which notifies its programs.
    ///
    /// # Errors
    /// Any I/O error.
    pub(crate) fn give(self, terminal: impl AsFd) -> io::Result<()> {
        let size = Winsize { ws_row: self.rows, ws_col: self.columns, ws_xpixel: 0, ws_ypixel: 0 };
        Ok(tcsetwinsize(terminal, size)?)
    }
}

/// Opens a pseudoterminal. Returns its master end and the path of the command's end.
///
/// # Errors
/// Any I/O error.
pub(crate) fn open(size: Size) -> io::Result<(OwnedFd, String)> {
    let terminal = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC)?;
    grantpt(&terminal)?;
    unlockpt(&terminal)?;
    size.give(&terminal)?;
    let path = ptsname(&terminal, Vec::new())?;
    Ok((terminal, path.into_string().map_err(io::Error::other)?))
}

/// Opens the command's end of a terminal without making it this process' controlling terminal.
///
/// # Errors
/// Any I/O error.
pub(super) fn command_end(path: &str) -> io::Result<File> {
    let flags = i32::try_from(OFlags::NOCTTY.bits()).unwrap_or_default();
    OpenOptions::new().read(true).write(true).custom_flags(flags).open(path)
}

/// A frame from the agent to the shim of a task with a terminal.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Told<'a> {
    /// Input, at most [`TYPED_BYTES_MAX`] bytes.
    Typed(&'a [u8]),
    Resized(Size),
}

impl<'a> Told<'a> {
    pub(crate) fn frame(&self) -> Vec<u8> {
        let (kind, body) = match self {
            Self::Typed(data) => (TYPED, data.to_vec()),
            Self::Resized(size) => (RESIZED, [size.rows.to_le_bytes(), size.columns.to_le_bytes()].concat()),
        };
        let length = u16::try_from(body.len()).unwrap_or(u16::MAX);
        let mut frame = vec![kind];
        frame.extend(length.to_le_bytes());
        frame.extend(body);
        frame
    }

    /// Decodes the first frame and returns it with its length, or `None` if it is incomplete. A frame type of a newer
    /// version decodes to an inner `None`.
    fn first(heard: &'a [u8]) -> Option<(Option<Self>, usize)> {
        let (&[kind, low, high], rest) = heard.split_first_chunk::<HEAD_BYTES>()?;
        let length = usize::from(u16::from_le_bytes([low, high]));
        let told = match (kind, rest.get(..length)?) {
            (TYPED, data) => Some(Self::Typed(data)),
            (RESIZED, &[row, rows, column, columns]) => Some(Self::Resized(Size {
                rows: u16::from_le_bytes([row, rows]),
                columns: u16::from_le_bytes([column, columns]),
            })),
            _ => None,
        };
        Some((told, HEAD_BYTES + length))
    }
}

/// The master end of a terminal, held by the shim.
pub(super) struct Held {
    terminal: File,
    /// Kept open, so that output is still read if the command closes and reopens its terminal.
    command_end: File,
    /// Frames from the agent.
    pipe: File,
    /// Receives all output of the command.
    output: File,
}

/// Signals that all output of the command has been copied.
pub(super) struct Silence {
    over: mpsc::Receiver<()>,
    command_end: File,
}

impl Held {
    /// Opens a terminal and creates its input FIFO in the runtime directory. Also returns the path of the command's
    /// end.
    ///
    /// # Errors
    /// Any I/O error.
    pub(super) fn new(folder: &Path, size: Size, output: File) -> io::Result<(Self, String)> {
        let (terminal, path) = open(size)?;
        let command_end = command_end(&path)?;
        let name = folder.join(PIPE);
        mkfifo(&name, Mode::S_IRUSR | Mode::S_IWUSR)?;
        // Open for writing too, so that the shim sees no EOF when an agent closes its end.
        let pipe = OpenOptions::new().read(true).write(true).open(name)?;
        Ok((Self { terminal: terminal.into(), command_end, pipe, output }, path))
    }

    /// Starts the threads that forward input and output.
    ///
    /// # Errors
    /// A thread cannot be spawned.
    pub(super) fn serve(self) -> io::Result<Silence> {
        let Self { terminal, command_end, pipe, output } = self;
        let typed = terminal.try_clone()?;
        let (speaks, over) = mpsc::channel::<()>();
        let write_down = move || {
            write_down(terminal, output);
            drop(speaks);
        };
        thread::Builder::new().stack_size(STACK_BYTES).spawn(write_down)?;
        thread::Builder::new().stack_size(STACK_BYTES).spawn(move || pass_on(pipe, typed))?;
        Ok(Silence { over, command_end })
    }
}

impl Silence {
    /// Waits until all output of the command is in its file. Call this after the command has exited.
    pub(super) fn wait(self) {
        drop(self.command_end);
        let _over = self.over.recv_timeout(PARTING);
    }
}

fn write_down(mut terminal: File, mut output: File) {
    let mut piece = vec![0; PIECE_BYTES];
    loop {
        match terminal.read(&mut piece) {
            // If the disk is full, the output is dropped. The task cannot be notified and is not blocked.
            Ok(count @ 1..) => {
                let _full = output.write_all(&piece[..count]);
            }
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            // The other end is closed everywhere.
            Ok(0) | Err(_) => return,
        }
    }
}

fn pass_on(mut pipe: File, mut terminal: File) {
    let (mut heard, mut piece) = (Vec::new(), vec![0; PIECE_BYTES]);
    loop {
        match pipe.read(&mut piece) {
            Ok(count @ 1..) => heard.extend_from_slice(&piece[..count]),
            Err(error) if error.kind() == ErrorKind::Interrupted => continue,
            Ok(0) | Err(_) => return,
        }
        while let Some((told, length)) = Told::first(&heard) {
            let done = match told {
                Some(Told::Typed(data)) => terminal.write_all(data),
                Some(Told::Resized(size)) => size.give(&terminal),
                None => Ok(()),
            };
            if done.is_err() {
                return;
            }
            heard.drain(..length);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_frames_are_decoded_and_unknown_types_are_skipped() {
        let size = Size { rows: 50, columns: 300 };
        let mut heard = Told::Typed(b"ls\n").frame();
        heard.extend([9, 2, 0, 1, 1]);
        heard.extend(Told::Resized(size).frame());
        assert_eq!(Told::first(&heard[..5]), None);
        let mut found = Vec::new();
        let mut rest = &heard[..];
        while let Some((told, length)) = Told::first(rest) {
            found.push(told);
            rest = &rest[length..];
        }
        assert_eq!(found, [Some(Told::Typed(b"ls\n")), None, Some(Told::Resized(size))]);
        assert!(rest.is_empty());
        assert_eq!(Told::Typed(&[0; TYPED_BYTES_MAX]).frame().len(), 4096);
    }

    #[test]
    fn input_reaches_the_command_and_output_reaches_the_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("stdout");
        let (held, end) = Held::new(folder.path(), Size::default(), File::create(&path).unwrap()).unwrap();
        let mut command = command_end(&end).unwrap();
        let silence = held.serve().unwrap();
        let mut agent = OpenOptions::new().write(true).open(folder.path().join(PIPE)).unwrap();
        agent.write_all(&Told::Typed(b"word\n").frame()).unwrap();
        drop(agent);
        let mut line = [0; 5];
        command.read_exact(&mut line).unwrap();
        assert_eq!(&line, b"word\n");
        command.write_all(b"heard").unwrap();
        drop(command);
        let still_listens = Err(mpsc::RecvTimeoutError::Timeout);
        assert_eq!(silence.over.recv_timeout(Duration::from_millis(100)), still_listens);
        command_end(&end).unwrap().write_all(b" again").unwrap();
        silence.wait();
        // A terminal echoes input and translates `\n` to `\r\n`.
        assert_eq!(std::fs::read_to_string(path).unwrap(), "word\r\nheard again");
    }
}
