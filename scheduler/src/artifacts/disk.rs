//! Artifact directory of one master: a file for each artifact, named by its SHA-256, and an index in memory.
//!
//! A file gets its name only when it is complete, verified and synced. The disk may be that of the Raft log, so writes
//! leave the log its space, and are synced in small steps with pauses: an fsync of the log never finds more than one
//! step of unwritten data ahead of it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tepui_proto::artifact::{ArtifactHasher, ArtifactId};
use tepui_std_ext::fs::sync_dir;
use tepui_std_ext::sync::lock;

use super::ArtifactError;
use super::owners::ArtifactOwners;
use super::retention::StoredCopy;
use crate::config::{ArtifactLimits, Config};

const WRITE_STEP_BYTES: usize = 1 << 20;
const READ_STEP_BYTES: u64 = 256 << 10;
/// Freeing many blocks at once can hold up the file system's journal.
const TRUNCATE_STEP_BYTES: u64 = 32 << 20;
const MAX_PAUSE: Duration = Duration::from_millis(500);
const PARTIAL_SUFFIX: &str = ".partial";

pub(crate) struct ArtifactDisk {
    pub(super) limits: ArtifactLimits,
    pub(super) owners: ArtifactOwners,
    /// Size of the latest Raft snapshot. The next one needs as much free space.
    pub(super) snapshot_bytes: AtomicU64,
    work_dir: PathBuf,
    dir: PathBuf,
    log_reserve_bytes: u64,
    /// Never held during I/O.
    index: Mutex<Index>,
    /// Held while a file is renamed or unlinked and the index is updated to match.
    names: Mutex<()>,
    /// Held during one step of writing and the pause after it.
    pacer: Mutex<()>,
}

#[derive(Default)]
struct Index {
    stored: BTreeMap<ArtifactId, StoredCopy>,
    /// Number and final size of the files that are being written, and how much of that is not on disk yet.
    partial_count: usize,
    partial_bytes: u64,
    unwritten_bytes: u64,
}

impl ArtifactDisk {
    /// Reads the directory, which the first upload creates, and deletes interrupted uploads. Blocks.
    pub(crate) fn open(config: &Config) -> io::Result<Arc<Self>> {
        let dir = config.work_dir.join(super::DIRECTORY);
        let mut index = Index::default();
        if dir.try_exists()? {
            for entry in fs::read_dir(&dir)? {
                let entry = entry?;
                let name = entry.file_name().to_string_lossy().into_owned();
                let metadata = entry.metadata()?;
                if let Some(id) = ArtifactId::parse(&name)
                    && metadata.is_file()
                {
                    index.stored.insert(id, StoredCopy::new(metadata.len(), Instant::now()));
                } else if name.ends_with(PARTIAL_SUFFIX) {
                    fs::remove_file(entry.path())?;
                } else {
                    tracing::warn!(path = %entry.path().display(), "ignoring an entry that is not an artifact");
                }
            }

            // The previous process may have been killed between a rename and its sync.
            sync_dir(&dir)?;
        }

        Ok(Arc::new(Self {
            limits: config.artifacts,
            owners: ArtifactOwners::open(&config.work_dir)?,
            snapshot_bytes: AtomicU64::new(0),
            work_dir: config.work_dir.clone(),
            dir,
            log_reserve_bytes: config.disk.low_bytes.saturating_add(config.disk.full_bytes),
            index: Mutex::new(index),
            names: Mutex::default(),
            pacer: Mutex::default(),
        }))
    }

    /// Returns the number and total size of the stored artifacts.
    pub(crate) fn measure(&self) -> (usize, u64) {
        let index = lock(&self.index);
        (index.stored.len(), index.stored.values().map(|copy| copy.bytes).sum())
    }

    pub(super) fn list(&self) -> BTreeMap<ArtifactId, StoredCopy> {
        lock(&self.index).stored.clone()
    }

    /// Restarts the grace period of an artifact and returns its copy, if there is one.
    pub(super) fn renew(&self, id: ArtifactId) -> Option<StoredCopy> {
        let mut index = lock(&self.index);
        let copy = index.stored.get_mut(&id)?;
        copy.used_at = Instant::now();
        Some(*copy)
    }

    /// Renews `ids`, and returns those that have no readable file of the right size. Blocks.
    pub(super) fn renew_all(&self, ids: &BTreeSet<ArtifactId>) -> Vec<ArtifactId> {
        ids.iter().copied().filter(|id| self.renew_on_disk(*id).is_none()).collect()
    }

    /// Like [`Self::renew`], but also checks that the file is readable and has the right size. Blocks.
    pub(super) fn renew_on_disk(&self, id: ArtifactId) -> Option<StoredCopy> {
        self.renew(id)
            .filter(|copy| !copy.is_unreadable)
            .filter(|copy| fs::metadata(self.path(id)).is_ok_and(|file| file.len() == copy.bytes))
    }

    /// Reserves room for a file. Blocks.
    pub(super) fn reserve(&self, bytes: u64) -> Result<Reservation<'_>, ArtifactError> {
        if bytes > self.limits.file_bytes {
            return Err(ArtifactError::TooLarge { bytes, limit: self.limits.file_bytes });
        }

        let mut index = lock(&self.index);
        let count = index.stored.len() + index.partial_count;
        let used = index.stored.values().map(|copy| copy.bytes).sum::<u64>() + index.partial_bytes;
        if count >= self.limits.count {
            return Err(ArtifactError::Full { count, bytes: used, flag: "--artifact-max-count" });
        }
        if used.checked_add(bytes).is_none_or(|total| total > self.limits.total_bytes) {
            return Err(ArtifactError::Full { count, bytes: used, flag: "--artifact-store-size" });
        }

        index.partial_count += 1;
        index.partial_bytes += bytes;
        index.unwritten_bytes += bytes;
        drop(index);

        // The reservation exists before the check, so that a failed check releases it.
        let reservation = Reservation { disk: self, bytes, unwritten_bytes: bytes };
        self.check_space(0)?;
        Ok(reservation)
    }

    /// Checks that the log keeps its space when all reserved bytes and `extra_bytes` are written. Blocks.
    pub(super) fn check_space(&self, extra_bytes: u64) -> Result<(), ArtifactError> {
        let needed = lock(&self.index).unwritten_bytes.saturating_add(extra_bytes);
        let dir = if self.dir.exists() { &self.dir } else { &self.work_dir };
        let stats = rustix::fs::statvfs(dir).map_err(io::Error::from)?;
        let free = stats.f_bavail.saturating_mul(stats.f_frsize);

        let floor = self.log_reserve_bytes.saturating_add(self.snapshot_bytes.load(Ordering::Relaxed));
        if free < floor.saturating_add(needed) {
            return Err(ArtifactError::NoSpace { free, floor, needed });
        }
        Ok(())
    }

    /// Stores `chunks` durably if they have this size and SHA-256, and otherwise leaves nothing behind. Blocks.
    pub(super) fn insert(
        &self,
        id: ArtifactId,
        bytes: u64,
        chunks: impl Iterator<Item = Bytes>,
    ) -> Result<(), ArtifactError> {
        let mut reservation = self.reserve(bytes)?;
        DirBuilder::new().recursive(true).mode(0o700).create(&self.dir)?;
        sync_dir(&self.work_dir)?;

        let partial = self.dir.join(format!("{}{PARTIAL_SUFFIX}", uuid::Uuid::new_v4()));
        let file = File::create_new(&partial)?;
        let stored = reservation.fill(&file, id, chunks).and_then(|()| {
            let _names = lock(&self.names);
            fs::rename(&partial, self.path(id))?;
            sync_dir(&self.dir)?;

            // The index lists the copy only once its name is durable.
            let now = Instant::now();
            lock(&self.index)
                .stored
                .insert(id, StoredCopy { verified_at: Some(now), ..StoredCopy::new(bytes, now) });
            Ok(())
        });

        if stored.is_err()
            && let Err(error) = fs::remove_file(&partial).and_then(|()| self.free_blocks(&file))
        {
            tracing::warn!(path = %partial.display(), %error, "failed to delete an incomplete artifact");
        }
        stored
    }

    /// Deletes a copy if `condition` holds, atomically with respect to uploads and renewals. Returns whether it did.
    /// Blocks.
    pub(super) fn remove_if(
        &self,
        id: ArtifactId,
        condition: impl FnOnce(&StoredCopy) -> bool,
    ) -> io::Result<bool> {
        let names = lock(&self.names);
        let mut index = lock(&self.index);
        let Some(copy) = index.stored.get(&id).copied().filter(condition) else { return Ok(false) };
        index.stored.remove(&id);
        drop(index);

        let file = File::options().write(true).open(self.path(id));
        if let Err(error) = fs::remove_file(self.path(id))
            && error.kind() != io::ErrorKind::NotFound
        {
            // The file still takes its space.
            lock(&self.index).stored.insert(id, StoredCopy { verified_at: None, ..copy });
            return Err(error);
        }
        drop(names);

        file.map_or(Ok(()), |file| self.free_blocks(&file))?;
        Ok(true)
    }

    /// Opens a copy for reading, without renewing it. Blocks.
    pub(super) fn read(self: &Arc<Self>, id: ArtifactId) -> Result<ArtifactReader, ArtifactError> {
        let copy = lock(&self.index).stored.get(&id).copied().ok_or(ArtifactError::Missing)?;
        let file = match File::open(self.path(id)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(self.discard(id, copy));
            }
            file => file.map_err(|error| self.mark_unreadable(id, copy, error))?,
        };

        let hasher = ArtifactHasher::default();
        Ok(ArtifactReader { disk: self.clone(), id, copy, file, hasher, remaining_bytes: copy.bytes })
    }

    /// Keeps a copy that could not be read, and has it repaired: read again, or else replaced from another master.
    fn mark_unreadable(&self, id: ArtifactId, opened: StoredCopy, cause: io::Error) -> ArtifactError {
        if let Some(copy) = lock(&self.index).stored.get_mut(&id)
            && copy.verified_at == opened.verified_at
        {
            copy.is_unreadable = true;
        }
        cause.into()
    }

    /// Deletes a corrupt copy, unless an upload has replaced it since it was opened.
    fn discard(&self, id: ArtifactId, opened: StoredCopy) -> ArtifactError {
        match self.remove_if(id, |copy| copy.verified_at == opened.verified_at) {
            Ok(true) => tracing::warn!(%id, "deleted a corrupt copy of an artifact"),
            Ok(false) => {}
            Err(error) => return error.into(),
        }
        ArtifactError::Corrupt
    }

    /// Shrinks an unlinked file step by step, unless a hard link elsewhere still needs its content.
    fn free_blocks(&self, file: &File) -> io::Result<()> {
        let metadata = file.metadata()?;
        let steps = if metadata.nlink() == 0 { metadata.len() / TRUNCATE_STEP_BYTES } else { 0 };
        (0..steps).rev().try_for_each(|step| self.pace(file, |file| file.set_len(step * TRUNCATE_STEP_BYTES)))
    }

    /// Changes and syncs a file, then leaves the disk idle for as long as that took.
    fn pace(&self, file: &File, change: impl FnOnce(&File) -> io::Result<()>) -> io::Result<()> {
        let _turn = lock(&self.pacer);
        let start = Instant::now();
        change(file)?;
        file.sync_data()?;
        std::thread::sleep(start.elapsed().min(MAX_PAUSE));
        Ok(())
    }

    pub(crate) fn path(&self, id: ArtifactId) -> PathBuf {
        self.dir.join(id.to_string())
    }
}

/// Room for one file, which counts against the limits until it is dropped.
pub(super) struct Reservation<'a> {
    disk: &'a ArtifactDisk,
    bytes: u64,
    unwritten_bytes: u64,
}

impl Reservation<'_> {
    fn fill(
        &mut self,
        file: &File,
        id: ArtifactId,
        chunks: impl Iterator<Item = Bytes>,
    ) -> Result<(), ArtifactError> {
        let mut hasher = ArtifactHasher::default();
        let mut buffer = Vec::new();
        for mut chunk in chunks {
            hasher.update(&chunk);
            while !chunk.is_empty() {
                buffer.extend_from_slice(&chunk.split_to(chunk.len().min(WRITE_STEP_BYTES - buffer.len())));
                if buffer.len() == WRITE_STEP_BYTES {
                    self.write_step(file, &buffer)?;
                    buffer.clear();
                }
            }
        }
        self.write_step(file, &buffer)?;

        if self.unwritten_bytes > 0 {
            return Err(ArtifactError::Length);
        }
        let actual = hasher.finish();
        if actual != id {
            return Err(ArtifactError::Checksum(actual));
        }
        Ok(())
    }

    fn write_step(&mut self, file: &File, data: &[u8]) -> Result<(), ArtifactError> {
        let bytes = data.len() as u64;
        let remaining_bytes = self.unwritten_bytes.checked_sub(bytes).ok_or(ArtifactError::Length)?;
        // The log and other programs may have taken space since the reservation.
        self.disk.check_space(0)?;
        self.disk.pace(file, |mut file| file.write_all(data))?;

        self.unwritten_bytes = remaining_bytes;
        lock(&self.disk.index).unwritten_bytes -= bytes;
        Ok(())
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        let mut index = lock(&self.disk.index);
        index.partial_count -= 1;
        index.partial_bytes -= self.bytes;
        index.unwritten_bytes -= self.unwritten_bytes;
    }
}

/// Reads a copy and verifies it. A corrupt copy is deleted, and its last chunk is never returned. An I/O error proves
/// nothing about the content, so it deletes nothing.
pub(super) struct ArtifactReader {
    disk: Arc<ArtifactDisk>,
    id: ArtifactId,
    copy: StoredCopy,
    file: File,
    hasher: ArtifactHasher,
    pub(super) remaining_bytes: u64,
}

impl ArtifactReader {
    /// Returns the next chunk. An empty file has one empty chunk. Blocks.
    pub(super) fn read_chunk(&mut self) -> Result<Bytes, ArtifactError> {
        match self.read_and_verify() {
            Ok(Some(chunk)) => Ok(chunk),
            Ok(None) => Err(self.disk.discard(self.id, self.copy)),
            Err(cause) => Err(self.disk.mark_unreadable(self.id, self.copy, cause)),
        }
    }

    /// Returns `None` if the file has the wrong length or SHA-256.
    fn read_and_verify(&mut self) -> io::Result<Option<Bytes>> {
        let mut chunk = vec![0; self.remaining_bytes.min(READ_STEP_BYTES) as usize];
        match self.file.read_exact(&mut chunk) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
            result => result?,
        }
        self.hasher.update(&chunk);
        self.remaining_bytes -= chunk.len() as u64;

        if self.remaining_bytes == 0 {
            if self.hasher.finish() != self.id || self.file.read(&mut [0])? != 0 {
                return Ok(None);
            }
            if let Some(copy) = lock(&self.disk.index).stored.get_mut(&self.id) {
                copy.verified_at = Some(Instant::now());
                copy.is_unreadable = false;
            }
        }
        Ok(Some(chunk.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(dir: &tempfile::TempDir) -> Arc<ArtifactDisk> {
        let mut config = Config::new(1, dir.path());
        config.artifacts = ArtifactLimits { file_bytes: 6, total_bytes: 10, count: 3, ..config.artifacts };
        ArtifactDisk::open(&config).unwrap()
    }

    fn insert(disk: &ArtifactDisk, content: &'static str) -> Result<ArtifactId, ArtifactError> {
        let id = ArtifactId::from_content(content.as_bytes());
        disk.insert(id, content.len() as u64, [content.into()].into_iter()).map(|()| id)
    }

    #[test]
    fn limits_count_uploads_in_progress() {
        let dir = tempfile::tempdir().unwrap();
        let disk = open(&dir);
        let rejection = |content| insert(&disk, content).unwrap_err().to_string();
        assert!(rejection("1234567").contains("--artifact-max-size"));
        let reservation = disk.reserve(6).unwrap();
        assert!(rejection("12345").contains("--artifact-store-size"));
        insert(&disk, "").and(insert(&disk, "1234")).unwrap();
        assert!(rejection("1").contains("--artifact-max-count"));
        drop(reservation);
        insert(&disk, "123456").unwrap();
        assert_eq!(disk.measure(), (3, 10));
    }

    #[test]
    fn a_failed_upload_leaves_nothing_behind() {
        let dir = tempfile::tempdir().unwrap();
        let (disk, id) = (open(&dir), ArtifactId::from_content(b"abc"));
        for (body, expected) in [("ab", "Content-Length"), ("abcd", "Content-Length"), ("abd", "SHA-256")] {
            let error = disk.insert(id, 3, [body.into()].into_iter()).unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
        }
        // The log comes to need the space in the middle of the upload.
        let chunks = std::iter::once_with(|| {
            disk.snapshot_bytes.store(u64::MAX, Ordering::Relaxed);
            "abc".into()
        });
        assert!(matches!(disk.insert(id, 3, chunks), Err(ArtifactError::NoSpace { .. })));
        assert!(matches!(disk.reserve(1), Err(ArtifactError::NoSpace { .. })));
        let index = lock(&disk.index);
        assert_eq!((index.partial_count, index.partial_bytes, index.unwritten_bytes), (0, 0, 0));
        assert_eq!((index.stored.len(), fs::read_dir(&disk.dir).unwrap().count()), (0, 0));
    }

    #[test]
    fn a_restart_keeps_artifacts_and_deletes_interrupted_uploads() {
        let dir = tempfile::tempdir().unwrap();
        let id = insert(&open(&dir), "abc").unwrap();
        let partial = dir.path().join("artifacts/x.partial");
        fs::write(&partial, "a").unwrap();
        assert_eq!(open(&dir).read(id).unwrap().read_chunk().unwrap(), "abc");
        assert!(!partial.exists());
    }

    #[test]
    fn a_corrupt_copy_is_deleted_unless_an_upload_has_replaced_it() {
        let dir = tempfile::tempdir().unwrap();
        let disk = open(&dir);
        for (corrupt, is_replaced) in [("abd", false), ("", false), ("abcd", false), ("abd", true)] {
            let id = insert(&disk, "abc").unwrap();
            fs::write(disk.path(id), corrupt).unwrap();
            let mut reader = disk.read(id).unwrap();
            if is_replaced {
                insert(&disk, "abc").unwrap();
            }
            assert!(matches!(reader.read_chunk(), Err(ArtifactError::Corrupt)));
            assert_eq!((disk.renew(id).is_some(), disk.path(id).exists()), (is_replaced, is_replaced));
        }
    }

    #[test]
    fn a_read_error_keeps_the_copy_and_asks_for_its_repair() {
        let dir = tempfile::tempdir().unwrap();
        let disk = open(&dir);
        let id = insert(&disk, "abc").unwrap();
        let ids = BTreeSet::from([id]);

        let mut reader = disk.read(id).unwrap();
        reader.file = File::options().write(true).open(disk.path(id)).unwrap();
        assert!(matches!(reader.read_chunk(), Err(ArtifactError::Disk(_))));
        assert_eq!(disk.renew_all(&ids), [id]);

        assert_eq!(disk.read(id).unwrap().read_chunk().unwrap(), "abc");
        assert!(disk.renew_all(&ids).is_empty());
    }

    #[test]
    fn an_upload_between_the_decision_and_the_deletion_keeps_the_copy() {
        let dir = tempfile::tempdir().unwrap();
        let disk = open(&dir);
        let id = insert(&disk, "abc").unwrap();
        let decided = disk.list()[&id].used_at;
        let renewed = disk.renew_on_disk(id).unwrap().used_at;
        assert!(!disk.remove_if(id, |copy| copy.used_at == decided).unwrap());
        assert!(disk.remove_if(id, |copy| copy.used_at == renewed).unwrap());
        assert!(disk.renew(id).is_none() && !disk.path(id).exists());
    }
}
