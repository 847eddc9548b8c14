//! Log writer thread with group commit: commits all queued changes together, then acknowledges them in order.
//!
//! Errors are permanent: after a failed commit nothing more is written, and every later request gets the same error.
//! The writer has its own thread because commits block.

use std::sync::mpsc::{Receiver, RecvTimeoutError, TryRecvError};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{io, thread};

use openraft::storage::IOFlushed;
use tokio::sync::oneshot;

use super::disk::{Change, Commit, LogDisk, Tail};
use super::memory::Memory;
use crate::codec::{LogIdRecord, entry_weight};
use crate::fatal::Fatal;
use crate::priority;
use crate::types::TypeConfig;

/// Maximum number of changes in one commit.
const MAX_CHANGES: usize = 4096;
/// Size in bytes at which a commit takes no further changes.
const MAX_BYTES: usize = 8 << 20;
/// Idle time after which an advanced commit index is written on its own.
const IDLE: Duration = Duration::from_secs(1);

/// Completion notification of a write.
pub(super) enum Done {
    Nobody,
    Raft(IOFlushed<TypeConfig>),
    Waiter(oneshot::Sender<io::Result<()>>),
}

impl Done {
    fn tell(self, result: io::Result<()>) {
        match self {
            Done::Nobody => {}
            Done::Raft(callback) => callback.io_completed(result),
            // The waiter may have been dropped.
            Done::Waiter(sender) => drop(sender.send(result)),
        }
    }
}

/// A queued change.
pub(super) struct Request {
    /// Sequence number of the request.
    pub(super) serial: u64,
    pub(super) change: Change,
    /// End of the log after this change.
    pub(super) last: Option<LogIdRecord>,
    pub(super) done: Done,
}

pub(super) enum Job {
    Write(Request),
    /// Flushes pending changes, releases the files, replies and stops.
    Close(oneshot::Sender<()>),
}

/// Starts the writer thread. It exits on `Job::Close` or when the log store is dropped.
pub(super) fn start(
    name: String,
    disk: Arc<dyn LogDisk>,
    memory: Arc<Mutex<Memory>>,
    tail: Tail,
    jobs: Receiver<Job>,
    fatal: Fatal,
) -> io::Result<()> {
    let mut writer = Writer::new(disk, memory, tail, fatal);
    // The thread is not joined: a close is confirmed over a channel, and process exit needs no cleanup.
    thread::Builder::new()
        .name(name)
        .spawn(move || {
            priority::raise();
            writer.run(&jobs);
        })
        .map(drop)
}

/// Result of a commit, with the waiters to notify.
pub(super) struct Committed {
    serial: Option<u64>,
    waiting: Vec<Done>,
    result: Result<(), String>,
}

pub(super) struct Writer {
    disk: Arc<dyn LogDisk>,
    memory: Arc<Mutex<Memory>>,
    tail: Tail,
    fatal: Fatal,
    broken: Option<String>,
}

impl Writer {
    pub(super) fn new(
        disk: Arc<dyn LogDisk>,
        memory: Arc<Mutex<Memory>>,
        tail: Tail,
        fatal: Fatal,
    ) -> Writer {
        Writer { disk, memory, tail, fatal, broken: None }
    }

    fn run(&mut self, jobs: &Receiver<Job>) {
        let mut close = None;
        while close.is_none() {
            let mut batch = Vec::new();
            match jobs.recv_timeout(IDLE) {
                Ok(Job::Write(request)) => batch.push(request),
                Ok(Job::Close(answer)) => close = Some(answer),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => break,
            }
            let mut bytes = batch.iter().map(weight).sum::<usize>();
            while close.is_none() && !batch.is_empty() && batch.len() < MAX_CHANGES && bytes < MAX_BYTES {
                match jobs.try_recv() {
                    Ok(Job::Write(request)) => {
                        bytes += weight(&request);
                        batch.push(request);
                    }
                    Ok(Job::Close(answer)) => close = Some(answer),
                    Err(TryRecvError::Empty | TryRecvError::Disconnected) => break,
                }
            }
            self.write(batch);
        }
        self.write(Vec::new());
        self.disk.close();
        if let Some(answer) = close {
            // The caller may have stopped waiting.
            let _ = answer.send(());
        }
    }

    fn write(&mut self, batch: Vec<Request>) {
        if let Some(open) = self.begin(batch) {
            self.tell(open);
        }
    }

    /// Commits a batch and returns the result with its waiters, or `None` if there is nothing to write.
    pub(super) fn begin(&mut self, batch: Vec<Request>) -> Option<Committed> {
        let last = batch.last().map_or(self.tail.last, |r| r.last);
        let committed = lock(&self.memory).take_unwritten_committed(last);
        if batch.is_empty() && committed.is_none() {
            return None;
        }
        let serial = batch.last().map(|r| r.serial);
        let mut changes = Vec::with_capacity(batch.len() + 1);
        let mut waiting = Vec::with_capacity(batch.len());
        for request in batch {
            changes.push(request.change);
            waiting.push(request.done);
        }
        changes.extend(committed.map(Change::Committed));
        let result = self.commit(Commit { changes, tail: Tail { serial: self.tail.serial + 1, last } });
        Some(Committed { serial, waiting, result })
    }

    pub(super) fn tell(&self, done: Committed) {
        let Committed { serial, waiting, result } = done;
        if let (Ok(()), Some(serial)) = (&result, serial) {
            lock(&self.memory).written(serial);
        }
        for done in waiting {
            done.tell(match &result {
                Ok(()) => Ok(()),
                Err(text) => Err(io::Error::other(text.clone())),
            });
        }
    }

    fn commit(&mut self, commit: Commit) -> Result<(), String> {
        if let Some(text) = &self.broken {
            return Err(text.clone());
        }
        match self.disk.commit(&commit) {
            Ok(()) => {
                self.tail = commit.tail;
                Ok(())
            }
            Err(e) => {
                // Never retry: after a failed fsync the disk contents are unknown.
                let text = format!("the log could not be written: {e}");
                self.fatal.report(text.clone());
                self.broken = Some(text.clone());
                Err(text)
            }
        }
    }
}

fn weight(request: &Request) -> usize {
    match &request.change {
        Change::Append(entries) => entries.iter().map(entry_weight).sum(),
        _ => 64,
    }
}

fn lock(memory: &Mutex<Memory>) -> std::sync::MutexGuard<'_, Memory> {
    memory.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
