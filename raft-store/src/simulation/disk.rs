//! Simulated log disk with fault injection. Its contents outlive the replica's processes.
//!
//! A commit is visible immediately and durable after the sync delay. After a crash in between, or a failed sync, it may
//! or may not survive.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use openraft::EntryPayload;

use super::dice::Dice;
use super::machine::{Command, lock};
use crate::codec::{self, LogIdRecord, VoteRecord};
use crate::log::simulated::{Change, Commit, Damage, Identity, LogDisk, Recovered, SimulatedDisk, Tail};
use crate::types::RaftEntry;

/// Contents of the disk.
#[derive(Clone, Debug, Default)]
struct Contents {
    entries: BTreeMap<u64, Vec<u8>>,
    identity: Option<Identity>,
    vote: Option<VoteRecord>,
    committed: Option<LogIdRecord>,
    purged: Option<LogIdRecord>,
    tail: Tail,
}

impl Contents {
    /// Performs the checks of the real backend, and also rejects a commit index ahead of the log.
    fn check(&self) -> Result<(), Damage> {
        let mut last = self.purged;
        for (index, bytes) in &self.entries {
            let entry = codec::decode_entry(*index, bytes).map_err(|e| Damage(e.to_string()))?;
            let id = LogIdRecord::from(entry.log_id);
            let follows = last.map_or(id.index == 0, |last| {
                id.index == last.index + 1 && (id.term, id.node) >= (last.term, last.node)
            });
            if !follows {
                return Err(Damage(format!("{last:?} is followed by {id:?}")));
            }
            last = Some(id);
        }
        if last != self.tail.last {
            return Err(Damage(format!("it ends with {last:?} but should end with {:?}", self.tail.last)));
        }
        if self.committed > last {
            return Err(Damage(format!(
                "it ends with {last:?}, and {:?} is marked as committed",
                self.committed
            )));
        }
        Ok(())
    }

    fn take(&mut self, commit: &Commit) {
        for change in &commit.changes {
            match change {
                Change::Append(list) => {
                    let encoded = list.iter().map(|e| (e.log_id.index, codec::encode_entry(e)));
                    self.entries.extend(encoded);
                }
                Change::TruncateFrom(index) => drop(self.entries.split_off(index)),
                Change::PurgeThrough(id) => {
                    self.entries = self.entries.split_off(&(id.index + 1));
                    self.purged = Some(*id);
                }
                Change::Vote(vote) => self.vote = Some(*vote),
                Change::Committed(id) => self.committed = Some(*id),
                Change::Identity(identity) => self.identity = Some(identity.clone()),
            }
        }
        self.tail = commit.tail;
    }
}

/// Faults injected into a disk.
#[derive(Clone, Debug, Default)]
pub(super) struct DiskFaults {
    /// The next sync fails.
    pub(super) error: bool,
    /// No space is left.
    pub(super) full: bool,
    /// Added latency of every sync, in milliseconds.
    pub(super) slow_ms: u64,
}

struct Platter {
    seen: Contents,
    durable: Contents,
    /// Attempts that were ever appended to this log in their own term, even if the entry was removed later.
    held: BTreeSet<u64>,
    faults: DiskFaults,
    damaged: bool,
    /// A sync failed, so nothing more becomes durable until the process restarts.
    failed: bool,
    commits: u64,
    dice: Dice,
}

impl Platter {
    fn remember(&mut self, commit: &Commit) {
        for change in &commit.changes {
            let Change::Append(entries) = change else { continue };
            for entry in entries {
                if let EntryPayload::Normal(command) = &entry.payload
                    && command.term == entry.log_id.leader_id.term
                    && let Some(command) = Command::decode(&command.bytes)
                {
                    self.held.insert(command.attempt);
                }
            }
        }
    }
}

/// A simulated disk. Clones share state.
#[derive(Clone)]
pub(super) struct Disk(Arc<Mutex<Platter>>);

impl Disk {
    pub(super) fn new(seed: u64) -> Disk {
        Disk(Arc::new(Mutex::new(Platter {
            seen: Contents::default(),
            durable: Contents::default(),
            held: BTreeSet::new(),
            faults: DiskFaults::default(),
            damaged: false,
            failed: false,
            commits: 0,
            dice: Dice::new(seed),
        })))
    }

    fn platter(&self) -> MutexGuard<'_, Platter> {
        lock(&self.0)
    }

    /// Simulates a crash: unsynced commits are kept or lost at random.
    pub(super) fn crash(&self) {
        let mut platter = self.platter();
        platter.failed = false;
        if platter.dice.percent(50) {
            platter.seen = platter.durable.clone();
        } else {
            platter.durable = platter.seen.clone();
        }
    }

    pub(super) fn faults(&self, change: impl FnOnce(&mut DiskFaults)) {
        change(&mut self.platter().faults);
    }

    pub(super) fn has_faults(&self) -> bool {
        let platter = self.platter();
        platter.faults.error || platter.faults.full || platter.faults.slow_ms > 0
    }

    /// Silently corrupts the disk.
    pub(super) fn damage(&self) {
        self.platter().damaged = true;
    }

    pub(super) fn is_damaged(&self) -> bool {
        self.platter().damaged
    }

    pub(super) fn commits(&self) -> u64 {
        self.platter().commits
    }

    /// Returns whether this attempt was ever in this log in a term in which it could take effect.
    pub(super) fn has_held(&self, attempt: u64) -> bool {
        self.platter().held.contains(&attempt)
    }

    /// Returns the last purged index and the encoded entries.
    pub(super) fn entries(&self) -> (Option<u64>, BTreeMap<u64, Vec<u8>>) {
        let platter = self.platter();
        (platter.seen.purged.map(|id| id.index), platter.seen.entries.clone())
    }

    pub(super) fn entry(&self, index: u64) -> Option<RaftEntry> {
        let platter = self.platter();
        codec::decode_entry(index, platter.seen.entries.get(&index)?).ok()
    }
}

impl LogDisk for Disk {
    fn recover(&self, recent_bytes: usize) -> Result<Recovered, Damage> {
        let platter = self.platter();
        if platter.damaged {
            return Err(Damage("a checksum does not match".to_owned()));
        }
        let contents = &platter.seen;
        contents.check()?;
        let mut recent = Vec::new();
        let mut weight = 0;
        for (index, bytes) in contents.entries.iter().rev() {
            let entry = codec::decode_entry(*index, bytes).map_err(|e| Damage(e.to_string()))?;
            weight += codec::entry_weight(&entry);
            if weight > recent_bytes {
                break;
            }
            recent.push(entry);
        }
        recent.reverse();
        Ok(Recovered {
            identity: contents.identity.clone(),
            vote: contents.vote,
            committed: contents.committed,
            purged: contents.purged,
            tail: contents.tail,
            recent,
        })
    }

    fn commit(&self, commit: &Commit) -> io::Result<()> {
        let mut platter = self.platter();
        if platter.faults.full {
            return Err(io::ErrorKind::StorageFull.into());
        }
        platter.commits += 1;
        platter.remember(commit);
        platter.seen.take(commit);
        if std::mem::take(&mut platter.faults.error) {
            platter.failed = true;
            return Err(io::Error::other("the sync failed"));
        }
        Ok(())
    }

    fn read(&self, range: Range<u64>, max_bytes: usize) -> io::Result<Vec<RaftEntry>> {
        let platter = self.platter();
        let mut out = Vec::new();
        let mut bytes = 0;
        for (index, encoded) in platter.seen.entries.range(range) {
            bytes += encoded.len();
            if bytes > max_bytes && !out.is_empty() {
                break;
            }
            out.push(codec::decode_entry(*index, encoded).map_err(io::Error::other)?);
        }
        Ok(out)
    }

    fn close(&self) {}
}

impl SimulatedDisk for Disk {
    fn delay(&self) -> Duration {
        let mut platter = self.platter();
        let slow = platter.faults.slow_ms;
        let usual =
            if platter.dice.percent(2) { platter.dice.between(5, 30) } else { platter.dice.between(1, 3) };
        Duration::from_millis(usual + slow)
    }

    fn settle(&self) {
        let mut platter = self.platter();
        if !platter.failed {
            platter.durable = platter.seen.clone();
        }
    }
}
