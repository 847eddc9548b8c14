//! Randomized crash tests of the redb log: everything acknowledged survives each of several hundred crashes.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use openraft::EntryPayload;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use redb::{BackendError, StorageBackend};
use tepui_testkit::scale;

use crate::codec::{LogIdRecord, VoteRecord};
use crate::log::disk::{Commit, LogChange, LogDisk, LogTail};
use crate::log::redb_disk::RedbDisk;
use crate::types::{Command, RaftEntry, log_id};

#[derive(Clone, Copy, Debug)]
pub(super) enum WriteLoss {
    All,
    /// Each write is kept or lost at random.
    Some,
    /// Each 512-byte sector is kept or lost at random.
    Torn,
}

/// State of a simulated disk: the durable bytes and the writes since the last sync.
#[derive(Debug, Default)]
pub(super) struct DiskState {
    pub(super) durable: Vec<u8>,
    visible: Vec<u8>,
    /// Writes since the last sync: length changes, or bytes at an offset.
    pub(super) unsynced: Vec<DiskWrite>,
    /// Operations left until the disk fails.
    pub(super) operations_left: u64,
    pub(super) operations: u64,
}

#[derive(Clone, Debug)]
pub(super) enum DiskWrite {
    Length(usize),
    Bytes(usize, Vec<u8>),
}

impl DiskWrite {
    pub(super) fn apply(&self, to: &mut Vec<u8>) {
        match self {
            DiskWrite::Length(length) => to.resize(*length, 0),
            DiskWrite::Bytes(at, bytes) => {
                if to.len() < at + bytes.len() {
                    to.resize(at + bytes.len(), 0);
                }
                to[*at..at + bytes.len()].copy_from_slice(bytes);
            }
        }
    }
}

impl DiskState {
    pub(super) fn crash(&self, loss: WriteLoss, rng: &mut StdRng) -> Vec<u8> {
        let mut out = self.durable.clone();
        for write in &self.unsynced {
            match (loss, write) {
                (WriteLoss::All, _) => {}
                (WriteLoss::Torn, DiskWrite::Bytes(at, bytes)) => {
                    for (i, sector) in bytes.chunks(512).enumerate() {
                        if rng.random() {
                            DiskWrite::Bytes(at + i * 512, sector.to_vec()).apply(&mut out);
                        }
                    }
                }
                (WriteLoss::Some | WriteLoss::Torn, write) => {
                    if rng.random() {
                        write.apply(&mut out);
                    }
                }
            }
        }
        out
    }
}

#[derive(Clone, Debug)]
pub(super) struct CrashingDisk(pub(super) Arc<Mutex<DiskState>>);

impl CrashingDisk {
    pub(super) fn new(bytes: Vec<u8>, operations_left: u64) -> CrashingDisk {
        let state =
            DiskState { visible: bytes.clone(), durable: bytes, operations_left, ..DiskState::default() };
        CrashingDisk(Arc::new(Mutex::new(state)))
    }

    fn step(&self) -> io::Result<MutexGuard<'_, DiskState>> {
        let mut state = self.0.lock().unwrap();
        state.operations += 1;
        if state.operations_left == 0 {
            return Err(io::Error::other("the disk is dead"));
        }
        state.operations_left -= 1;
        Ok(state)
    }
}

impl StorageBackend for CrashingDisk {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.0.lock().unwrap().visible.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let state = self.0.lock().unwrap();
        let at = offset as usize;
        let bytes =
            state.visible.get(at..at + out.len()).ok_or(io::Error::from(io::ErrorKind::UnexpectedEof))?;
        out.copy_from_slice(bytes);
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let mut state = self.step()?;
        let write = DiskWrite::Length(len as usize);
        write.apply(&mut state.visible);
        state.unsynced.push(write);
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        let mut state = self.step()?;
        state.durable = state.visible.clone();
        state.unsynced.clear();
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let mut state = self.step()?;
        let write = DiskWrite::Bytes(offset as usize, data.to_vec());
        write.apply(&mut state.visible);
        state.unsynced.push(write);
        Ok(())
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct LogModel {
    pub(super) entries: BTreeMap<u64, RaftEntry>,
    pub(super) vote: Option<VoteRecord>,
    pub(super) purged: Option<LogIdRecord>,
    pub(super) serial: u64,
}

impl LogModel {
    pub(super) fn last(&self) -> Option<LogIdRecord> {
        self.entries.values().next_back().map(|e| e.log_id.into()).or(self.purged)
    }

    /// Returns a random next commit and the model after it.
    pub(super) fn next_commit(&self, rng: &mut StdRng) -> (Commit, LogModel) {
        let mut after = self.clone();
        let mut changes = Vec::new();
        let term = self.serial + 1;
        if !self.entries.is_empty() && rng.random_ratio(1, 6) {
            let from = self.last().unwrap().index;
            after.entries.remove(&from);
            changes.push(LogChange::TruncateFrom(from));
        }
        if after.entries.len() > 20 {
            let id = LogIdRecord::from(after.entries.values().nth(9).unwrap().log_id);
            after.entries.retain(|index, _| *index > id.index);
            after.purged = Some(id);
            changes.push(LogChange::PurgeThrough(id));
        }
        let begin = after.last().map_or(0, |id| id.index + 1);
        let new: Vec<RaftEntry> = (begin..begin + rng.random_range(0..5))
            .map(|index| {
                let bytes: Vec<u8> = (0..rng.random_range(0..3000)).map(|_| rng.random()).collect();
                RaftEntry {
                    log_id: log_id(term, 1, index),
                    payload: EntryPayload::Normal(Command { term, bytes: bytes.into() }),
                }
            })
            .collect();
        after.entries.extend(new.iter().map(|e| (e.log_id.index, e.clone())));
        changes.push(LogChange::Append(new));
        if rng.random_ratio(1, 4) {
            let vote = VoteRecord { term, node: 1, committed: rng.random() };
            after.vote = Some(vote);
            changes.push(LogChange::Vote(vote));
        }
        after.serial += 1;
        (Commit { changes, tail: LogTail { serial: after.serial, last: after.last() } }, after)
    }
}

pub(super) fn recover_model(disk: &RedbDisk) -> LogModel {
    let recovered = disk.recover(usize::MAX).unwrap();
    LogModel {
        entries: recovered.recent.into_iter().map(|e| (e.log_id.index, e)).collect(),
        vote: recovered.vote,
        purged: recovered.purged,
        serial: recovered.tail.serial,
    }
}

pub(super) fn entry_of_2_kib(index: u64) -> RaftEntry {
    let command = Command { term: 1, bytes: vec![index as u8; 2048].into() };
    RaftEntry { log_id: log_id(1, 1, index), payload: EntryPayload::Normal(command) }
}

/// Repeatedly opens, writes and crashes a log on one disk. Returns how many crashes interrupted a commit.
fn crash_repeatedly(seed: u64, crashes: u32) -> u32 {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut bytes = Vec::new();
    let mut model = LogModel::default();
    let mut interrupted = 0;
    for crash in 0..crashes {
        let loss = [WriteLoss::All, WriteLoss::Some, WriteLoss::Torn][rng.random_range(0..3)];
        let context = format!("seed {seed}, crash {crash}, {loss:?}");
        let backend = CrashingDisk::new(bytes, rng.random_range(10..200));
        // A failure during open also counts as a crash.
        if let Ok(disk) = RedbDisk::open_backend(backend.clone()) {
            let recovered = recover_model(&disk);
            assert_eq!(recovered, model, "{context}: an acknowledged commit was lost");
            loop {
                let (commit, after) = model.next_commit(&mut rng);
                if disk.commit(&commit).is_err() {
                    interrupted += 1;
                    // The commit was not acknowledged, so it may or may not survive.
                    let survivor = backend.0.lock().unwrap().crash(loss, &mut rng);
                    let reopened = RedbDisk::open_backend(CrashingDisk::new(survivor.clone(), u64::MAX));
                    let recovered = recover_model(&reopened.unwrap_or_else(|e| panic!("{context}: {e:?}")));
                    assert!(recovered == model || recovered == after, "{context}: the commit was not atomic");
                    model = recovered;
                    bytes = survivor;
                    break;
                }
                model = after;
            }
            assert!(
                disk.commit(&model.next_commit(&mut rng).0).is_err(),
                "{context}: written after an error"
            );
        } else {
            bytes = backend.0.lock().unwrap().crash(loss, &mut rng);
        }
    }
    interrupted
}

#[test]
fn no_acknowledged_entry_is_lost_in_a_crash() {
    let seeds = scale(1, 8);
    let interrupted: u32 = (0..seeds).map(|seed| crash_repeatedly(seed, 50)).sum();
    assert!(u64::from(interrupted) > seeds * 50 / 4, "only {interrupted} crashes hit a commit");
}
