//! Log backend of a running replica: the database, the journal in front of it, and the guard file. Also measures commit
//! latency.
//!
//! A transaction writes at least eight pages, and a small commit to the journal one. A commit that the journal does not
//! take goes to the database, in one transaction with all journaled commits. In both cases the guard file comes last.
//!
//! Releases before 0.4.0 read only the database. So the journal is off until the application allows it, and is emptied
//! and removed on close.

use std::ops::Range;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, io};

use tepui_std_ext::fs::sync_parent_dir;
use tepui_std_ext::sync::lock;

use super::disk::{Commit, Corruption, LogDisk, RecoveredLog};
use super::faults::FaultInjector;
use super::file::LogFile;
use super::guard::GuardFile;
use super::journal::Journal;
use super::latency::LatencyTracker;
use super::redb_disk::RedbDisk;
use crate::codec::entry_weight;
use crate::types::RaftEntry;

/// 1 MiB, which bounds the transaction that empties the journal.
pub(super) const JOURNAL_PAGES: usize = 256;
/// Number of commits between attempts to create the journal, for example on a full disk.
const CREATE_RETRY_COMMITS: u64 = 1024;

pub(super) struct JournaledDisk {
    database: RedbDisk,
    guard: GuardFile,
    journal_path: PathBuf,
    is_journal_allowed: AtomicBool,
    journal: Mutex<JournalState>,
    /// The commits that only the journal has. Never locked during I/O, so that a slow sync delays no reader.
    journaled: Mutex<Vec<Commit>>,
    latency: LatencyTracker,
    faults: FaultInjector,
}

enum JournalState {
    /// The file is created once that is allowed, but not before the commit with this serial.
    Absent {
        until_serial: u64,
    },
    Open(Journal),
    /// The log has failed or is closed, and nothing more is written.
    Stopped,
}

impl JournaledDisk {
    /// The database must have all commits, and there must be no file at `journal_path`.
    pub(super) fn new(
        database: RedbDisk,
        guard: GuardFile,
        journal_path: PathBuf,
        faults: FaultInjector,
    ) -> JournaledDisk {
        database.set_waits_for_space(true);
        JournaledDisk {
            database,
            guard,
            journal_path,
            is_journal_allowed: AtomicBool::new(false),
            journal: Mutex::new(JournalState::Absent { until_serial: 0 }),
            journaled: Mutex::default(),
            latency: LatencyTracker::new(),
            faults,
        }
    }

    #[cfg(test)]
    pub(super) fn set_journal(&self, journal: Journal) {
        *lock(&self.journal) = JournalState::Open(journal);
    }

    fn write(&self, state: &mut JournalState, commit: &Commit) -> io::Result<()> {
        self.faults.before_sync()?;
        self.create_journal_if_due(state, commit.tail.serial);

        match state {
            JournalState::Absent { .. } => self.database.commit(commit)?,
            JournalState::Open(journal) => {
                if journal.try_append(commit)? {
                    lock(&self.journaled).push(commit.clone());
                } else {
                    self.checkpoint(Some(commit))?;
                    journal.rewind();
                }
            }
            JournalState::Stopped => return Err(super::closed_error()),
        }

        // The guard follows the commit: at the next start, a guard that is ahead of the log means lost commits.
        self.guard.write(commit.tail)
    }

    fn create_journal_if_due(&self, state: &mut JournalState, serial: u64) {
        let is_due = matches!(*state, JournalState::Absent { until_serial } if until_serial <= serial);
        if !is_due || !self.is_journal_allowed.load(Ordering::Relaxed) {
            return;
        }

        // The database may have free pages, so the commit does not wait until a journal fits.
        self.database.set_waits_for_space(false);
        let created = self.create_journal();
        self.database.set_waits_for_space(true);

        *state = match created {
            Ok(journal) => JournalState::Open(journal),
            Err(error) => {
                tracing::warn!(%error, "failed to create the journal of the log; commits bypass it for now");
                // This only frees space: the file holds no commit.
                drop(fs::remove_file(&self.journal_path));
                JournalState::Absent { until_serial: serial + CREATE_RETRY_COMMITS }
            }
        };
    }

    fn create_journal(&self) -> io::Result<Journal> {
        let file = LogFile::open(&self.journal_path, self.database.waits_for_space());
        let journal = Journal::format(file.map_err(|e| io::Error::other(e.to_string()))?, JOURNAL_PAGES)?;
        sync_parent_dir(&self.journal_path)?;
        Ok(journal)
    }

    /// Writes the journaled commits and `next` to the database, in one transaction.
    fn checkpoint(&self, next: Option<&Commit>) -> io::Result<()> {
        let mut commits = lock(&self.journaled).clone();
        commits.extend(next.cloned());
        if let Some(merged) = Commit::merge(commits) {
            self.database.commit(&merged)?;
        }

        // Only now, so that a reader that misses an entry here finds it in the database.
        lock(&self.journaled).clear();
        Ok(())
    }

    /// Returns nothing unless the first entry of `range` is journaled.
    fn read_journaled(&self, range: Range<u64>, max_bytes: usize) -> Vec<RaftEntry> {
        let commits = lock(&self.journaled);
        let journaled = commits.iter().flat_map(|commit| commit.entries());

        let mut entries = Vec::new();
        let mut bytes = 0;
        for entry in journaled.skip_while(|entry| entry.log_id.index != range.start) {
            bytes += entry_weight(entry);
            if entry.log_id.index >= range.end || (bytes > max_bytes && !entries.is_empty()) {
                break;
            }
            entries.push(entry.clone());
        }
        entries
    }
}

impl LogDisk for JournaledDisk {
    /// Must precede the first commit. An earlier process's journal was replayed when the log was opened.
    fn recover(&self, recent_bytes: usize) -> Result<RecoveredLog, Corruption> {
        self.database.recover(recent_bytes)
    }

    fn commit(&self, commit: &Commit) -> io::Result<()> {
        let _timer = self.latency.start_timer();
        let mut state = lock(&self.journal);
        let written = self.write(&mut state, commit);
        if written.is_err() {
            *state = JournalState::Stopped;
        }
        written
    }

    fn read(&self, range: Range<u64>, max_bytes: usize) -> io::Result<Vec<RaftEntry>> {
        let journaled = self.read_journaled(range.clone(), max_bytes);
        if journaled.is_empty() { self.database.read(range, max_bytes) } else { Ok(journaled) }
    }

    fn allow_journal(&self) {
        self.is_journal_allowed.store(true, Ordering::Relaxed);
    }

    fn size(&self) -> u64 {
        self.database.size() + fs::metadata(&self.journal_path).map_or(0, |metadata| metadata.len())
    }

    fn latency(&self) -> Option<&LatencyTracker> {
        Some(&self.latency)
    }

    fn close(&self) {
        self.database.set_waits_for_space(false);
        let state = std::mem::replace(&mut *lock(&self.journal), JournalState::Stopped);
        if matches!(state, JournalState::Open(_))
            && let Err(error) = self.checkpoint(None).and_then(|()| fs::remove_file(&self.journal_path))
        {
            tracing::info!(%error, "the journal of the log is left for the next start");
        }

        // The database holds the lock on the data directory, so it closes last.
        self.database.close();
    }
}
