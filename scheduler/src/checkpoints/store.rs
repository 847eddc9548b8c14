//! `CheckpointStore`: ties this master's copies to its registry and its view of the membership.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tepui_checkpoints::local::{Catalog, LocalStore, StoreStatus};
use tepui_checkpoints::protocol::MasterView;
use tepui_checkpoints::rate::RateLimiter;
use tepui_checkpoints::{FileId, REGISTER_KEY, Refusal, StoreId, StoreRecord};
use tepui_raft_store::NodeId;
use tepui_scheduler_core::Registry;
use tepui_std_ext::sync::lock;
use tepui_tls::Tls;
use tokio::sync::Semaphore;

use super::disk::CheckpointDisk;
use crate::config::Config;
use crate::replication::applied_state::AppliedState;
use crate::replication::replica::Replica;
use crate::secret::Secret;

/// Maximum number of large steps that are written at once, which bounds the data ahead of an fsync of the Raft log.
const MAX_LARGE_STEPS: usize = 2;

/// Bounds the threads that a hung disk can take from tokio's pool of 512, which the rest of the master needs too.
static DISK_THREADS: Semaphore = Semaphore::const_new(320);

pub(crate) struct CheckpointStore {
    pub(crate) local: Arc<LocalStore<CheckpointDisk>>,
    /// Writes since the last scrape that a bound on size has refused, and that the rate bound has delayed.
    pub(super) full_writes: AtomicU64,
    pub(super) throttled_writes: AtomicU64,
    pub(super) node_id: NodeId,
    pub(super) secret: Option<Secret>,
    pub(super) tls: Tls,
    pub(super) replica: Arc<dyn Replica>,
    pub(super) state: Arc<AppliedState>,
    pub(super) rate: Mutex<RateLimiter>,
    pub(super) large_steps: Semaphore,
    /// Number of live files that each master lacks, as of the latest repair pass.
    pub(super) missing: Mutex<BTreeMap<NodeId, usize>>,
    /// Whether a read barrier has succeeded since the start. Before that, the membership may be arbitrarily old.
    pub(super) has_caught_up: AtomicBool,
    pub(super) started_at: Instant,
}

impl CheckpointStore {
    /// Reads the directory. Blocks.
    pub(crate) fn open(
        config: &Config,
        replica: Arc<dyn Replica>,
        state: Arc<AppliedState>,
        tls: Tls,
    ) -> io::Result<Arc<Self>> {
        Ok(Arc::new(Self {
            local: LocalStore::open(CheckpointDisk::new(config), config.checkpoints)?,
            full_writes: AtomicU64::new(0),
            throttled_writes: AtomicU64::new(0),
            node_id: config.node_id,
            secret: config.secret.clone(),
            tls,
            replica,
            state,
            rate: Mutex::new(RateLimiter::new(config.checkpoints.job_bytes_per_second)),
            large_steps: Semaphore::new(MAX_LARGE_STEPS),
            missing: Mutex::default(),
            has_caught_up: AtomicBool::new(false),
            started_at: Instant::now(),
        }))
    }

    /// Returns a store's record. Only a store that this master does not know yet needs a leader.
    pub(crate) async fn find_record(&self, store: &StoreId) -> Result<StoreRecord, Refusal> {
        let find = || RegistryCatalog(&self.state.latest().registry).find_store(store);
        if self.has_caught_up.load(Ordering::Acquire)
            && let StoreStatus::Known(record) = find()
        {
            return Ok(record);
        }

        self.catch_up().await?;
        match find() {
            StoreStatus::Known(record) => Ok(record),
            StoreStatus::Unknown => {
                Err(Refusal::NoStore(format!("the checkpoint store {store} does not exist")))
            }
        }
    }

    /// Read barrier: waits until the registry has every entry that was committed before this call.
    pub(crate) async fn catch_up(&self) -> Result<(), Refusal> {
        if let Err(error) = self.replica.wait_caught_up().await {
            return Err(Refusal::Unavailable(format!(
                "failed to confirm that the registry is current: {error}"
            )));
        }
        // After a fatal error, the registry no longer follows the log.
        if let Some(reason) = self.state.fatal().borrow().clone() {
            return Err(Refusal::Unavailable(reason));
        }

        self.has_caught_up.store(true, Ordering::Release);
        Ok(())
    }

    pub(crate) fn describe_master(&self) -> MasterView {
        let members = self.replica.members().borrow().clone();
        let mut view =
            MasterView { node: self.node_id, index: members.index.unwrap_or(0), ..MasterView::default() };
        for (node, member) in members.list {
            let group = if member.voter { &mut view.voters } else { &mut view.learners };
            group.insert(node, member.peer.api_addr);
        }
        view
    }

    /// Returns how many live files each master that responds lacks.
    pub(crate) fn list_missing(&self) -> BTreeMap<NodeId, usize> {
        lock(&self.missing).clone()
    }

    /// Returns how many live files this master lacks.
    pub(crate) fn count_missing(&self) -> usize {
        lock(&self.missing).get(&self.node_id).copied().unwrap_or(0)
    }

    /// Returns the local files that `registry` does not call garbage.
    pub(crate) fn list_live(&self, registry: &Registry) -> Vec<FileId> {
        self.local.list_live(&RegistryCatalog(registry))
    }

    /// Returns the size of a top-level role's files, and its bound.
    pub(crate) fn measure_role(&self, registry: &Registry, role: &str) -> (u64, u64) {
        let catalog = RegistryCatalog(registry);
        (self.local.measure_role(role, &catalog), self.local.find_role_bound(role, &catalog))
    }

    pub(crate) fn find_store_bound(&self, store: &StoreId) -> u64 {
        self.local.find_store_bound(store.driver(), &RegistryCatalog(&self.state.latest().registry))
    }

    pub(crate) fn path_of(&self, file: &FileId) -> PathBuf {
        self.local.disk().root.join(file.to_string())
    }

    /// Stops all deletion on this master until the result is dropped, or for at most `limit`.
    pub(crate) async fn pause_collection(&self, limit: Duration) -> CollectionPause {
        let local = self.local.clone();
        let expires_at = Instant::now() + limit;
        let until = expires_at - self.started_at;

        // It waits for a deletion in progress.
        let paused = run_blocking(move || {
            Ok(CollectionPause { id: local.pause_collection(until), local, expires_at })
        });
        let expired = |_| CollectionPause { id: 0, local: self.local.clone(), expires_at: self.started_at };
        paused.await.unwrap_or_else(expired)
    }

    /// Runs `work` on a blocking thread, with the latest registry and the time.
    pub(super) async fn with_local<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Arc<LocalStore<CheckpointDisk>>, &RegistryCatalog<'_>, Duration) -> Result<T, Refusal>
        + Send
        + 'static,
    ) -> Result<T, Refusal> {
        let local = self.local.clone();
        let latest = self.state.latest();
        let now = self.started_at.elapsed();
        run_blocking(move || work(&local, &RegistryCatalog(&latest.registry), now)).await
    }
}

/// Keeps this master from deleting checkpoint files.
pub(crate) struct CollectionPause {
    local: Arc<LocalStore<CheckpointDisk>>,
    id: u64,
    expires_at: Instant,
}

impl CollectionPause {
    pub(crate) fn is_held(&self) -> bool {
        Instant::now() < self.expires_at
    }
}

impl Drop for CollectionPause {
    fn drop(&mut self) {
        self.local.resume_collection(self.id);
    }
}

pub(super) struct RegistryCatalog<'a>(pub(super) &'a Registry);

impl RegistryCatalog<'_> {
    pub(super) fn has_stores(&self) -> bool {
        self.0.drivers.keys().any(|driver| self.read_register(driver).is_some())
    }
}

impl Catalog for RegistryCatalog<'_> {
    fn read_register(&self, driver: &str) -> Option<&[u8]> {
        Some(&self.0.register(driver, REGISTER_KEY)?.value[..])
    }

    fn find_role(&self, driver: &str) -> Option<&str> {
        Some(self.0.driver(driver)?.top_level_role())
    }

    fn find_role_bound(&self, role: &str) -> Option<u64> {
        self.0.role_policy(role)?.max_checkpoint_bytes
    }
}

pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Refusal> + Send + 'static,
) -> Result<T, Refusal> {
    let permit = DISK_THREADS.acquire().await.map_err(io::Error::other)?;
    let running = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        work()
    });
    running.await.map_err(io::Error::other)?
}
