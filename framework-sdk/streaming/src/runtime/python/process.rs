//! One Python child process. Its standard input is a socket that carries a line each way for every request, and
//! whatever it prints goes to this process's standard error.

use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;

use crate::language::job::PythonModule;

const WORKER_SCRIPT: &str = include_str!("worker.py");
/// Takes the script from the environment, which keeps it out of process lists. Files in the working directory must not
/// replace the modules that it imports.
const BOOTSTRAP: &str =
    "import os, sys; sys.path = list(filter(None, sys.path)); exec(os.environ.pop('TEPUI_PYTHON_WORKER'))";
const VERSION_CHECK: &str = "import sys; sys.exit(sys.version_info < (3, 8))";

/// Covers the calls before the last one of a response; see `MAX_RESPONSE_SECONDS` in the script.
const RESPONSE_MARGIN: Duration = Duration::from_millis(500);
/// How long a child may take to run its exit handlers or to print its stack.
const EXIT_TIMEOUT: Duration = Duration::from_millis(500);
const MAX_RESPONSE_BYTES: u64 = 256 << 20;
const READ_BUFFER_BYTES: usize = 64 << 10;

/// Why a child has not responded. None of these makes a record bad.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PythonError {
    #[error("cannot run `{interpreter}`: {error}; install it, or set `python.interpreter`")]
    Spawn { interpreter: String, error: io::Error },
    #[error("`{0}` is not Python 3.8 or later; set `python.interpreter`")]
    Version(String),
    #[error("failed to load {file}: {reason}")]
    Load { file: String, reason: String },
    #[error("the Python process exited ({0}); see the log for its output")]
    Exited(ExitStatus),
    #[error("Python did not return within {0:?}; see the log for its stack, or raise `python.timeout`")]
    Timeout(Duration),
    #[error("the function returned more than {} MiB at once", MAX_RESPONSE_BYTES >> 20)]
    TooLarge,
    #[error("the Python process sent an invalid response")]
    InvalidResponse,
    #[error("failed to communicate with the Python process: {0}")]
    Channel(#[from] io::Error),
}

impl PythonError {
    /// Returns whether the interpreter or the file is at fault, whatever the records are.
    pub(crate) fn is_from_setup(&self) -> bool {
        matches!(self, Self::Spawn { .. } | Self::Version(_) | Self::Load { .. })
    }
}

/// Checks that this host has the interpreter, without running the user's code. Blocking.
pub(crate) fn check_interpreter(module: &PythonModule) -> Result<(), PythonError> {
    let interpreter = module.interpreter.clone();
    let mut command = Command::new(&interpreter);
    match command.args(["-S", "-c", VERSION_CHECK]).stdin(Stdio::null()).stdout(Stdio::null()).status() {
        Ok(status) if status.success() => Ok(()),
        Ok(_) => Err(PythonError::Version(interpreter)),
        Err(error) => Err(PythonError::Spawn { interpreter, error }),
    }
}

/// A running child. Dropping it terminates the child and the processes that it has started.
pub(super) struct PythonProcess {
    child: Child,
    channel: BufReader<UnixStream>,
    /// Set once the child is reaped, after which its process ID may be reused.
    exit_status: Option<ExitStatus>,
}

impl PythonProcess {
    pub(super) fn spawn(module: &PythonModule) -> Result<Self, PythonError> {
        let (own_end, child_end) = UnixStream::pair()?;
        let child = Command::new(&module.interpreter)
            .args(["-B", "-c", BOOTSTRAP])
            .arg(&module.path)
            .env("TEPUI_PYTHON_WORKER", WORKER_SCRIPT)
            // `hash()`, the order of a set and the encoding of files must be the same in every attempt at a slot.
            // Before Python 3.12, the seed does not cover `None`; see `replace_none` in the script.
            .envs([("PYTHONHASHSEED", "0"), ("PYTHONUTF8", "1")])
            .stdin(OwnedFd::from(child_end))
            // Standard output may be the job's sink.
            .stdout(io::stderr())
            // Ctrl-C is for the local run, which must not see a crash first.
            .process_group(0)
            .spawn()
            .map_err(|error| PythonError::Spawn { interpreter: module.interpreter.clone(), error })?;

        Ok(Self { child, channel: BufReader::with_capacity(READ_BUFFER_BYTES, own_end), exit_status: None })
    }

    /// Sends a line and returns the response. After an error, the process is of no further use.
    pub(super) fn exchange(&mut self, request: &str, timeout: Duration) -> Result<String, PythonError> {
        let mut socket = self.channel.get_ref();
        socket.set_write_timeout(Some(timeout + RESPONSE_MARGIN))?;
        socket.set_read_timeout(Some(timeout + RESPONSE_MARGIN))?;

        let mut response = String::new();
        let sent = socket.write_all(request.as_bytes());
        match sent.and_then(|()| (&mut self.channel).take(MAX_RESPONSE_BYTES).read_line(&mut response)) {
            Ok(_) if response.ends_with('\n') => Ok(response),
            Ok(bytes) if bytes as u64 == MAX_RESPONSE_BYTES => Err(PythonError::TooLarge),
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                // The child prints its stack, and exits.
                let _ = kill(self.pid(), Signal::SIGUSR1);
                Err(PythonError::Timeout(timeout))
            }
            Ok(_) | Err(_) => Err(PythonError::Exited(self.terminate()?)),
        }
    }

    fn terminate(&mut self) -> io::Result<ExitStatus> {
        if let Some(status) = self.exit_status {
            return Ok(status);
        }

        // The child exits at the end of its requests, which closes the socket.
        let socket = self.channel.get_ref();
        if socket.shutdown(Shutdown::Write).and_then(|()| socket.set_read_timeout(Some(EXIT_TIMEOUT))).is_ok()
        {
            let _ = self.channel.fill_buf();
        }

        let _ = killpg(self.pid(), Signal::SIGKILL);
        self.child.kill()?;
        let status = self.child.wait()?;
        self.exit_status = Some(status);
        Ok(status)
    }

    fn pid(&self) -> Pid {
        Pid::from_raw(self.child.id().cast_signed())
    }
}

impl Drop for PythonProcess {
    fn drop(&mut self) {
        if let Err(error) = self.terminate() {
            tracing::warn!(%error, "failed to terminate a Python process");
        }
    }
}
