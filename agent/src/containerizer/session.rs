//! Interactive I/O of containers: the agent's end of a session's pipes or terminal, and input to a task's terminal,
//! which the task's shim holds.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures::stream::{self, BoxStream, Stream, StreamExt};
use nix::sys::stat::Mode;
use nix::unistd::mkfifo;
use rustix::fs::{OFlags, ResolveFlags, openat2};
use rustix::io::ioctl_fionbio;
use tepui_proto::v1;
use tepui_std_ext::sync::lock;
use tokio::io::AsyncWriteExt;
use tokio::net::unix::pipe;
use tokio::sync::{OwnedMutexGuard, mpsc};
use tokio_util::io::ReaderStream;
use tokio_util::sync::CancellationToken;

use crate::file_lock::FileLock;
use crate::runtime_dir::spec::TerminalSize;
use crate::shim::streams::PIPES;
use crate::shim::terminal::{self, MAX_INPUT_BYTES, TerminalFrame};

/// Maximum number of chunks queued for an attached reader. A reader that falls further behind is disconnected.
const READER_QUEUE_CHUNKS: usize = 256;
const CHUNK_BYTES: usize = 16 << 10;
/// Ctrl-D, which signals EOF on a terminal.
const END_OF_INPUT: &[u8] = b"\x04";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum OutputChunk {
    Stdout(Bytes),
    Stderr(Bytes),
}

/// The agent's end of a session's streams, before the command has opened the other end.
pub(crate) struct SessionStreams {
    input: InputSink,
    output: BoxStream<'static, OutputChunk>,
}

enum InputSink {
    Pipe(pipe::Sender),
    Terminal(pipe::Sender),
    /// FIFO to the shim that holds a task's terminal.
    Task(pipe::Sender),
    Closed,
}

pub(crate) struct Session {
    input: Arc<tokio::sync::Mutex<InputSink>>,
    readers: Mutex<Vec<mpsc::Sender<OutputChunk>>>,
    ended: CancellationToken,
}

/// Exclusive right to write to a container's input.
pub(crate) struct InputWriter {
    input: OwnedMutexGuard<InputSink>,
    /// Excludes the other clients of a task's terminal, each of which opens the FIFO itself.
    _lock: Option<FileLock>,
}

impl SessionStreams {
    /// Creates the FIFOs in a container's runtime directory. Blocking.
    pub(super) fn create_pipes(dir: &Path) -> io::Result<()> {
        PIPES.iter().try_for_each(|name| Ok(mkfifo(&dir.join(name), Mode::S_IRUSR | Mode::S_IWUSR)?))
    }

    /// Opens the FIFOs, before the shim opens the other ends.
    pub(super) fn open_pipes(dir: &Path) -> io::Result<Self> {
        let [input, output, errors] = PIPES.map(|name| dir.join(name));
        // A FIFO without a reader can only be opened for writing in read-write mode.
        let input = pipe::OpenOptions::new().read_write(true).open_sender(input)?;
        let read = |path| pipe::OpenOptions::new().open_receiver(path).map(read_chunks);
        let output = read(output)?.map(OutputChunk::Stdout);
        let errors = read(errors)?.map(OutputChunk::Stderr);
        Ok(Self { input: InputSink::Pipe(input), output: stream::select(output, errors).boxed() })
    }

    /// Opens a pseudoterminal. Also returns the path of the command's end.
    pub(super) fn open_terminal(info: &v1::TtyInfo) -> io::Result<(Self, String)> {
        let (terminal, path) = terminal::open(TerminalSize::of(info))?;
        ioctl_fionbio(&terminal, true)?;

        // Tokio can treat the pty master like a pipe. Reads fail once the other end is closed everywhere.
        let output = read_chunks(pipe::Receiver::from_owned_fd_unchecked(terminal.try_clone()?)?);
        let input = pipe::Sender::from_owned_fd_unchecked(terminal)?;
        Ok((
            Self { input: InputSink::Terminal(input), output: output.map(OutputChunk::Stdout).boxed() },
            path,
        ))
    }
}

/// Returns the chunks of a pipe until EOF or a read error.
fn read_chunks(pipe: pipe::Receiver) -> impl Stream<Item = Bytes> + Send + 'static {
    ReaderStream::with_capacity(pipe, CHUNK_BYTES).filter_map(|chunk| std::future::ready(chunk.ok()))
}

impl Session {
    pub(super) fn new(streams: SessionStreams) -> (Arc<Self>, BoxStream<'static, OutputChunk>) {
        let input = Arc::new(tokio::sync::Mutex::new(streams.input));
        let session = Self { input, readers: Mutex::default(), ended: CancellationToken::new() };
        (Arc::new(session), streams.output)
    }

    /// Forwards the container's output until it ends, with back-pressure from `primary`.
    pub(super) async fn relay(
        &self,
        mut output: BoxStream<'static, OutputChunk>,
        primary: &mpsc::Sender<OutputChunk>,
    ) {
        while let Some(chunk) = output.next().await {
            // Additional readers must not block the container.
            self.readers().retain(|reader| reader.try_send(chunk.clone()).is_ok());
            if primary.send(chunk).await.is_err() {
                return;
            }
        }
    }

    pub(super) fn end(&self) {
        self.ended.cancel();
        self.readers().clear();
    }

    pub(crate) async fn ended(&self) {
        self.ended.cancelled().await;
    }

    /// Attaches an additional reader, which receives the output from now on.
    pub(crate) fn attach_reader(&self) -> mpsc::Receiver<OutputChunk> {
        let (reader, chunks) = mpsc::channel(READER_QUEUE_CHUNKS);
        let mut readers = self.readers();
        // Check under the lock, so that a concurrent `end` cannot miss this reader.
        if !self.ended.is_cancelled() {
            readers.push(reader);
        }
        chunks
    }

    /// Returns the right to write input, unless another client holds it.
    pub(crate) fn lock_input(&self) -> Option<InputWriter> {
        self.input.clone().try_lock_owned().ok().map(|input| InputWriter { input, _lock: None })
    }

    fn readers(&self) -> std::sync::MutexGuard<'_, Vec<mpsc::Sender<OutputChunk>>> {
        // Nothing panics while the lock is held.
        lock(&self.readers)
    }
}

impl InputWriter {
    /// Returns the right to write to a task's terminal through the FIFO `pipe` in `dir`, unless another client holds
    /// it.
    ///
    /// # Errors
    /// The FIFO does not exist or has no reader any more.
    pub(crate) fn for_task(dir: &Path, pipe: &Path) -> io::Result<Option<Self>> {
        let dir = File::open(dir)?;
        // A task of a task group can replace the FIFO with a symlink or a hard link to another user's FIFO.
        let flags = OFlags::WRONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
        let pipe = File::from(openat2(&dir, pipe, flags, rustix::fs::Mode::empty(), resolve)?);
        if pipe.metadata()?.uid() != dir.metadata()?.uid() {
            return Err(ErrorKind::NotFound.into());
        }

        let Some(lock) = FileLock::try_acquire(pipe.try_clone()?)? else { return Ok(None) };

        let input = Arc::new(tokio::sync::Mutex::new(InputSink::Task(pipe::Sender::from_file(pipe)?)));
        Ok(input.try_lock_owned().ok().map(|input| Self { input, _lock: Some(lock) }))
    }

    /// Writes to the container's input; empty `data` means EOF. Waits until the container accepts it.
    ///
    /// # Errors
    /// The container has closed its input.
    pub(crate) async fn write(&mut self, data: &[u8]) -> io::Result<()> {
        match &mut *self.input {
            InputSink::Closed => Ok(()),
            InputSink::Pipe(_) if data.is_empty() => {
                *self.input = InputSink::Closed;
                Ok(())
            }
            InputSink::Terminal(terminal) if data.is_empty() => terminal.write_all(END_OF_INPUT).await,
            InputSink::Pipe(pipe) | InputSink::Terminal(pipe) => pipe.write_all(data).await,
            InputSink::Task(pipe) => {
                let data = if data.is_empty() { END_OF_INPUT } else { data };
                for part in data.chunks(MAX_INPUT_BYTES) {
                    pipe.write_all(&TerminalFrame::Input(part).encode()).await?;
                }
                Ok(())
            }
        }
    }

    /// Sets the terminal's window size. Does nothing for pipes.
    pub(crate) async fn resize(&mut self, size: &v1::tty_info::WindowSize) -> io::Result<()> {
        let size = TerminalSize::new(size);
        match &mut *self.input {
            InputSink::Terminal(terminal) => size.apply(&*terminal),
            InputSink::Task(pipe) => pipe.write_all(&TerminalFrame::Resize(size).encode()).await,
            InputSink::Pipe(_) | InputSink::Closed => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;

    use super::*;

    #[tokio::test]
    async fn a_terminal_is_free_at_once_although_a_child_was_being_spawned() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("input");
        mkfifo(&path, Mode::S_IRWXU).unwrap();
        let _shim = pipe::OpenOptions::new().open_receiver(path).unwrap();
        let attach = || InputWriter::for_task(dir.path(), Path::new("input")).unwrap();

        let writer = attach().unwrap();
        let InputSink::Task(pipe) = &*writer.input else { panic!("not the input of a task") };
        let _copy_in_child = pipe.as_fd().try_clone_to_owned().unwrap();
        assert!(attach().is_none());

        drop(writer);

        assert!(attach().is_some());
    }
}
