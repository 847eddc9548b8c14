//! Log backend on redb: one table of entries, two of metadata, and one transaction per commit.
//!
//! If the newer of redb's two commit slots fails verification, redb falls back to the older one. That is correct for a
//! commit interrupted by a crash, but loses data if the commit was acknowledged. To distinguish the two cases, every
//! commit is followed by a synced write to the guard file. Every value has this crate's own checksum. A panic inside
//! redb is treated as an error.

use std::io;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, RwLock};

use redb::{
    Builder, CompactionMode, Database, DatabaseError, ReadableDatabase, ReadableTable, ReadableTableMetadata,
    TableDefinition, TableError,
};
use tepui_std_ext::sync::{read_lock, write_lock};

use super::disk::{Commit, Corruption, LogChange, LogDisk, LogTail, RecoveredLog};
use super::file::LogFile;
use crate::codec::{self, CodecError, LogIdRecord};
use crate::types::RaftEntry;

const ENTRIES: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("entries");
const META: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("meta");
/// Metadata that releases before 0.4.0 must ignore. They reject unknown keys in [`META`].
const PEERS: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("peers");

/// Keys of [`META`] and [`PEERS`]. Each record's checksum covers its key. Never renumber them.
mod key {
    pub(super) const TAIL: u64 = 1;
    pub(super) const IDENTITY: u64 = 2;
    pub(super) const VOTE: u64 = 3;
    pub(super) const COMMITTED: u64 = 4;
    pub(super) const PURGED: u64 = 5;
    pub(super) const PEER_SERIALS: u64 = 6;
    pub(super) const TERM_BOUNDARIES: u64 = 7;
}

/// Size of redb's page cache. Recent entries have a separate cache in the log store.
const PAGE_CACHE_BYTES: usize = 2 << 20;

pub(crate) struct RedbDisk {
    database: RwLock<Option<Database>>,
    path: Option<PathBuf>,
    /// Shared with the file. Opening and closing do not wait.
    waits_for_space: Arc<AtomicBool>,
}

#[derive(Debug)]
pub(crate) enum RedbOpenError {
    InUse,
    Corrupt(Corruption),
    Io(io::Error),
}

impl RedbDisk {
    /// Opens or creates the database at `path`. Reads the whole file to verify it.
    pub(crate) fn open(path: &Path) -> Result<RedbDisk, RedbOpenError> {
        let waits_for_space = Arc::new(AtomicBool::new(false));
        let mut disk = Self::open_with(|builder| {
            builder.create_with_backend(LogFile::open_database(path, Arc::clone(&waits_for_space))?)
        })?;

        disk.waits_for_space = waits_for_space;
        disk.path = Some(path.to_owned());
        Ok(disk)
    }

    #[cfg(test)]
    pub(crate) fn open_backend(backend: impl redb::StorageBackend) -> Result<RedbDisk, RedbOpenError> {
        Self::open_with(|builder| builder.create_with_backend(backend))
    }

    fn open_with(
        open: impl FnOnce(&Builder) -> Result<Database, DatabaseError>,
    ) -> Result<RedbDisk, RedbOpenError> {
        let mut builder = Builder::new();
        builder.set_cache_size(PAGE_CACHE_BYTES).set_check_integrity_on_open(true);

        let opened = catch_unwind(AssertUnwindSafe(|| open(&builder)));
        let database = match opened {
            Ok(Ok(database)) => database,
            Ok(Err(DatabaseError::DatabaseAlreadyOpen)) => return Err(RedbOpenError::InUse),
            Ok(Err(DatabaseError::Storage(redb::StorageError::Io(e)))) if !is_corruption(&e) => {
                return Err(RedbOpenError::Io(e));
            }
            Ok(Err(e)) => return Err(RedbOpenError::Corrupt(Corruption(e.to_string()))),
            Err(panic) => {
                let text = format!("the database panicked while opening: {}", panic_text(&*panic));
                return Err(RedbOpenError::Corrupt(Corruption(text)));
            }
        };

        let database = RwLock::new(Some(database));
        Ok(RedbDisk { database, path: None, waits_for_space: Arc::default() })
    }

    pub(super) fn set_waits_for_space(&self, waits: bool) {
        self.waits_for_space.store(waits, Ordering::Relaxed);
    }

    /// Returns that setting, to share it with another file.
    pub(super) fn waits_for_space(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.waits_for_space)
    }

    /// Returns the free pages to the file system. This uses transactions, so a crash loses nothing.
    pub(super) fn compact(&self) -> io::Result<()> {
        let mut slot = write_lock(&self.database);
        let database = slot.as_mut().ok_or_else(super::closed_error)?;
        database.compact(CompactionMode::Balanced).map(drop).map_err(io::Error::other)
    }

    fn run<T>(&self, f: impl FnOnce(&Database) -> Result<T, redb::Error>) -> io::Result<T> {
        let slot = read_lock(&self.database);
        let database = slot.as_ref().ok_or_else(|| io::Error::other("the log is closed"))?;
        match catch_unwind(AssertUnwindSafe(|| f(database))) {
            Ok(Ok(value)) => Ok(value),
            Ok(Err(redb::Error::Io(e))) => Err(e),
            Ok(Err(e)) => Err(io::Error::other(e.to_string())),
            Err(panic) => Err(io::Error::other(format!("the database panicked: {}", panic_text(&*panic)))),
        }
    }

    fn read_meta(&self) -> io::Result<Vec<(u64, Vec<u8>)>> {
        self.run(|db| {
            let txn = db.begin_read()?;
            let mut records = Vec::new();
            for definition in [META, PEERS] {
                let Some(table) = if_exists(txn.open_table(definition))? else { continue };
                for item in table.iter()? {
                    let (key, value) = item?;
                    records.push((key.value(), value.value().to_vec()));
                }
            }
            Ok(records)
        })
    }

    /// Reads all entries and checks their checksums, contiguity, order and count.
    fn scan(&self, purged: Option<LogIdRecord>, recent_bytes: usize) -> io::Result<Scan> {
        self.run(|db| {
            let mut scan = Scan { last: purged, ..Scan::default() };
            let txn = db.begin_read()?;
            let Some(table) = if_exists(txn.open_table(ENTRIES))? else { return Ok(scan) };

            for item in table.iter()? {
                let (key, value) = item?;
                if let Err(error) = scan.add_entry(key.value(), value.value(), recent_bytes) {
                    scan.corruption = Some(error);
                    return Ok(scan);
                }
            }

            let counted = scan.count;
            let stored = table.len()?;
            if counted != stored {
                scan.corruption = Some(ScanError::WrongCount { counted, stored });
            }
            Ok(scan)
        })
    }
}

#[derive(Default)]
struct Scan {
    last: Option<LogIdRecord>,
    count: u64,
    recent: std::collections::VecDeque<RaftEntry>,
    weight: usize,
    corruption: Option<ScanError>,
}

/// Corruption in the table of entries.
#[derive(Debug, thiserror::Error)]
enum ScanError {
    #[error("entry {index}: {error}")]
    Decode { index: u64, error: CodecError },
    #[error("entry {previous} is followed by entry {next}")]
    Gap { previous: u64, next: u64 },
    #[error("entry {index} is from an older leader than the previous entry")]
    OlderLeader { index: u64 },
    #[error("the log begins with entry {index} although nothing was purged")]
    MissingStart { index: u64 },
    #[error("{counted} entries are readable but {stored} are stored")]
    WrongCount { counted: u64, stored: u64 },
}

impl Scan {
    fn add_entry(&mut self, index: u64, bytes: &[u8], recent_bytes: usize) -> Result<(), ScanError> {
        let entry = codec::decode_entry(index, bytes).map_err(|error| ScanError::Decode { index, error })?;
        let id = LogIdRecord::from(entry.log_id);
        if let Some(last) = self.last {
            if id.index != last.index + 1 {
                return Err(ScanError::Gap { previous: last.index, next: id.index });
            }
            if (id.term, id.node) < (last.term, last.node) {
                return Err(ScanError::OlderLeader { index });
            }
        } else if index != 0 {
            return Err(ScanError::MissingStart { index });
        }

        self.last = Some(id);
        self.count += 1;
        self.weight += codec::entry_weight(&entry);
        self.recent.push_back(entry);

        while self.weight > recent_bytes
            && let Some(oldest) = self.recent.pop_front()
        {
            self.weight -= codec::entry_weight(&oldest);
        }
        Ok(())
    }
}

impl LogDisk for RedbDisk {
    fn recover(&self, recent_bytes: usize) -> Result<RecoveredLog, Corruption> {
        let unreadable = |e: io::Error| Corruption(format!("unreadable: {e}"));
        let mut recovered = RecoveredLog::default();
        for (key, bytes) in self.read_meta().map_err(unreadable)? {
            let body = codec::unseal(key, &bytes).map_err(|e| Corruption(format!("record {key}: {e}")))?;
            let parsed = match key {
                key::TAIL => codec::from_bytes(body).map(|v| recovered.tail = v),
                key::IDENTITY => codec::from_bytes(body).map(|v| recovered.identity = Some(v)),
                key::VOTE => codec::from_bytes(body).map(|v| recovered.vote = Some(v)),
                key::COMMITTED => codec::from_bytes(body).map(|v| recovered.committed = Some(v)),
                key::PURGED => codec::from_bytes(body).map(|v| recovered.purged = Some(v)),
                key::PEER_SERIALS => codec::from_bytes(body).map(|v| recovered.peer_serials = v),
                key::TERM_BOUNDARIES => codec::from_bytes(body).map(|v| recovered.term_boundaries = v),
                other => return Err(Corruption(format!("unknown record {other}"))),
            };
            parsed.map_err(|e| Corruption(format!("record {key}: {e}")))?;
        }

        let scan = self.scan(recovered.purged, recent_bytes).map_err(unreadable)?;
        if let Some(error) = scan.corruption {
            return Err(Corruption(error.to_string()));
        }
        if scan.last != recovered.tail.last {
            let name =
                |id: Option<LogIdRecord>| id.map_or("nothing".to_owned(), |id| format!("entry {}", id.index));
            return Err(Corruption(format!(
                "it ends with {} but should end with {}",
                name(scan.last),
                name(recovered.tail.last)
            )));
        }

        recovered.recent = scan.recent.into();
        Ok(recovered)
    }

    fn commit(&self, commit: &Commit) -> io::Result<()> {
        self.run(|db| {
            let txn = db.begin_write()?;
            {
                let mut entries = txn.open_table(ENTRIES)?;
                let mut meta = txn.open_table(META)?;
                let mut put = |key: u64, body: Vec<u8>| -> Result<(), redb::Error> {
                    meta.insert(key, codec::seal(key, &body).as_slice())?;
                    Ok(())
                };

                for change in &commit.changes {
                    match change {
                        LogChange::Append(list) => {
                            for entry in list {
                                let bytes = codec::encode_entry(entry);
                                entries.insert(entry.log_id.index, bytes.as_slice())?;
                            }
                        }
                        LogChange::TruncateFrom(index) => entries.retain_in(*index.., |_, _| false)?,
                        LogChange::PurgeThrough(id) => {
                            entries.retain_in(..=id.index, |_, _| false)?;
                            put(key::PURGED, codec::to_bytes(id))?;
                        }
                        LogChange::Vote(vote) => put(key::VOTE, codec::to_bytes(vote))?,
                        LogChange::Committed(id) => put(key::COMMITTED, codec::to_bytes(id))?,
                        LogChange::Identity(identity) => put(key::IDENTITY, codec::to_bytes(identity))?,
                        LogChange::TermBoundaries(boundaries) => {
                            let record = codec::seal(key::TERM_BOUNDARIES, &codec::to_bytes(boundaries));
                            txn.open_table(PEERS)?.insert(key::TERM_BOUNDARIES, record.as_slice())?;
                        }
                        LogChange::PeerSerials(serials) => {
                            let record = codec::seal(key::PEER_SERIALS, &codec::to_bytes(serials));
                            txn.open_table(PEERS)?.insert(key::PEER_SERIALS, record.as_slice())?;
                        }
                    }
                }
                put(key::TAIL, codec::to_bytes::<LogTail>(&commit.tail))?;
            }
            txn.commit()?;
            Ok(())
        })
    }

    fn read(&self, range: Range<u64>, max_bytes: usize) -> io::Result<Vec<RaftEntry>> {
        let raw: Vec<(u64, Vec<u8>)> = self.run(|db| {
            let txn = db.begin_read()?;
            let mut out = Vec::new();
            let Some(table) = if_exists(txn.open_table(ENTRIES))? else { return Ok(out) };

            let mut bytes = 0;
            for item in table.range(range)? {
                let (key, value) = item?;
                bytes += value.value().len();
                if bytes > max_bytes && !out.is_empty() {
                    break;
                }
                out.push((key.value(), value.value().to_vec()));
            }
            Ok(out)
        })?;

        raw.iter()
            .map(|(index, bytes)| {
                codec::decode_entry(*index, bytes).map_err(|e| {
                    io::Error::new(io::ErrorKind::InvalidData, format!("log entry {index}: {e}"))
                })
            })
            .collect()
    }

    fn size(&self) -> u64 {
        self.path.as_ref().and_then(|path| std::fs::metadata(path).ok()).map_or(0, |meta| meta.len())
    }

    fn close(&self) {
        let taken = write_lock(&self.database).take();
        // Closing writes to the file, but a failure no longer matters.
        let _ = catch_unwind(AssertUnwindSafe(|| drop(taken)));
    }
}

fn if_exists<T>(opened: Result<T, TableError>) -> Result<Option<T>, redb::Error> {
    match opened {
        Ok(table) => Ok(Some(table)),
        Err(TableError::TableDoesNotExist(_)) => Ok(None),
        Err(e) => Err(e.into()),
    }
}

fn is_corruption(e: &io::Error) -> bool {
    matches!(
        e.kind(),
        io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidInput
    )
}

fn panic_text(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|s| (*s).to_owned());
    text.or_else(|| panic.downcast_ref::<String>().cloned()).unwrap_or_else(|| "panic".to_owned())
}
