//! Interactive I/O of containers: the agent's end of a session's pipes or terminal, and input to a task's terminal,
//! which the task's shim holds.

use std::fs::{File, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use futures::stream::{self, BoxStream, Stream, StreamExt};
use nix::sys::stat::Mode;
use nix::unistd::mkfifo;
use rustix::fs::{OFlags, ResolveFlags, openat2};
use rustix::io::ioctl_fionbio;
use tepui_proto::v1;
use tokio::io::AsyncWriteExt;
use tokio::net::unix::pipe;
use tokio::sync::{OwnedMutexGuard, mpsc};
use tokio_util::io::ReaderStream;
use tokio_util::sync::CancellationToken;

use crate::supervise::streams::PIPES;
use crate::supervise::terminal::{self, Size, TYPED_BYTES_MAX, Told};

/// Maximum number of chunks queued for an attached reader. A reader that falls further behind is disconnected.
const LISTENER_PIECES: usize = 256;
const PIECE_BYTES: usize = 16 << 10;
/// Ctrl-D, which signals EOF on a terminal.
const END_OF_INPUT: &[u8] = b"\x04";

/// A chunk of a container's stdout or stderr.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Piece {
    Output(Bytes),
    Errors(Bytes),
}

/// The agent's end of a session's streams, before the command has opened the other end.
pub(super) struct Line {
    input: Input,
    output: BoxStream<'static, Piece>,
}

enum Input {
    Pipe(pipe::Sender),
    Terminal(pipe::Sender),
    /// FIFO to the shim that holds a task's terminal.
    Task(pipe::Sender),
    Closed,
}

/// An interactive session with a container.
pub(crate) struct Session {
    input: Arc<tokio::sync::Mutex<Input>>,
    listeners: Mutex<Vec<mpsc::Sender<Piece>>>,
    ended: CancellationToken,
}

/// Exclusive right to write to a container's input.
pub(crate) struct Speaker {
    input: OwnedMutexGuard<Input>,
}

impl Line {
    /// Creates the FIFOs in a container's runtime directory. Blocking.
    pub(super) fn make_pipes(folder: &Path) -> io::Result<()> {
        PIPES.iter().try_for_each(|name| Ok(mkfifo(&folder.join(name), Mode::S_IRUSR | Mode::S_IWUSR)?))
    }

    /// Opens the FIFOs, before the shim opens the other ends.
    pub(super) fn pipes(folder: &Path) -> io::Result<Self> {
        let [input, output, errors] = PIPES.map(|name| folder.join(name));
        // A FIFO without a reader can only be opened for writing in read-write mode.
        let input = pipe::OpenOptions::new().read_write(true).open_sender(input)?;
        let read = |path| pipe::OpenOptions::new().open_receiver(path).map(pieces);
        let (output, errors) = (read(output)?.map(Piece::Output), read(errors)?.map(Piece::Errors));
        Ok(Self { input: Input::Pipe(input), output: stream::select(output, errors).boxed() })
    }

    /// Opens a pseudoterminal. Also returns the path of the command's end.
    pub(super) fn terminal(info: &v1::TtyInfo) -> io::Result<(Self, String)> {
        let (terminal, path) = terminal::open(Size::of(info))?;
        ioctl_fionbio(&terminal, true)?;
        // Tokio can treat the pty master like a pipe. Reads fail once the other end is closed everywhere.
        let output = pieces(pipe::Receiver::from_owned_fd_unchecked(terminal.try_clone()?)?);
        let input = pipe::Sender::from_owned_fd_unchecked(terminal)?;
        Ok((Self { input: Input::Terminal(input), output: output.map(Piece::Output).boxed() }, path))
    }
}

/// Returns the chunks of a pipe until EOF or a read error.
fn pieces(pipe: pipe::Receiver) -> impl Stream<Item = Bytes> + Send + 'static {
    ReaderStream::with_capacity(pipe, PIECE_BYTES).filter_map(|piece| std::future::ready(piece.ok()))
}

impl Session {
    pub(super) fn new(line: Line) -> (Arc<Self>, BoxStream<'static, Piece>) {
        let input = Arc::new(tokio::sync::Mutex::new(line.input));
        let session = Self { input, listeners: Mutex::default(), ended: CancellationToken::new() };
        (Arc::new(session), line.output)
    }

    /// Forwards the container's output until it ends, with back-pressure from `first`.
    pub(super) async fn relay(&self, mut output: BoxStream<'static, Piece>, first: &mpsc::Sender<Piece>) {
        while let Some(piece) = output.next().await {
            // Additional readers must not block the container.
            self.listeners().retain(|listener| listener.try_send(piece.clone()).is_ok());
            if first.send(piece).await.is_err() {
                return;
            }
        }
    }

    pub(super) fn end(&self) {
        self.ended.cancel();
        self.listeners().clear();
    }

    /// Completes when the session has ended.
    pub(crate) async fn ended(&self) {
        self.ended.cancelled().await;
    }

    /// Attaches an additional reader, which receives the output from now on.
    pub(crate) fn listen(&self) -> mpsc::Receiver<Piece> {
        let (listener, pieces) = mpsc::channel(LISTENER_PIECES);
        let mut listeners = self.listeners();
        // Check under the lock, so that a concurrent `end` cannot miss this reader.
        if !self.ended.is_cancelled() {
            listeners.push(listener);
        }
        pieces
    }

    /// Returns the right to write input, unless another client holds it.
    pub(crate) fn speak(&self) -> Option<Speaker> {
        self.input.clone().try_lock_owned().ok().map(|input| Speaker { input })
    }

    fn listeners(&self) -> std::sync::MutexGuard<'_, Vec<mpsc::Sender<Piece>>> {
        // Nothing panics while the lock is held.
        self.listeners.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Speaker {
    /// Returns the right to write to a task's terminal through the FIFO `pipe` in `folder`, unless another client holds
    /// it.
    ///
    /// # Errors
    /// The FIFO does not exist or has no reader any more.
    pub(crate) fn at_task(folder: &Path, pipe: &Path) -> io::Result<Option<Self>> {
        let folder = File::open(folder)?;
        // A task of a task group can replace the FIFO with a symlink or a hard link to another user's FIFO.
        let flags = OFlags::WRONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
        let pipe = File::from(openat2(&folder, pipe, flags, rustix::fs::Mode::empty(), resolve)?);
        if pipe.metadata()?.uid() != folder.metadata()?.uid() {
            return Err(ErrorKind::NotFound.into());
        }
        match pipe.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Ok(None),
            Err(TryLockError::Error(error)) => return Err(error),
        }
        let input = Arc::new(tokio::sync::Mutex::new(Input::Task(pipe::Sender::from_file(pipe)?)));
        Ok(input.try_lock_owned().ok().map(|input| Self { input }))
    }

    /// Writes to the container's input; empty `data` means EOF. Waits until the container accepts it.
    ///
    /// # Errors
    /// The container has closed its input.
    pub(crate) async fn say(&mut self, data: &[u8]) -> io::Result<()> {
        match &mut *self.input {
            Input::Closed => Ok(()),
            Input::Pipe(_) if data.is_empty() => {
                *self.input = Input::Closed;
                Ok(())
            }
            Input::Terminal(terminal) if data.is_empty() => terminal.write_all(END_OF_INPUT).await,
            Input::Pipe(pipe) | Input::Terminal(pipe) => pipe.write_all(data).await,
            Input::Task(pipe) => {
                let data = if data.is_empty() { END_OF_INPUT } else { data };
                for part in data.chunks(TYPED_BYTES_MAX) {
                    pipe.write_all(&Told::Typed(part).frame()).await?;
                }
                Ok(())
            }
        }
    }

    /// Sets the terminal's window size. Does nothing for pipes.
    ///
    /// # Errors
    /// Any I/O error.
    pub(crate) async fn resize(&mut self, size: &v1::tty_info::WindowSize) -> io::Result<()> {
        let size = Size::new(size);
        match &mut *self.input {
            Input::Terminal(terminal) => size.give(&*terminal),
            Input::Task(pipe) => pipe.write_all(&Told::Resized(size).frame()).await,
            Input::Pipe(_) | Input::Closed => Ok(()),
        }
    }
}
