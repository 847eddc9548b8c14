//! Raft log store: implements openraft's log storage traits. Entries are readable as soon as they are appended, become
//! durable asynchronously, and are acknowledged in order.
//!
//! Openraft, the replication streams and the state machine share one handle. It caches the latest entries, passes every
//! change to the writer thread, and reads older entries from disk on blocking threads. Votes and entries go through one
//! queue, so changes reach the disk in request order.

#[cfg(test)]
mod crash_tests;
mod disk;
#[cfg(test)]
mod exhaustive_tests;
pub(crate) mod faults;
mod guard;
mod memory;
mod open;
pub(crate) mod pace;
mod redb_disk;
#[cfg(any(test, feature = "simulation"))]
pub(crate) mod simulated;
#[cfg(test)]
mod tests;
mod writer;
#[cfg(test)]
mod writer_tests;

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures::{Stream, StreamExt, stream};
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use tokio::sync::oneshot;

pub(crate) use self::disk::Identity;
use self::disk::{Change, LogDisk, Recovered};
use self::memory::Memory;
pub(crate) use self::open::{open, open_existing};
use self::pace::Pace;
use self::writer::{Done, Job, Request};
use crate::codec::LogIdRecord;
use crate::fatal::Fatal;
use crate::mutants::{self, Mutant};
use crate::types::{LogId, RaftEntry, TypeConfig, Vote};

/// Size of the cache of latest entries, in bytes.
const CACHE_BYTES: usize = 32 << 20;
/// Size limit of one read for replication or apply, in bytes.
const READ_BYTES: usize = 4 << 20;

/// Handle to the log. Clones share state.
#[derive(Clone)]
pub(crate) struct LogStore {
    memory: Arc<Mutex<Memory>>,
    disk: Arc<dyn LogDisk>,
    jobs: Jobs,
    fatal: Fatal,
}

/// Sending end of the writer's queue.
#[derive(Clone)]
enum Jobs {
    Thread(Sender<Job>),
    #[cfg(any(test, feature = "simulation"))]
    Task(tokio::sync::mpsc::UnboundedSender<Job>),
}

impl Jobs {
    /// Returns false if the writer has stopped.
    fn send(&self, job: Job) -> bool {
        match self {
            Jobs::Thread(sender) => sender.send(job).is_ok(),
            #[cfg(any(test, feature = "simulation"))]
            Jobs::Task(sender) => sender.send(job).is_ok(),
        }
    }
}

impl LogStore {
    /// Starts the writer on a disk that has been recovered.
    fn start(disk: Arc<dyn LogDisk>, found: Recovered, name: String, fatal: Fatal) -> io::Result<LogStore> {
        let tail = found.tail;
        let memory = Arc::new(Mutex::new(Memory::new(found, CACHE_BYTES)));
        let (jobs, queue) = std::sync::mpsc::channel();
        writer::start(name, Arc::clone(&disk), Arc::clone(&memory), tail, queue, fatal.clone())?;
        Ok(LogStore { memory, disk, jobs: Jobs::Thread(jobs), fatal })
    }

    pub(crate) fn identity(&self) -> Option<Identity> {
        self.memory().identity.clone()
    }

    /// Returns the ID of the last purged entry.
    pub(crate) fn purged(&self) -> Option<LogId> {
        self.memory().purged.map(LogId::from)
    }

    /// Returns whether no entry and no vote was ever stored.
    pub(crate) fn is_pristine(&self) -> bool {
        let memory = self.memory();
        memory.vote.is_none() && memory.last.is_none()
    }

    /// Removes entries that conflict with the snapshot ending at `covered`: they reach its index but come from earlier
    /// leaders. Such entries exist only after a crash between installing the snapshot and truncating the log.
    pub(crate) async fn give_way(&self, covered: LogIdRecord) -> io::Result<()> {
        let wait = {
            let mut memory = self.memory();
            if memory.last.is_none_or(|last| last >= covered || last.index < covered.index) {
                return Ok(());
            }
            let purged = memory.purged;
            memory.truncate_after(purged);
            let from = memory.end();
            self.request(&mut memory, Change::TruncateFrom(from), Done::Nobody);
            memory.purge(covered);
            self.request_and_wait(&mut memory, Change::PurgeThrough(covered))
        };
        wait.await.unwrap_or_else(|_| Err(closed()))
    }

    /// Makes a new identity durable.
    pub(crate) async fn save_identity(&self, identity: Identity) -> io::Result<()> {
        let wait = {
            let mut memory = self.memory();
            memory.identity = Some(identity.clone());
            self.request_and_wait(&mut memory, Change::Identity(identity))
        };
        wait.await.unwrap_or_else(|_| Err(closed()))
    }

    /// Returns the size of the log files in bytes.
    pub(crate) fn size(&self) -> u64 {
        self.disk.size()
    }

    /// Returns the commit latency tracker, if the backend has one.
    pub(crate) fn pace(&self) -> Option<&Pace> {
        self.disk.pace()
    }

    /// Flushes pending changes and releases the files.
    pub(crate) async fn close(&self) {
        let (answer, wait) = oneshot::channel();
        if self.jobs.send(Job::Close(answer)) {
            // An error means that the writer has already stopped.
            drop(wait.await);
        }
    }

    fn memory(&self) -> MutexGuard<'_, Memory> {
        self.memory.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a change. The caller holds the memory lock, so that the queue has the same order as the in-memory
    /// changes.
    fn request(&self, memory: &mut Memory, change: Change, done: Done) {
        let serial = memory.next_serial();
        self.request_as(memory, serial, change, done);
    }

    fn request_as(&self, memory: &Memory, serial: u64, change: Change, done: Done) {
        let request = Request { serial, change, last: memory.last, done };
        // If the writer has stopped, the request is dropped, and its waiter sees that the log is closed.
        let _: bool = self.jobs.send(Job::Write(request));
    }

    fn request_and_wait(&self, memory: &mut Memory, change: Change) -> oneshot::Receiver<io::Result<()>> {
        let (sender, receiver) = oneshot::channel();
        self.request(memory, change, Done::Waiter(sender));
        receiver
    }

    /// Returns the entries in `range`: at least the first that exists, and further ones up to `max_bytes`.
    async fn read(&self, range: Range<u64>, max_bytes: usize) -> io::Result<Vec<RaftEntry>> {
        loop {
            let (range, first_cached, truncations) = {
                let memory = self.memory();
                let range = range.start.max(memory.start())..range.end.min(memory.end());
                if range.is_empty() {
                    return Ok(Vec::new());
                }
                if range.start >= memory.first_cached() {
                    return Ok(memory.read(range, max_bytes));
                }
                (range, memory.first_cached(), memory.truncations)
            };
            let wanted = range.start..range.end.min(first_cached);
            let disk = Arc::clone(&self.disk);
            let asked = wanted.clone();
            let read = crate::blocking::run(move || disk.read(asked, max_bytes)).await;
            let found = read.unwrap_or_else(|e| Err(io::Error::other(e.to_string())));
            let memory = self.memory();
            if memory.truncations != truncations || memory.start() > range.start {
                // The log changed during the read, so the result may be inconsistent.
                continue;
            }
            let found = found.and_then(|entries| without_gap(entries, wanted.start));
            if let Err(e) = &found {
                self.fatal.report(format!("the log could not be read: {e}"));
            }
            return found;
        }
    }

    /// Returns all entries in `range`.
    async fn read_all(&self, range: Range<u64>) -> io::Result<Vec<RaftEntry>> {
        let mut out = Vec::new();
        let mut next = range.start;
        while next < range.end {
            let mut more = self.read(next..range.end, READ_BYTES).await?;
            let Some(last) = more.last() else { break };
            next = last.log_id.index + 1;
            out.append(&mut more);
        }
        Ok(out)
    }
}

fn without_gap(entries: Vec<RaftEntry>, start: u64) -> io::Result<Vec<RaftEntry>> {
    let indexes = entries.iter().map(|entry| entry.log_id.index);
    let gap =
        (start..).zip(indexes).find(|(expected, found)| expected != found).map(|(expected, _)| expected);
    match gap.or(entries.is_empty().then_some(start)) {
        None => Ok(entries),
        Some(missing) => {
            Err(io::Error::new(io::ErrorKind::InvalidData, format!("log entry {missing} is missing")))
        }
    }
}

fn closed() -> io::Error {
    io::Error::other("the log is closed")
}

fn to_range(bounds: &impl RangeBounds<u64>) -> Range<u64> {
    let start = match bounds.start_bound() {
        Bound::Included(i) => *i,
        Bound::Excluded(i) => i.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match bounds.end_bound() {
        Bound::Included(i) => i.saturating_add(1),
        Bound::Excluded(i) => *i,
        Bound::Unbounded => u64::MAX,
    };
    start..end
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: RB,
    ) -> Result<Vec<RaftEntry>, io::Error> {
        self.read_all(to_range(&range)).await
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.memory().vote.map(Vote::from))
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<RaftEntry>, io::Error> {
        self.read(start..end, READ_BYTES).await
    }

    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = Result<RaftEntry, io::Error>> + Send
    where
        RB: RangeBounds<u64> + Clone + Debug + Send,
    {
        // Read in chunks, so that applying a long log does not hold all of it in memory.
        let pieces = stream::try_unfold((self.clone(), to_range(&range)), |(log, range)| async move {
            let piece = log.read(range.clone(), READ_BYTES).await?;
            let Some(last) = piece.last() else { return Ok::<_, io::Error>(None) };
            let rest = last.log_id.index + 1..range.end;
            Ok(Some((piece, (log, rest))))
        });
        pieces.flat_map(|piece| {
            stream::iter(match piece {
                Ok(entries) => entries.into_iter().map(Ok).collect::<Vec<_>>(),
                Err(e) => vec![Err(e)],
            })
        })
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let memory = self.memory();
        Ok(LogState {
            last_purged_log_id: memory.purged.map(LogId::from),
            last_log_id: memory.last.map(LogId::from),
        })
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let wait = {
            let mut memory = self.memory();
            memory.vote = Some((*vote).into());
            if mutants::on(Mutant::VoteInMemory) {
                return Ok(());
            }
            self.request_and_wait(&mut memory, Change::Vote((*vote).into()))
        };
        wait.await.unwrap_or_else(|_| Err(closed()))
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        // Written lazily: with the next commit, or when the writer is idle.
        self.memory().set_committed(committed.map(Into::into));
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.memory().committed.map(LogId::from))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = RaftEntry> + Send,
        I::IntoIter: Send,
    {
        let entries: Vec<RaftEntry> = entries.into_iter().collect();
        let mut memory = self.memory();
        let serial = memory.next_serial();
        memory.append(&entries, serial);
        self.request_as(&memory, serial, Change::Append(entries), Done::Raft(callback));
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        let mut memory = self.memory();
        memory.truncate_after(last_log_id.map(Into::into));
        let from = memory.end();
        if mutants::on(Mutant::ForgetTruncate) {
            return Ok(());
        }
        self.request(&mut memory, Change::TruncateFrom(from), Done::Nobody);
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        let mut memory = self.memory();
        if memory.purged.is_some_and(|purged| purged.index >= log_id.index) {
            return Ok(());
        }
        memory.purge(log_id.into());
        self.request(&mut memory, Change::PurgeThrough(log_id.into()), Done::Nobody);
        Ok(())
    }
}
