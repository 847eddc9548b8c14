//! Simulated replica: a persistent disk and data directory, and a sequence of processes, each with its own runtime and
//! clock.
//!
//! A paused process does nothing while its clock advances, as under SIGSTOP.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::runtime::{Builder, Runtime};

use super::disk::Disk;
use super::machine::{Machine, SharedChecks, State};
use super::network::Socket;
use crate::card::{self, Card};
use crate::config::{Config, DiskLimits, Peer, Timing};
use crate::error::OpenError;
use crate::fatal::Fatal;
use crate::log::LogStore;
use crate::log::simulated::{self, LogDisk};
use crate::network::Carrier;
use crate::seat::Incarnation;
use crate::store::RaftStore;
use crate::surroundings::{Serve, Surroundings};

/// Log cache size in bytes, small enough that some reads go to the disk.
const CACHE_BYTES: usize = 8 << 10;

/// Disk thresholds, scaled down for the simulation.
pub(super) const LIMITS: DiskLimits = DiskLimits { low_bytes: 1_000, full_bytes: 400, ..DiskLimits::DEFAULT };
const PLENTY: u64 = 1 << 40;

/// Snapshot interval and log retention, in entries.
#[derive(Clone, Copy, Debug)]
pub(super) struct Keeping {
    snapshot_every: u64,
    behind_it: u64,
}

impl Keeping {
    /// Every fourth seed keeps almost no log. A briefly absent replica then gets a snapshot, which may replace the end
    /// of its log. Also, a new leader's first message, which has at most eight entries, reaches the point where the old
    /// leader's log diverges.
    pub(super) fn of_run(seed: u64) -> Keeping {
        if seed.is_multiple_of(4) {
            Keeping { snapshot_every: 10, behind_it: 0 }
        } else {
            Keeping { snapshot_every: 150, behind_it: 60 }
        }
    }
}

/// Disk and network of a simulated process.
struct Simulated {
    disk: Disk,
    socket: Arc<Socket>,
}

impl Surroundings for Simulated {
    fn open_log(
        &self,
        config: &Config,
        fatal: Fatal,
    ) -> BoxFuture<'static, Result<(LogStore, Incarnation), OpenError>> {
        let (disk, node_id, dir) = (self.disk.clone(), config.node_id, config.dir.clone());
        Box::pin(async move {
            let damaged =
                |damage: simulated::Damage| OpenError::Damaged { file: dir.clone(), reason: damage.0 };
            card::make_folder(&dir)?;
            let mut found = disk.recover(CACHE_BYTES).map_err(damaged)?;
            if found.identity.is_none() {
                found = simulated::create(&disk, node_id)
                    .map_err(|source| OpenError::Io { what: "simulated disk".to_owned(), source })?;
            }
            let log = simulated::start(Arc::new(disk), found, CACHE_BYTES, fatal);
            Ok((log, Card::complete(&dir, node_id)?))
        })
    }

    fn carrier(&self, _config: &Config) -> Result<Arc<dyn Carrier>, OpenError> {
        Ok(Arc::<Socket>::clone(&self.socket))
    }

    fn listen(&self, config: &Config) -> BoxFuture<'static, Result<(SocketAddr, Serve), OpenError>> {
        let listening = self.socket.listen(config.peer_listen);
        Box::pin(async move { Ok(listening) })
    }
}

/// A running process.
pub(super) struct Process {
    pub(super) store: RaftStore,
    pub(super) state: Arc<Mutex<State>>,
    runtime: Runtime,
}

impl Process {
    /// Enters the process's runtime, so that calls use its clock until the guard is dropped.
    pub(super) fn enter(&self) -> tokio::runtime::EnterGuard<'_> {
        self.runtime.enter()
    }

    /// Spawns a task on the process's runtime.
    pub(super) fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        // The task finishes by itself or stops with the process.
        drop(self.runtime.spawn(work));
    }
}

/// A simulated replica.
pub(super) struct Replica {
    pub(super) id: u64,
    pub(super) disk: Disk,
    dir: PathBuf,
    keeping: Keeping,
    /// Free disk space in bytes.
    pub(super) room: u64,
    pub(super) process: Option<Process>,
    lives: u64,
    /// Time spent paused, in milliseconds.
    asleep_ms: u64,
    pub(super) paused: bool,
    /// When to restart it.
    pub(super) down_until: Option<u64>,
    /// Why it can no longer start.
    pub(super) refuses: Option<String>,
    /// Serial of the leadership that it reports.
    pub(super) lead: Option<u64>,
    /// Since when it has reported leadership without quorum contact.
    pub(super) out_of_touch_since: Option<u64>,
}

/// Returns the addresses of a replica.
pub(super) fn peer(id: u64) -> Peer {
    Peer { peer_addr: format!("10.0.0.{id}:7000"), api_addr: format!("api-{id}") }
}

impl Replica {
    pub(super) fn new(id: u64, dir: PathBuf, seed: u64, keeping: Keeping) -> Replica {
        Replica {
            id,
            disk: Disk::new(seed),
            dir,
            keeping,
            room: PLENTY,
            process: None,
            lives: 0,
            asleep_ms: 0,
            paused: false,
            down_until: None,
            refuses: None,
            lead: None,
            out_of_touch_since: None,
        }
    }

    /// Allocates the number of the next process.
    pub(super) fn next_life(&mut self) -> u64 {
        self.lives += 1;
        self.lives
    }

    /// Starts a process.
    pub(super) fn start(
        &mut self,
        life: u64,
        socket: Socket,
        checks: &SharedChecks,
    ) -> Result<(), OpenError> {
        let runtime = Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .map_err(|source| OpenError::Io { what: "runtime".to_owned(), source })?;
        let machine = Machine::new(self.id, life, Arc::clone(checks));
        let state = machine.shared();
        self.tell_room()?;
        let around = Simulated { disk: self.disk.clone(), socket: Arc::new(socket) };
        let store = runtime.block_on(RaftStore::open_in(&around, self.config(), machine))?;
        self.process = Some(Process { store, state, runtime });
        self.asleep_ms = 0;
        self.paused = false;
        self.lead = None;
        Ok(())
    }

    fn config(&self) -> Config {
        let addr = SocketAddr::from(([10, 0, 0, u8::try_from(self.id).unwrap_or(0)], 7000));
        let mut config = Config::new(self.id, &self.dir, addr, peer(self.id));
        config.secret = Some("simulated".to_owned());
        config.timing = Timing::default();
        config.snapshot_every_entries = self.keeping.snapshot_every;
        config.keep_entries = self.keeping.behind_it;
        config.disk = LIMITS;
        config.faults = Some(self.told());
        config
    }

    fn told(&self) -> PathBuf {
        self.dir.with_extension("faults")
    }

    /// Sets the free disk space; `None` means plenty.
    pub(super) fn has_room(&mut self, bytes: Option<u64>) -> Result<(), String> {
        self.room = bytes.unwrap_or(PLENTY);
        self.tell_room().map_err(|e| e.to_string())
    }

    fn tell_room(&self) -> Result<(), OpenError> {
        let file = self.told();
        let told = file.parent().map_or(Ok(()), std::fs::create_dir_all);
        told.and_then(|()| std::fs::write(&file, format!("free {}", self.room)))
            .map_err(|source| OpenError::Io { what: file.display().to_string(), source })
    }

    pub(super) fn contact_timeout_ms(&self) -> u64 {
        u64::try_from(self.config().contact_timeout().as_millis()).unwrap_or(u64::MAX)
    }

    /// Advances the replica by one millisecond.
    pub(super) fn step(&mut self) {
        if self.paused {
            self.asleep_ms += 1;
            return;
        }
        let asleep = std::mem::take(&mut self.asleep_ms);
        if let Some(process) = &self.process {
            process.runtime.block_on(async {
                if asleep > 0 {
                    tokio::time::advance(Duration::from_millis(asleep)).await;
                }
                tokio::time::sleep(Duration::from_millis(1)).await;
            });
        }
    }

    /// Kills the process. Unsynced commits may be lost.
    pub(super) fn crash(&mut self) {
        if let Some(process) = self.process.take() {
            // Drop the tasks first, so that nothing runs while the store is dropped.
            drop(process.runtime);
            drop(process.store);
            self.disk.crash();
        }
        self.paused = false;
        self.lead = None;
        self.out_of_touch_since = None;
    }
}
