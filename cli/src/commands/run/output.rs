//! Output relay of `tepui run`: copies the task's stdout and stderr to this process's while the task runs.

use std::io::{self, Write};
use std::time::Duration;

use bytes::Bytes;
use tepui_sdk::leader_call::LeaderCaller;
use tokio::time::Instant;
use tracing::debug;

use crate::sandbox::{Place, SandboxFile};

/// How long to retry an unresponsive agent for the remaining output.
const REST_LIMIT: Duration = Duration::from_secs(10);

/// Both output files of one task.
#[derive(Debug)]
pub(super) struct Output {
    stdout: SandboxFile,
    stderr: SandboxFile,
}

impl Output {
    pub(super) fn new(masters: &LeaderCaller, place: &Place) -> Self {
        let file = |name| SandboxFile::new(masters, place, name);
        Output { stdout: file("stdout"), stderr: file("stderr") }
    }

    /// Copies all output that is available.
    ///
    /// # Errors
    /// Fails if this process's output is closed. An unresponsive agent is not an error, because it may recover.
    pub(super) async fn copy(&mut self) -> io::Result<Progress> {
        loop {
            let (out, err) = tokio::join!(self.stdout.read(), self.stderr.read());
            let (out, err) = match (out, err) {
                (Ok(out), Ok(err)) => (out, err),
                (out, err) => {
                    // Write what the successful read returned: its offset has advanced, so the data is not read again.
                    let (out, err) = (told(out), told(err));
                    write(&out, &err)?;
                    return Ok(Progress::Silent);
                }
            };
            if out.is_empty() && err.is_empty() {
                return Ok(Progress::UpToDate);
            }
            write(&out, &err)?;
        }
    }

    /// Copies the remaining output after the task has terminated.
    ///
    /// # Errors
    /// Fails if this process's output is closed.
    pub(super) async fn copy_rest(&mut self) -> io::Result<Progress> {
        let deadline = Instant::now() + REST_LIMIT;
        loop {
            let progress = self.copy().await?;
            if progress == Progress::UpToDate || Instant::now() >= deadline {
                return Ok(progress);
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }
}

/// Result of a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    /// All available output has been written.
    UpToDate,
    /// The agent did not respond.
    Silent,
}

fn told(read: anyhow::Result<Bytes>) -> Bytes {
    read.unwrap_or_else(|error| {
        debug!(error = format!("{error:#}"), "failed to read the task's output");
        Bytes::new()
    })
}

fn write(out: &[u8], err: &[u8]) -> io::Result<()> {
    let mut stdout = io::stdout().lock();
    stdout.write_all(out)?;
    stdout.flush()?;
    let mut stderr = io::stderr().lock();
    stderr.write_all(err)?;
    stderr.flush()
}
