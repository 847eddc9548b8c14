//! A task of a task group whose shim is a child process of the executor: waiting for the shim, and killing the task.

use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use nix::sys::signal::Signal;
use tepui_agent_core::Exit;
use tokio::process::{Child, ChildStdin};
use tokio::time::Instant;

use crate::containerizer::conclude;
use crate::supervise::processes::{self, OVERDUE, STOPPED_OVERDUE};
use crate::supervise::records::{self, Kill};

/// The shim of a running task.
pub(super) struct Process {
    child: Child,
    /// The shim's stdin, taken out of `child` because waiting would close it and so kill the task.
    _tie: Option<ChildStdin>,
    records: PathBuf,
    patience: Duration,
}

impl Process {
    pub(super) fn new(mut child: Child, records: &Path) -> Self {
        let tie = child.stdin.take();
        Self { child, _tie: tie, records: records.to_owned(), patience: STOPPED_OVERDUE }
    }

    /// Waits for the task to terminate, and kills a shim that is overdue after `force_at`. Cancel-safe.
    pub(super) async fn ended(&mut self, force_at: Option<Instant>) -> Exit {
        let ended = loop {
            let overdue_at = force_at.and_then(|at| at.checked_add(self.patience));
            tokio::select! {
                ended = self.child.wait() => break ended,
                () = tokio::time::sleep_until(overdue_at.unwrap_or_else(Instant::now)), if overdue_at.is_some() => {}
            }
            let pid = self.child.id().and_then(|pid| i32::try_from(pid).ok());
            let stopped = pid.and_then(processes::stat).is_some_and(|stat| stat.stopped);
            if stopped || self.patience >= OVERDUE {
                break self.child.kill().await.map(|()| ExitStatus::from_raw(Signal::SIGKILL as i32));
            }
            self.patience = OVERDUE;
        };
        let what = ended.map_or_else(|error| error.to_string(), |status| status.to_string());
        let what = format!("the shim exited without writing an exit record ({what})");
        let records = self.records.clone();
        let name = self.records.display().to_string();
        let exit = tokio::task::spawn_blocking(move || conclude(&records, &name, &what)).await;
        exit.unwrap_or_else(|error| Exit::Unknown { message: error.to_string() })
    }

    /// Asks the shim to kill the task with this grace period.
    pub(super) fn kill(&self, grace: Duration) {
        let kill = Kill { grace_ms: u64::try_from(grace.as_millis()).unwrap_or(u64::MAX), excess: None };
        if let Err(error) = records::write_kill(&self.records, kill) {
            tracing::warn!(%error, "failed to write the kill record");
        }
        if let Some(pid) = self.child.id() {
            processes::signal(pid.cast_signed(), Signal::SIGTERM);
        }
    }
}
