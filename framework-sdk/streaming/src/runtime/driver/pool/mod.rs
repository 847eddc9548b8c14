//! The executor pool: connected executors and the slots they run.
//!
//! ```text
//! listener.rs    accepts and authenticates executors
//! connection.rs  one executor's frames, pings and idle timeout
//! dispatch.rs    slot scheduling and retries (pure)
//! slots.rs       the engine's `SlotExecutor` implementation on top of these
//! ```

mod connection;
mod dispatch;
mod listener;
mod slots;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tepui_std_ext::sync::lock;
use tokio::sync::{mpsc, watch};

use crate::runtime::batch::{SlotFailure, SlotResult};
use crate::runtime::wire::ToExecutor;
use crate::storage::backends::cluster::StoreDelay;

pub(crate) use listener::{Admission, Listener};
pub(crate) use slots::PoolSlots;

/// Capacity of the queue of frames to one executor.
const OUTBOX_CAPACITY: usize = 128;
/// Capacity of the queue of events to the engine.
const INBOX_CAPACITY: usize = 1024;

/// Identifies a connection. An executor may reconnect before its old connection is detected as dead, so its name is not
/// enough.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ConnectionId(u64);

/// Events for the engine. All come from connections except `Killed`, for which the masters report that an executor was
/// killed by a signal or the memory limit. That executor may still appear connected.
#[derive(Debug)]
pub(crate) enum PoolEvent {
    Joined { connection: ConnectionId, executor: String, capacity: u32, outbox: mpsc::Sender<ToExecutor> },
    Left { connection: ConnectionId },
    Keys { connection: ConnectionId, attempt: String, keys: Bytes },
    Done { connection: ConnectionId, result: Box<SlotResult> },
    Failed { connection: ConnectionId, attempt: String, failure: SlotFailure },
    Stalled { connection: ConnectionId, attempt: String, reason: String },
    Killed { executor: String, reason: String },
}

/// The framework scheduler's report on unusable executors: no problem, a warning, or a failure if waiting for others is
/// pointless.
pub(crate) type PoolHealth = Result<Option<String>, SlotFailure>;

/// State shared between the framework scheduler and the engine: which executors are connected, and which are unusable.
#[derive(Clone, Debug)]
pub(crate) struct ConnectedExecutors {
    members: Arc<Mutex<BTreeMap<ConnectionId, Member>>>,
    changes: watch::Sender<u64>,
    health: watch::Sender<PoolHealth>,
    /// Why no slot may start yet.
    pub(super) hold: watch::Sender<Option<String>>,
    /// The leader's suspicion timeout, which the lease publishes and which applies to executors too.
    pub(super) suspicion_timeout: watch::Sender<Option<Duration>>,
}

#[derive(Clone, Debug)]
struct Member {
    executor: String,
    outbox: mpsc::Sender<ToExecutor>,
    /// It has not responded to pings for the suspicion timeout.
    is_silent: bool,
    store_delay: Option<StoreDelay>,
}

impl Default for ConnectedExecutors {
    fn default() -> Self {
        let health = watch::Sender::new(Ok(None));
        Self {
            members: Arc::default(),
            changes: watch::Sender::new(0),
            health,
            hold: watch::Sender::new(None),
            suspicion_timeout: watch::Sender::new(None),
        }
    }
}

impl ConnectedExecutors {
    /// Returns the task IDs of the connected executors.
    pub(crate) fn executors(&self) -> Vec<String> {
        let mut executors: Vec<String> =
            lock(&self.members).values().map(|member| member.executor.clone()).collect();
        executors.sort();
        executors.dedup();
        executors
    }

    /// Returns the task IDs of the executors that are connected, but respond on no connection.
    pub(crate) fn silent_executors(&self) -> BTreeSet<String> {
        let members = lock(&self.members);
        let silent = members.values().filter(|member| member.is_silent);
        let mut executors: BTreeSet<String> = silent.map(|member| member.executor.clone()).collect();
        for member in members.values().filter(|member| !member.is_silent) {
            executors.remove(&member.executor);
        }
        executors
    }

    fn is_silent(&self, connection: ConnectionId) -> bool {
        lock(&self.members).get(&connection).is_some_and(|member| member.is_silent)
    }

    fn set_silent(&self, connection: ConnectionId, is_silent: bool) {
        if let Some(member) =
            lock(&self.members).get_mut(&connection).filter(|member| member.is_silent != is_silent)
        {
            member.is_silent = is_silent;
            let change = if is_silent { "stopped responding" } else { "responds again" };
            tracing::info!(executor = member.executor, "executor {change}");
            self.changes.send_modify(|count| *count += 1);
        }
    }

    /// Returns a receiver that is notified when an executor connects, disconnects, falls silent or responds again.
    pub(crate) fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    /// Updates the report on unusable executors.
    pub(crate) fn set_health(&self, health: PoolHealth) {
        self.health.send_modify(|current| *current = health);
    }

    fn health(&self) -> PoolHealth {
        self.health.borrow().clone()
    }

    fn set_store_delay(&self, connection: ConnectionId, delay: Option<StoreDelay>) {
        if let Some(member) = lock(&self.members).get_mut(&connection) {
            member.store_delay = delay;
        }
    }

    /// Returns the worst delay that an executor reports.
    fn store_delay(&self) -> Option<StoreDelay> {
        lock(&self.members).values().filter_map(|member| member.store_delay.clone()).min()
    }

    /// Asks every executor to exit.
    pub(crate) fn stop_all(&self, reason: &str) {
        for member in lock(&self.members).values() {
            // An executor with a full queue is killed later with the framework's other tasks.
            let _ = member.outbox.try_send(ToExecutor::Stop { reason: reason.to_owned(), exit: true });
        }
    }

    fn join(&self, connection: ConnectionId, executor: &str, outbox: mpsc::Sender<ToExecutor>) {
        lock(&self.members).insert(
            connection,
            Member { executor: executor.to_owned(), outbox, is_silent: false, store_delay: None },
        );
        self.changes.send_modify(|count| *count += 1);
    }

    fn leave(&self, connection: ConnectionId) {
        lock(&self.members).remove(&connection);
        self.changes.send_modify(|count| *count += 1);
    }
}

/// Creates the event channel from the connections to the engine.
pub(crate) fn event_channel() -> (mpsc::Sender<PoolEvent>, mpsc::Receiver<PoolEvent>) {
    mpsc::channel(INBOX_CAPACITY)
}
