//! Cache of resolved names. Each name has at most one lookup at a time, on a thread that belongs to no runtime.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tepui_std_ext::sync::lock;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, timeout_at};

use super::{NameScope, ResolveError};

/// Minimum interval between the lookups of a name. Only new connections cause lookups.
pub(super) const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
const PREFETCH_INTERVAL: Duration = Duration::from_secs(30);
/// An external name that was not used for this long may well have moved, so its next use waits for the lookup.
pub(super) const MAX_EXTERNAL_IDLE_TIME: Duration = Duration::from_secs(300);
/// Beyond this, the name with the oldest lookup is forgotten.
const MAX_NAMES: usize = 16_384;
const MAX_CONCURRENT_LOOKUPS: usize = 256;

type LookupResult = Result<Vec<SocketAddr>, ResolveError>;

#[derive(Default)]
struct NameEntry {
    /// The result of the last successful lookup.
    addresses: Vec<SocketAddr>,
    /// Set if the last lookup failed.
    error: Option<ResolveError>,
    /// Whether a name server has denied the name since it last resolved.
    is_deleted: bool,
    started_at: Option<Instant>,
    is_running: bool,
    /// The time between the starts of the last two lookups.
    idle_time: Duration,
}

impl NameEntry {
    fn is_usable(&self, scope: NameScope) -> bool {
        let is_outdated = self.is_deleted || (self.is_running && self.idle_time >= MAX_EXTERNAL_IDLE_TIME);
        !self.addresses.is_empty() && (scope == NameScope::Cluster || !is_outdated)
    }

    fn to_result(&self, name: &str, scope: NameScope) -> LookupResult {
        if self.is_usable(scope) {
            return Ok(self.addresses.clone());
        }
        Err(self.error.clone().unwrap_or_else(|| ResolveError::Pending { name: name.to_owned() }))
    }

    /// Marks a lookup as running, if one is due.
    fn try_start(&mut self, interval: Duration) -> bool {
        if self.is_running || self.started_at.is_some_and(|at| at.elapsed() < interval) {
            return false;
        }
        self.is_running = true;
        self.idle_time = self.started_at.map(|at| at.elapsed()).unwrap_or_default();
        self.started_at = Some(Instant::now());
        true
    }

    fn finish(&mut self, result: LookupResult) {
        self.is_running = false;
        match result {
            Ok(addresses) => {
                self.addresses = addresses;
                self.error = None;
                self.is_deleted = false;
            }
            Err(error) => {
                self.is_deleted |= matches!(error, ResolveError::NotFound { .. });
                self.error = Some(error);
            }
        }
    }
}

pub(super) struct NameCache {
    query: Arc<dyn Fn(&str) -> LookupResult + Send + Sync>,
    /// By lowercase name, which is how URLs have it.
    entries: Mutex<BTreeMap<String, watch::Sender<NameEntry>>>,
    threads: Arc<Semaphore>,
}

impl NameCache {
    pub(super) fn new(query: impl Fn(&str) -> LookupResult + Send + Sync + 'static) -> Self {
        let threads = Arc::new(Semaphore::new(MAX_CONCURRENT_LOOKUPS));
        Self { query: Arc::new(query), entries: Mutex::default(), threads }
    }

    pub(super) async fn resolve(&self, name: &str, scope: NameScope) -> LookupResult {
        let entry = self.refresh(name, REFRESH_INTERVAL);
        let mut updates = entry.subscribe();
        let finished = async { drop(updates.wait_for(|entry| !entry.is_running).await) };

        let is_usable = entry.borrow().is_usable(scope);
        let started_at = entry.borrow().started_at;
        match started_at {
            Some(started_at) if is_usable => {
                let _ = timeout_at(started_at + scope.refresh_wait(), finished).await;
            }
            _ => finished.await,
        }
        entry.borrow().to_result(name, scope)
    }

    pub(super) fn prefetch(&self, name: &str) {
        self.refresh(name, PREFETCH_INTERVAL);
    }

    pub(super) fn find_error(&self, name: &str) -> Option<ResolveError> {
        self.get(name)?.borrow().to_result(name, NameScope::Cluster).err()
    }

    pub(super) fn export<'a>(&self, names: impl Iterator<Item = &'a str>) -> String {
        let mut pairs = Vec::new();
        for name in names {
            let addresses = self.get(name).map(|entry| entry.borrow().addresses.clone()).unwrap_or_default();
            // The child may have a network of its own.
            let ips = addresses.iter().map(SocketAddr::ip).filter(|ip| !ip.is_loopback());
            pairs.extend(ips.map(|ip| format!("{name}={ip}")));
        }
        pairs.join(",")
    }

    pub(super) fn import(&self, known_hosts: &str) {
        for (name, ip) in known_hosts.split(',').filter_map(|pair| pair.split_once('=')) {
            let Ok(ip) = ip.parse() else { continue };
            let address = SocketAddr::new(ip, 0);
            self.get_or_insert(name).send_modify(|entry| {
                if entry.started_at.is_none() && !entry.addresses.contains(&address) {
                    entry.addresses.push(address);
                }
            });
        }
    }

    /// Starts a lookup, unless one is running or has started within `interval`.
    fn refresh(&self, name: &str, interval: Duration) -> watch::Sender<NameEntry> {
        let entry = self.get_or_insert(name);
        if entry.send_if_modified(|entry| entry.try_start(interval))
            && let Err(error) = self.spawn_lookup(name.to_owned(), entry.clone())
        {
            let error = ResolveError::Failed { name: name.to_owned(), reason: error.to_string() };
            entry.send_modify(|entry| entry.finish(Err(error)));
        }
        entry
    }

    fn spawn_lookup(&self, name: String, entry: watch::Sender<NameEntry>) -> std::io::Result<()> {
        let Ok(permit) = Arc::clone(&self.threads).try_acquire_owned() else {
            return Err(std::io::Error::other("too many lookups are waiting for the name server"));
        };

        let query = Arc::clone(&self.query);
        let lookup = move || {
            let result = query(&name);
            let has_resolved = !entry.borrow().addresses.is_empty();
            let has_failed = entry.borrow().error.is_some();
            entry.send_modify(|entry| entry.finish(result.clone()));

            if has_resolved
                && !has_failed
                && let Err(error) = result
            {
                tracing::warn!(%error, "a name has stopped resolving");
            }
            drop(permit);
        };
        std::thread::Builder::new().name("resolver".to_owned()).spawn(lookup).map(drop)
    }

    fn get(&self, name: &str) -> Option<watch::Sender<NameEntry>> {
        lock(&self.entries).get(&name.to_ascii_lowercase()).cloned()
    }

    fn get_or_insert(&self, name: &str) -> watch::Sender<NameEntry> {
        let name = name.to_ascii_lowercase();
        let mut entries = lock(&self.entries);
        if entries.len() >= MAX_NAMES && !entries.contains_key(&name) {
            let oldest = entries.iter().min_by_key(|(_, entry)| entry.borrow().started_at);
            let oldest = oldest.map(|(name, _)| name.clone()).unwrap_or_default();
            entries.remove(&oldest);
        }
        entries.entry(name).or_default().clone()
    }

    /// Waits until the lookup of a name has ended.
    #[cfg(test)]
    pub(super) async fn settle(&self, name: &str) {
        let mut updates = self.get_or_insert(name).subscribe();
        drop(updates.wait_for(|entry| !entry.is_running).await);
    }
}
