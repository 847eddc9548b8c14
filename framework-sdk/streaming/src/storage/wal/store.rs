//! WAL store: the write-ahead logs on one agent's disk, locked by one process at a time.
//!
//! ```text
//! <wal>/<job>/id               disk ID, stable for the life of the directory
//!             lock             held by the serving process
//!             <log>.log        blocks
//!             <log>.size.part  size mark of the appends
//!             <log>.closed     size mark of a WAL that accepts no more appends
//!             <log>.part       copy from another disk in progress; ignored until complete
//! ```
//!
//! Every read and every copy verifies the checksums of its blocks. Listings and reads never wait for a write.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Seek};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use tepui_std_ext::sync::lock;

use super::block;
use super::client::WalInfo;
use super::file::{WalFile, read_window};
use super::size_mark::{self, CLOSED_SUFFIX, OPEN_SUFFIX};
use crate::storage::{Disk, FileFault, is_plain_name, remove_if_present};

/// Like an unfinished copy, it is removed when the store is opened.
const PROBE_FILE: &str = "probe.part";
/// Too large to fit beside a file's metadata on a full disk.
const PROBE_BYTES: usize = 8 << 10;

/// A failed WAL operation.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WalStoreError {
    #[error("WAL {0} does not exist on this disk")]
    NotFound(String),
    #[error("WAL {0} is closed")]
    Closed(String),
    #[error("WAL {log} has {actual} bytes, expected {expected}")]
    SizeMismatch { log: String, actual: u64, expected: u64 },
    #[error("WAL {log} is corrupt at byte {at} on this disk")]
    Corrupt { log: String, at: u64 },
    #[error("the blocks sent for WAL {0} do not match their checksums")]
    InvalidBlocks(String),
    #[error("this disk is leaving the job")]
    Sealed,
    #[error("the backlog on this disk has reached `source.max_backlog`")]
    BacklogFull,
    #[error("this disk hangs or is slow")]
    Stalled,
    #[error(transparent)]
    File(#[from] FileFault),
    #[error(transparent)]
    Thread(#[from] tokio::task::JoinError),
}

/// All WALs of one job on one disk.
#[derive(Debug)]
pub(crate) struct WalStore {
    dir: PathBuf,
    id: String,
    /// The directory had no valid `id` file when it was opened.
    has_new_id: bool,
    disk: Disk,
    /// Never held during a write.
    logs: Mutex<BTreeMap<String, WalFile>>,
    /// Held while a WAL is created, changed or deleted. It is taken before `logs`.
    writing: Mutex<()>,
    /// Held while a `.part` file is written, which must not delay appends. It is taken before `writing`.
    copying: Mutex<()>,
    /// Changes only while `writing` is held.
    is_sealed: AtomicBool,
    /// Dropping it releases the lock.
    dir_lock: Mutex<Flock<File>>,
}

impl WalStore {
    /// Opens the WALs in `dir` and discards torn writes. Returns `None` if another process holds the lock. A new `dir`
    /// is private to this Unix user.
    ///
    /// # Errors
    /// If the directory cannot be used.
    pub(crate) fn open(dir: &Path, disk: Disk) -> Result<Option<Self>, FileFault> {
        let Some(dir_lock) = lock_dir(dir, disk)? else { return Ok(None) };

        let has_new_id = read_id(dir)?.is_none();
        let id = load_or_create_id(dir, disk)?;
        let mut logs = BTreeMap::new();
        for entry in fs::read_dir(dir).map_err(FileFault::io("read", dir))? {
            let name = entry.map_err(FileFault::io("read", dir))?.file_name();
            let Some(file) = name.to_str() else { continue };
            if file.ends_with(".part") && !file.ends_with(OPEN_SUFFIX) {
                remove_if_present(&dir.join(file))?;
            }

            let marked = file.strip_suffix(OPEN_SUFFIX).or_else(|| file.strip_suffix(CLOSED_SUFFIX));
            let name = match (file.strip_suffix(".log"), marked) {
                (Some(name), _) => name,
                // The mark shows that the WAL existed, even if its file is gone.
                (_, Some(name)) if size_mark::read(&dir.join(file))? > Some(0) => name,
                _ => continue,
            };
            if !logs.contains_key(name) {
                logs.insert(name.to_owned(), open_log(dir, name, disk)?);
            }
        }

        Ok(Some(Self {
            dir: dir.to_owned(),
            id,
            has_new_id,
            disk,
            logs: Mutex::new(logs),
            writing: Mutex::default(),
            copying: Mutex::default(),
            is_sealed: AtomicBool::default(),
            dir_lock: Mutex::new(dir_lock),
        }))
    }

    /// Returns the disk ID.
    pub(crate) fn id(&self) -> &str {
        &self.id
    }

    /// Returns whether this is the disk that had the ID `former` until its `id` file was lost or corrupted.
    pub(crate) fn was_renamed_from(&self, former: &str) -> bool {
        // Another disk may have copies of its WALs too.
        let differences = self.id.bytes().zip(former.bytes()).filter(|(own, other)| own != other).count();
        (self.has_new_id || differences == 1) && lock(&self.logs).keys().any(|name| name.contains(former))
    }

    /// Returns the status of each WAL. The store does not know which one is being written.
    pub(crate) fn list(&self) -> Vec<WalInfo> {
        let describe = |(name, log): (&String, &WalFile)| WalInfo {
            name: name.clone(),
            size: log.size,
            closed: log.closed,
            writing: false,
            corrupt: log.corrupt.clone(),
        };
        lock(&self.logs).iter().map(describe).collect()
    }

    /// Waits for the write in progress. Blocking.
    pub(crate) fn wait_for_write(&self) {
        drop(lock(&self.writing));
    }

    /// Takes the steps of an append, and leaves nothing behind. Blocking.
    pub(crate) fn probe(&self) -> Result<(), FileFault> {
        self.wait_for_write();

        let path = self.dir.join(PROBE_FILE);
        let file = File::create(&path).map_err(FileFault::io("create", &path))?;
        remove_if_present(&path)?;

        let written = file.write_all_at(&[1; PROBE_BYTES], 0).and_then(|()| self.disk.sync_file(&file));
        written.map_err(FileFault::io("write", &path))
    }

    /// Reads or changes the entry of a WAL. `access` must not write to the disk.
    fn with_log<T>(&self, name: &str, access: impl FnOnce(&mut WalFile) -> T) -> Result<T, WalStoreError> {
        lock(&self.logs).get_mut(name).map(access).ok_or_else(|| WalStoreError::NotFound(name.to_owned()))
    }

    /// Makes the store refuse appends and copies, or accept them again. Waits for an append in progress.
    pub(crate) fn set_sealed(&self, is_sealed: bool) {
        let _writing = lock(&self.writing);
        self.is_sealed.store(is_sealed, Ordering::Relaxed);
    }

    pub(crate) fn is_sealed(&self) -> bool {
        self.is_sealed.load(Ordering::Relaxed)
    }

    pub(crate) fn is_closed(&self, name: &str) -> bool {
        lock(&self.logs).get(name).is_some_and(|log| log.closed || log.is_removed())
    }

    /// Returns the total size of all WALs in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        lock(&self.logs).values().map(|log| log.size).sum()
    }

    /// Durably appends blocks to a WAL of `at` bytes. The first append creates the WAL. Blocking.
    ///
    /// # Errors
    /// If the WAL is closed or its size is not `at`. Nothing is appended in that case.
    pub(crate) fn append(&self, name: &str, at: u64, blocks: &[u8]) -> Result<(), WalStoreError> {
        self.append_if_awaited(name, at, blocks, || true)
    }

    /// Like [`Self::append`], but discards the blocks if no request waits for them any more once they are synced.
    ///
    /// Their writer has ended the WAL by then. A replica that grew afterwards would look like the only copy of
    /// acknowledged records, for which the driver holds the watermark.
    pub(crate) fn append_if_awaited(
        &self,
        name: &str,
        at: u64,
        blocks: &[u8],
        is_awaited: impl FnOnce() -> bool,
    ) -> Result<(), WalStoreError> {
        let _writing = lock(&self.writing);
        if self.is_sealed() {
            return Err(WalStoreError::Sealed);
        }

        let path = self.path(name)?;
        if at == 0 && !lock(&self.logs).contains_key(name) {
            let mut options = OpenOptions::new();
            let file = options.read(true).write(true).create_new(true).open(&path);
            let file = file.map_err(FileFault::io("create", &path))?;
            self.disk.sync_dir(&self.dir)?;
            lock(&self.logs).insert(name.to_owned(), WalFile::empty(file));
        }

        let size = self.with_log(name, |log| log.size)?;
        if self.is_closed(name) {
            return Err(WalStoreError::Closed(name.to_owned()));
        }
        if size != at {
            return Err(WalStoreError::SizeMismatch { log: name.to_owned(), actual: size, expected: at });
        }
        // A read may find a corrupt block meanwhile, which closes the WAL, so the driver takes its size for final.
        self.write_blocks(name, at, blocks, |log| !log.closed && is_awaited())?;

        // The blocks are durable, so a failure here must not make their sender repeat them.
        let mark = self.with_log(name, |log| log.size_mark.take())?;
        let mark = mark.or_else(|| File::create(self.dir.join(format!("{name}{OPEN_SUFFIX}"))).ok());
        if let Some(mark) = &mark {
            size_mark::write(mark, at + blocks.len() as u64);
        }
        self.with_log(name, |log| log.size_mark = mark)
    }

    /// Writes one piece of a full copy of a closed WAL of `size` bytes. The copy replaces any local replica only with
    /// its last piece, because a partial copy would be mistaken for the whole WAL.
    ///
    /// # Errors
    /// If earlier pieces are missing, a block is corrupt, or on an I/O error.
    pub(crate) fn copy(&self, name: &str, at: u64, size: u64, bytes: &[u8]) -> Result<(), WalStoreError> {
        let _copying = lock(&self.copying);
        let (part, file) = self.open_part(name, at)?;

        let write = || {
            file.write_all_at(bytes, at).map_err(FileFault::io("write", &part))?;
            if at + (bytes.len() as u64) < size {
                return Ok(());
            }

            let copy = self.load_part(&part, file)?;
            if copy.size != size || !copy.corrupt.is_empty() {
                return Err(WalStoreError::InvalidBlocks(name.to_owned()));
            }
            self.install(name, &part, copy)
        };
        // The rest of a failed copy may be what fills the disk.
        write().inspect_err(|_| drop(remove_if_present(&part)))
    }

    /// Copies a WAL from a store on this host, with any corrupt blocks, which another replica may still repair.
    pub(crate) fn adopt(&self, source: &Self, name: &str) -> Result<(), WalStoreError> {
        let _copying = lock(&self.copying);
        let Some((original, size)) =
            lock(&source.logs).get(name).map(|log| (Arc::clone(&log.file), log.size))
        else {
            return Ok(());
        };

        let (part, mut file) = self.open_part(name, 0)?;
        let mut original = &*original;
        let copied = original.rewind().and_then(|()| io::copy(&mut original, &mut file));
        copied.map_err(FileFault::io("write", &part))?;

        let mut copy = self.load_part(&part, file)?;
        copy.add_corrupt_tail(size);
        self.install(name, &part, copy)
    }

    /// Writes the WALs whose files have been removed again, from their open descriptors, and their directory too.
    pub(crate) fn restore_removed(&self) -> Result<(), WalStoreError> {
        let writing = lock(&self.writing);
        let logs = lock(&self.logs);
        let removed =
            Vec::from_iter(logs.iter().filter(|(_, log)| log.is_removed()).map(|(name, _)| name.clone()));
        drop(logs);
        drop(writing);

        // Without a removed file, a missing directory may be a missing mount.
        if !removed.is_empty() && read_id(&self.dir)?.is_none() {
            if let Some(dir_lock) = lock_dir(&self.dir, self.disk)? {
                *lock(&self.dir_lock) = dir_lock;
            }
            write_id(&self.dir, &self.id, self.disk)?;
        }

        for name in removed {
            tracing::warn!(log = name, "the file of a WAL has been removed; writing it again");
            self.adopt(self, &name)?;
        }
        Ok(())
    }

    fn open_part(&self, name: &str, at: u64) -> Result<(PathBuf, File), WalStoreError> {
        let part = self.path(name)?.with_extension("part");
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(at == 0).open(&part);
        let file = file.map_err(FileFault::io("create", &part))?;

        let actual = file.metadata().map_err(FileFault::io("read", &part))?.len();
        if actual != at {
            return Err(WalStoreError::SizeMismatch { log: name.to_owned(), actual, expected: at });
        }
        Ok((part, file))
    }

    fn load_part(&self, part: &Path, file: File) -> Result<WalFile, FileFault> {
        self.disk.sync_file(&file).map_err(FileFault::io("fsync", part))?;
        WalFile::load(file).map_err(FileFault::io("read", part))
    }

    /// Makes a synced copy the replica of its WAL.
    fn install(&self, name: &str, part: &Path, mut copy: WalFile) -> Result<(), WalStoreError> {
        let _writing = lock(&self.writing);
        if self.is_sealed() {
            return Err(WalStoreError::Sealed);
        }

        // The copy is marked closed before it gets its name, so a crash leaves no writable replica.
        let old_size = self.with_log(name, |log| log.size).unwrap_or(0);
        self.mark_closed(name, old_size)?;
        copy.closed = true;

        // A stale driver's copy must not shorten a replica.
        if old_size > copy.size {
            self.with_log(name, |log| log.closed = true)?;
            return Ok(remove_if_present(part)?);
        }

        fs::rename(part, self.path(name)?).map_err(FileFault::io("rename", part))?;
        self.disk.sync_dir(&self.dir)?;
        let size = copy.size;
        // Closing a removed file writes to the disk, so that happens after the lock is released.
        let _replaced = lock(&self.logs).insert(name.to_owned(), copy);
        Ok(self.mark_closed(name, size)?)
    }

    /// Closes a replica, and writes blocks of another one at its end or over its corrupt blocks.
    ///
    /// # Errors
    /// If neither is at `at`, a block is corrupt, or on an I/O error.
    pub(crate) fn complete(&self, name: &str, at: u64, blocks: &[u8]) -> Result<(), WalStoreError> {
        if block::valid_prefix_len(blocks) != blocks.len() {
            return Err(WalStoreError::InvalidBlocks(name.to_owned()));
        }
        self.close(name)?;

        let _writing = lock(&self.writing);
        let size = self.with_log(name, |log| log.size)?;
        let is_corrupt = self.with_log(name, |log| log.corrupt.iter().any(|range| range.contains(&at)))?;
        if size != at && !is_corrupt {
            return Err(WalStoreError::SizeMismatch { log: name.to_owned(), actual: size, expected: at });
        }

        self.write_blocks(name, at, blocks, |_| true)?;
        self.with_log(name, |log| log.record_verification(&(at..at + blocks.len() as u64), &[]))
    }

    /// The caller must hold `writing`. After the fsync, `may_keep` decides whether the blocks count.
    fn write_blocks(
        &self,
        name: &str,
        at: u64,
        blocks: &[u8],
        may_keep: impl FnOnce(&WalFile) -> bool,
    ) -> Result<(), WalStoreError> {
        let path = self.path(name)?;
        let file = self.with_log(name, |log| Arc::clone(&log.file))?;
        let written = file.write_all_at(blocks, at).and_then(|()| self.disk.sync_file(&file));

        let result = self.with_log(name, |log| match written {
            Ok(()) => {
                if !may_keep(log) {
                    return Err(WalStoreError::Closed(name.to_owned()));
                }

                // The size grows only after the fsync, because the driver takes it for durable.
                log.add_boundary(at + blocks.len() as u64);
                Ok(())
            }
            Err(error) => {
                log.closed = true;
                Err(FileFault::io("write", &path)(error).into())
            }
        })?;

        if result.is_err() {
            // It is unknown how much reached the disk, so end the WAL before this write.
            drop(file.set_len(self.with_log(name, |log| log.size)?));
        }
        result
    }

    /// Returns bytes `from` to `to` of a WAL, or fewer if it is shorter or a corrupt block follows.
    ///
    /// # Errors
    /// If the WAL does not exist here, or the block at `from` is corrupt.
    pub(crate) fn read(&self, name: &str, from: u64, to: u64) -> Result<Vec<u8>, WalStoreError> {
        let (file, window, was_intact) = {
            let logs = lock(&self.logs);
            let log = logs.get(name).ok_or_else(|| WalStoreError::NotFound(name.to_owned()))?;
            if from >= to.min(log.size) {
                return Ok(Vec::new());
            }
            (Arc::clone(&log.file), log.find_window(&(from..to)), log.corrupt.is_empty())
        };

        let (mut bytes, corrupt) = read_window(&file, &window);
        if was_intact && let Some(range) = corrupt.first() {
            tracing::warn!(log = name, at = range.start, "a WAL is corrupt and needs another replica");
        }
        if (!was_intact || !corrupt.is_empty())
            && let Some(log) = lock(&self.logs).get_mut(name)
        {
            log.record_verification(&window, &corrupt);
        }

        let intact_end =
            corrupt.iter().find(|range| range.end > from).map_or(window.end, |range| range.start);
        if intact_end <= from {
            return Err(WalStoreError::Corrupt { log: name.to_owned(), at: from });
        }
        bytes.truncate((to.min(intact_end) - window.start) as usize);
        bytes.drain(..(from - window.start) as usize);
        Ok(bytes)
    }

    /// Closes a WAL to further appends and returns its size.
    ///
    /// # Errors
    /// If the WAL does not exist here, or the `.closed` file cannot be written.
    pub(crate) fn close(&self, name: &str) -> Result<u64, WalStoreError> {
        let _writing = lock(&self.writing);
        let size = self.with_log(name, |log| log.size)?;
        if !self.with_log(name, |log| log.closed)? {
            self.mark_closed(name, size)?;
            self.with_log(name, |log| {
                log.closed = true;
                log.size_mark.take()
            })?;
        }
        Ok(size)
    }

    fn mark_closed(&self, name: &str, size: u64) -> Result<(), FileFault> {
        let path = self.dir.join(format!("{name}{CLOSED_SUFFIX}"));
        let file = File::create(&path).map_err(FileFault::io("create", &path))?;
        size_mark::write(&file, size);
        self.disk.sync_file(&file).map_err(FileFault::io("fsync", &path))?;
        self.disk.sync_dir(&self.dir)
    }

    /// Deletes a WAL that has been consumed.
    ///
    /// # Errors
    /// If its files cannot be removed.
    pub(crate) fn delete(&self, name: &str) -> Result<(), WalStoreError> {
        let path = self.path(name)?;
        // A WAL that is being written again must not return after its deletion.
        let _copying = lock(&self.copying);
        let _writing = lock(&self.writing);
        if self.with_log(name, |log| log.closed = true).is_err() {
            return Ok(());
        }

        // A marker with a size would make the WAL look lost.
        remove_if_present(&self.dir.join(format!("{name}{OPEN_SUFFIX}")))?;
        drop(self.mark_closed(name, 0));
        // Remove the `.closed` file last. Otherwise a crash could leave the WAL writable again.
        remove_if_present(&path)?;
        remove_if_present(&self.dir.join(format!("{name}{CLOSED_SUFFIX}")))?;

        // The driver forgets a WAL that is no longer listed, and would read it again if it returned after a reboot.
        if let Err(error) = self.disk.sync_dir(&self.dir)
            && !error.is_absent()
        {
            return Err(error.into());
        }
        let _deleted = lock(&self.logs).remove(name);
        Ok(())
    }

    fn path(&self, name: &str) -> Result<PathBuf, WalStoreError> {
        if !is_plain_name(name) {
            return Err(WalStoreError::NotFound(name.to_owned()));
        }
        Ok(self.dir.join(format!("{name}.log")))
    }
}

/// Returns the disk ID of a WAL directory, if it has one.
pub(crate) fn read_id(dir: &Path) -> Result<Option<String>, FileFault> {
    let path = dir.join("id");
    match fs::read(&path) {
        Ok(id) if id.len() == 12 && id.iter().all(u8::is_ascii_alphanumeric) => {
            Ok(String::from_utf8(id).ok())
        }
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(FileFault::io("read", &path)(error)),
        // The file is torn or corrupt. The WALs are found under a new ID too.
        _ => Ok(None),
    }
}

/// Creates and locks a WAL directory. Returns `None` if it is already locked.
fn lock_dir(dir: &Path, disk: Disk) -> Result<Option<Flock<File>>, FileFault> {
    disk.create_private_dir(dir)?;

    let path = dir.join("lock");
    let file = File::create(&path).map_err(FileFault::io("create", &path))?;
    match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
        Ok(lock) => Ok(Some(lock)),
        Err((_, Errno::EWOULDBLOCK)) => Ok(None),
        Err((_, error)) => Err(FileFault::io("lock", &path)(error.into())),
    }
}

fn load_or_create_id(dir: &Path, disk: Disk) -> Result<String, FileFault> {
    if let Some(id) = read_id(dir)? {
        return Ok(id);
    }

    let id = uuid::Uuid::new_v4().simple().to_string()[..12].to_owned();
    write_id(dir, &id, disk)?;
    Ok(id)
}

fn write_id(dir: &Path, id: &str, disk: Disk) -> Result<(), FileFault> {
    let path = dir.join("id");
    let written = fs::write(&path, id).and_then(|()| disk.sync_file(&File::open(&path)?));
    written.map_err(FileFault::io("write", &path))?;
    disk.sync_dir(dir)
}

fn open_log(dir: &Path, name: &str, disk: Disk) -> Result<WalFile, FileFault> {
    let path = dir.join(format!("{name}.log"));
    let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&path);
    let file = file.map_err(FileFault::io("open", &path))?;
    let mut log = WalFile::load(file).map_err(FileFault::io("read", &path))?;
    log.add_corrupt_tail(size_mark::read(&dir.join(format!("{name}{OPEN_SUFFIX}")))?.unwrap_or(0));
    if let Some(size) = size_mark::read(&dir.join(format!("{name}{CLOSED_SUFFIX}")))? {
        log.closed = true;
        log.add_corrupt_tail(size);
    }

    if let Some(range) = log.corrupt.first() {
        tracing::warn!(log = name, at = range.start, "a WAL is corrupt and needs another replica");
    }
    log.file.set_len(log.size).map_err(FileFault::io("truncate", &path))?;

    // A killed process may have left blocks in the page cache only. From now on they count as a replica.
    disk.sync_file(&log.file).map_err(FileFault::io("fsync", &path))?;
    Ok(log)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn open(dir: &Path) -> WalStore {
        WalStore::open(dir, Disk::VOLATILE).unwrap().expect("the lock is free")
    }

    #[test]
    fn a_new_directory_is_private_and_an_existing_one_keeps_its_mode() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("agent/job");
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        drop(open(&dir));
        assert_eq!(mode(&dir), 0o700);

        fs::create_dir(root.path().join("plain")).unwrap();
        assert_eq!(mode(&root.path().join("agent")), mode(&root.path().join("plain")));

        fs::set_permissions(&dir, fs::Permissions::from_mode(0o750)).unwrap();
        drop(open(&dir));
        assert_eq!(mode(&dir), 0o750);
    }

    #[test]
    fn an_append_that_is_given_up_during_its_write_does_not_lengthen_the_replica() {
        let dir = tempfile::tempdir().unwrap();
        let block = block::encode(None, b"a").unwrap().0;
        let length = block.len() as u64;
        let store = open(dir.path());
        store.append("x", 0, &block).unwrap();

        let is_unwritten = || fs::metadata(dir.path().join("x.log")).unwrap().len() == length;
        assert!(store.append_if_awaited("x", length, &block, is_unwritten).is_err());
        assert!(store.append_if_awaited("new", 0, &block, || false).is_err());
        assert_eq!(store.bytes(), length);
        drop(store);

        let store = open(dir.path());
        assert_eq!(store.bytes(), length);
        assert_eq!(store.read("x", 0, u64::MAX).unwrap(), block);
    }

    #[test]
    fn neither_a_shorter_copy_nor_a_corrupt_block_destroys_records() {
        let dir = tempfile::tempdir().unwrap();
        let block = block::encode(None, b"a").unwrap().0;
        let mut blocks = block.repeat(3);
        let store = open(dir.path());
        store.append("x", 0, &blocks).unwrap();
        store.copy("x", 0, block.len() as u64, &block).unwrap();
        assert_eq!(store.bytes(), blocks.len() as u64);
        drop(store);

        blocks[2 * block.len() - 2] = b'b';
        fs::write(dir.path().join("x.log"), &blocks).unwrap();
        let store = open(dir.path());
        let length = block.len() as u64;
        assert_eq!(store.read("x", 0, u64::MAX).unwrap(), block);
        assert!(matches!(store.read("x", length, u64::MAX), Err(WalStoreError::Corrupt { .. })));
        assert_eq!(store.read("x", 2 * length, u64::MAX).unwrap(), block);

        assert!(matches!(store.copy("y", 0, 3 * length, &blocks), Err(WalStoreError::InvalidBlocks(_))));
        assert!(matches!(store.complete("x", length, &blocks), Err(WalStoreError::InvalidBlocks(_))));
        store.complete("x", length, &block).unwrap();
        assert!(store.list()[0].corrupt.is_empty());

        store.append("z", 0, &block).unwrap();
        fs::remove_dir_all(dir.path()).unwrap();
        assert!(matches!(store.append("z", length, &block), Err(WalStoreError::Closed(_))));
        store.restore_removed().unwrap();
        assert_eq!(read_id(dir.path()).unwrap().as_deref(), Some(store.id()));
        assert_eq!(fs::read(dir.path().join("x.log")).unwrap(), block.repeat(3));
    }

    #[test]
    fn damage_sweep_of_the_only_replica_is_always_noticed() {
        let dir = tempfile::tempdir().unwrap();
        let blocks = block::encode(Some(("p".into(), 1)), b"a").unwrap().0.repeat(2);
        let size = blocks.len() as u64;
        let store = open(dir.path());
        store.copy("x", 0, size, &blocks).unwrap();
        store.append("y", 0, &blocks).unwrap();
        drop(store);

        for file in ["x.log", "x.closed", "y.log", "y.size.part", "id"] {
            let path = dir.path().join(file);
            let intact = fs::read(&path).unwrap();
            let check = || {
                let store = open(dir.path());
                assert_eq!(store.list().len(), 2, "{file}");
                for log in store.list() {
                    let is_intact = file != format!("{}.log", log.name);
                    assert_eq!((log.size, log.corrupt.is_empty()), (size, is_intact), "{file}");
                    assert!(
                        blocks.starts_with(&store.read(&log.name, 0, size).unwrap_or_default()),
                        "{file}"
                    );
                }
                // A concurrent test may fork while the lock is held.
                fs::remove_file(dir.path().join("lock")).unwrap();
            };

            for bit in (0..intact.len() * 8).step_by(tepui_testkit::scale(7, 1)) {
                let mut flipped = intact.clone();
                flipped[bit / 8] ^= 1 << (bit % 8);
                for damaged in [&flipped[..], &intact[..bit / 8]] {
                    fs::write(&path, damaged).unwrap();
                    check();
                }
            }
            fs::remove_file(&path).unwrap();
            check();
            fs::write(&path, &intact).unwrap();
        }
    }

    #[test]
    fn a_wal_is_listed_until_its_deletion_is_durable() {
        let root = tempfile::tempdir().unwrap();
        let mut store = open(&root.path().join("job"));
        store.append("x", 0, &block::encode(None, b"a").unwrap().0).unwrap();

        store.disk = Disk::failing_to_sync("job");
        assert!(store.delete("x").is_err());
        assert_eq!(store.list().len(), 1);

        store.disk = Disk::VOLATILE;
        store.delete("x").unwrap();
        assert_eq!(store.list(), []);
    }

    #[test]
    fn a_copy_of_its_wal_does_not_make_another_disk_the_same_one() {
        for (id, is_same) in [("", true), ("0123456789ac", true), ("ffffffffffff", false)] {
            let dir = tempfile::tempdir().unwrap();
            fs::write(dir.path().join("id"), id).unwrap();
            fs::write(dir.path().join("1-0123456789ab-alone.log"), "").unwrap();
            assert_eq!(open(dir.path()).was_renamed_from("0123456789ab"), is_same, "{id}");
        }
    }

    #[test]
    fn wals_are_recovered_up_to_the_last_complete_block() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        let (id, block) = (store.id().to_owned(), block::encode(None, b"a\nb").unwrap().0);
        let size = block.len() as u64;
        assert!(WalStore::open(dir.path(), Disk::VOLATILE).unwrap().is_none(), "one process at a time");
        store.append("x", 0, &block).unwrap();
        assert!(matches!(store.append("x", 0, &block), Err(WalStoreError::SizeMismatch { .. })));
        assert!(matches!(store.append("../x", 0, &block), Err(WalStoreError::NotFound(_))));
        drop(store);
        let file = OpenOptions::new().write(true).open(dir.path().join("x.log")).unwrap();
        file.write_all_at(&block[..block.len() - 1], size).unwrap();

        let store = open(dir.path());
        assert_eq!((store.id(), store.bytes()), (id.as_str(), size));
        assert_eq!(store.read("x", size - 2, 99).unwrap(), b"b\n");
        assert_eq!(store.close("x").unwrap(), size);
        drop(store);

        let store = open(dir.path());
        assert!(matches!(store.append("x", size, &block), Err(WalStoreError::Closed(_))));
        assert!(store.complete("x", 0, &block).is_err());
        store.complete("x", size, &block).unwrap();
        store.copy("y", 0, size, &block[..5]).unwrap();
        assert!(
            matches!(store.read("y", 0, 1), Err(WalStoreError::NotFound(_))),
            "a partial copy is invisible"
        );
        assert!(matches!(store.copy("y", 6, size, &block[6..]), Err(WalStoreError::SizeMismatch { .. })));
        store.copy("y", 5, size, &block[5..]).unwrap();
        assert!(matches!(store.append("y", size, &block), Err(WalStoreError::Closed(_))));
        let listed = Vec::from_iter(store.list().into_iter().map(|log| (log.name, log.size, log.closed)));
        assert_eq!(listed, [("x".to_owned(), 2 * size, true), ("y".to_owned(), size, true)]);
        store.delete("y").unwrap();
        store.delete("x").unwrap();
        store.delete("x").unwrap();
        assert!(matches!(store.read("x", 0, 1), Err(WalStoreError::NotFound(_))));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2, "id and lock");
    }
}
