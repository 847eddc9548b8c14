//! Fetcher cache: keeps downloaded files, downloads each only once at a time, and evicts the least recently used.
//!
//! Entries are per user, because the user who can read a local file, or who fetches a file first, may not be trusted by
//! another. The cache is emptied when the agent starts.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::watch;

/// UID and URI.
type Key = (u32, String);

pub(crate) struct Cache {
    folder: PathBuf,
    bytes_max: u64,
    entries: Mutex<Entries>,
}

#[derive(Default)]
struct Entries {
    all: BTreeMap<Key, Entry>,
    /// Logical clock for file names and LRU order.
    clock: u64,
}

struct Entry {
    path: PathBuf,
    /// Number of current users.
    users: usize,
    last_use: u64,
    state: State,
}

enum State {
    /// The channel closes when the download succeeds or fails.
    Fetching(watch::Receiver<()>),
    Ready {
        bytes: u64,
    },
}

/// A cached file that is not evicted while this guard lives.
pub(crate) struct Kept {
    cache: Arc<Cache>,
    key: Key,
    pub(crate) path: PathBuf,
}

/// A cache slot for a file that is being downloaded. If it is dropped without `keep`, the waiters retry themselves.
pub(crate) struct Vacant {
    cache: Arc<Cache>,
    key: Key,
    pub(crate) path: PathBuf,
    kept: bool,
    _decided: watch::Sender<()>,
}

pub(crate) enum Found {
    Kept(Kept),
    Vacant(Vacant),
}

impl Cache {
    /// Opens the cache, emptying its directory.
    ///
    /// # Errors
    /// The directory cannot be emptied or created.
    pub(crate) fn open(folder: PathBuf, bytes_max: u64) -> io::Result<Self> {
        match fs::remove_dir_all(&folder) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            Ok(()) | Err(_) => {}
        }
        fs::create_dir_all(&folder)?;
        Ok(Self { folder, bytes_max, entries: Mutex::default() })
    }

    /// Returns the capacity. Files that are being downloaded or used may exceed it.
    pub(crate) fn bytes_max(&self) -> u64 {
        self.bytes_max
    }

    /// Returns the cached file, waiting for a download in progress, or else a slot to download it into.
    ///
    /// # Errors
    /// The user's cache directory cannot be created.
    pub(crate) async fn find(self: &Arc<Self>, uid: u32, uri: &str) -> io::Result<Found> {
        let key = (uid, uri.to_owned());
        loop {
            let mut fetching = {
                let mut entries = self.entries();
                entries.clock += 1;
                let clock = entries.clock;
                match entries.all.get_mut(&key) {
                    Some(entry) => match &entry.state {
                        State::Ready { .. } => {
                            entry.users += 1;
                            entry.last_use = clock;
                            let path = entry.path.clone();
                            return Ok(Found::Kept(Kept { cache: self.clone(), key, path }));
                        }
                        State::Fetching(decided) => decided.clone(),
                    },
                    None => {
                        let path = self.folder_of(uid)?.join(clock.to_string());
                        let (sender, decided) = watch::channel(());
                        let state = State::Fetching(decided);
                        let entry = Entry { path: path.clone(), users: 0, last_use: clock, state };
                        entries.all.insert(key.clone(), entry);
                        let cache = self.clone();
                        return Ok(Found::Vacant(Vacant { cache, key, path, kept: false, _decided: sender }));
                    }
                }
            };
            let _closed = fetching.changed().await;
        }
    }

    /// Returns a user's cache directory, which only that user can access. Creates it if necessary.
    fn folder_of(&self, uid: u32) -> io::Result<PathBuf> {
        use std::os::unix::fs::{DirBuilderExt, chown};
        let folder = self.folder.join(uid.to_string());
        if !folder.exists() {
            fs::DirBuilder::new().mode(0o700).create(&folder)?;
            if nix::unistd::Uid::effective().as_raw() != uid {
                chown(&folder, Some(uid), None)?;
            }
        }
        Ok(folder)
    }

    fn entries(&self) -> MutexGuard<'_, Entries> {
        // Nothing panics while the lock is held.
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Evicts the least recently used files until the rest fit. A file larger than the whole cache is evicted after
    /// use.
    fn shrink(&self, entries: &mut Entries) {
        let bytes = |entry: &Entry| match entry.state {
            State::Ready { bytes } => bytes,
            State::Fetching(_) => 0,
        };
        while entries.all.values().map(bytes).sum::<u64>() > self.bytes_max {
            let unused = entries.all.iter().filter(|(_, entry)| entry.users == 0 && bytes(entry) > 0);
            let Some(key) = unused.min_by_key(|(_, entry)| entry.last_use).map(|(key, _)| key.clone()) else {
                return;
            };
            if let Some(entry) = entries.all.remove(&key) {
                discard(&entry.path);
            }
        }
    }
}

impl Vacant {
    /// Marks the download as complete.
    pub(crate) fn keep(mut self) -> Kept {
        self.kept = true;
        let bytes = fs::metadata(&self.path).map_or(0, |metadata| metadata.len());
        let mut entries = self.cache.entries();
        if let Some(entry) = entries.all.get_mut(&self.key) {
            entry.users = 1;
            entry.state = State::Ready { bytes };
        }
        self.cache.shrink(&mut entries);
        drop(entries);
        Kept { cache: self.cache.clone(), key: self.key.clone(), path: self.path.clone() }
    }
}

impl Drop for Vacant {
    fn drop(&mut self) {
        if !self.kept {
            self.cache.entries().all.remove(&self.key);
            discard(&self.path);
        }
    }
}

impl Drop for Kept {
    fn drop(&mut self) {
        let mut entries = self.cache.entries();
        if let Some(entry) = entries.all.get_mut(&self.key) {
            entry.users = entry.users.saturating_sub(1);
        }
        self.cache.shrink(&mut entries);
    }
}

fn discard(path: &Path) {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            tracing::warn!(path = %path.display(), %error, "failed to remove a fetched file");
        }
        Ok(()) | Err(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn own() -> u32 {
        nix::unistd::Uid::effective().as_raw()
    }

    async fn fetch(cache: &Arc<Cache>, uri: &str, bytes: usize) -> Kept {
        match cache.find(own(), uri).await.unwrap() {
            Found::Kept(kept) => kept,
            Found::Vacant(vacant) => {
                fs::write(&vacant.path, vec![0; bytes]).unwrap();
                vacant.keep()
            }
        }
    }

    #[tokio::test]
    async fn concurrent_requests_wait_for_a_download_and_retry_if_it_fails() {
        let folder = tempfile::tempdir().unwrap();
        let cache = Arc::new(Cache::open(folder.path().join("cache"), 100).unwrap());
        let Found::Vacant(first) = cache.find(own(), "a").await.unwrap() else { panic!("already cached") };
        // The futures are polled in order, so the second is already waiting when the first gives up.
        let second = async { matches!(cache.find(own(), "a").await.unwrap(), Found::Vacant(_)) };
        let (is_next, ()) = tokio::join!(biased; second, async { drop(first) });
        assert!(is_next, "the waiter must get the slot");
        let Found::Vacant(third) = cache.find(own(), "a").await.unwrap() else { panic!("already cached") };
        let fetched = async {
            fs::write(&third.path, "x").unwrap();
            third.keep()
        };
        let (found, kept) = tokio::join!(biased; fetch(&cache, "a", 0), fetched);
        assert_eq!(found.path, kept.path);
    }

    #[tokio::test]
    async fn eviction_is_lru_and_skips_files_in_use() {
        let folder = tempfile::tempdir().unwrap();
        let cache = Arc::new(Cache::open(folder.path().join("cache"), 100).unwrap());
        let used = fetch(&cache, "used", 40).await;
        let old = fetch(&cache, "old", 40).await.path.clone();
        let new = fetch(&cache, "new", 40).await.path.clone();
        assert!(used.path.exists() && !old.exists() && new.exists());
        let large = fetch(&cache, "large", 1_000).await;
        assert!(large.path.exists() && !new.exists());
        let path = large.path.clone();
        drop(large);
        assert!(!path.exists() && used.path.exists());
        drop(used);
        assert_eq!(cache.entries().all.len(), 1);
    }
}
