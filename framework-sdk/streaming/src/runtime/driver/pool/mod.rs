//! The executor pool: connected executors and the slots they run.
//!
//! ```text
//! listener.rs    accepts and authenticates executors
//! connection.rs  one executor's frames, pings and idle timeout
//! driver_worker.rs  runs slots in the driver while there is no executor
//! load.rs        how busy the pool is, for scaling
//! dispatch/      slot scheduling and retries (pure)
//! slots.rs       the engine's `SlotExecutor` implementation on top of these
//! ```

mod connection;
mod dispatch;
mod driver_worker;
mod listener;
mod load;
mod slots;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tepui_proto::release::Release;
use tepui_std_ext::sync::lock;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use self::load::LoadMeter;
use super::fleet::SlotActivity;
use super::observer::Peer;
use crate::runtime::batch::{SlotFailure, SlotResult};
use crate::runtime::wire::{ExecutorKind, ToExecutor};
use crate::storage::backends::cluster::StoreDelay;

pub(crate) use driver_worker::run_driver_worker;
pub(crate) use listener::{Admission, Listener};
pub(crate) use load::SlotLoad;
pub(crate) use slots::PoolSlots;

/// Capacity of the queue of frames to one executor.
const OUTBOX_CAPACITY: usize = 128;
/// Capacity of the queue of events to the engine.
const INBOX_CAPACITY: usize = 1024;
/// An executor is stuck if an attempt outlasts its batch by this much, and by twice the time of that batch.
const STUCK_TIMEOUT: Duration = Duration::from_secs(10);
/// An executor that has missed this many pings gets no slot that another can take.
const AVOIDED_AFTER_PINGS: u32 = 2;
/// The response to an overdue ping wakes no task, so a wait for it polls.
const RESPONSE_POLL_INTERVAL: Duration = Duration::from_millis(200);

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
    PythonFailed { connection: ConnectionId, attempt: String, failure: SlotFailure },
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
    is_batch_late: Arc<AtomicBool>,
    load: Arc<Mutex<LoadMeter>>,
    /// Canceled once the driver may run slots itself.
    may_use_driver: CancellationToken,
    /// How often an executor has disconnected or fallen silent.
    losses: Arc<AtomicU64>,
    /// Notified when an executor misses its first ping.
    pub(super) first_missed_ping: Arc<Notify>,
    /// Why no slot may start yet.
    pub(super) hold: watch::Sender<Option<String>>,
    /// The leader's suspicion timeout, which the lease publishes and which applies to executors too.
    pub(super) suspicion_timeout: watch::Sender<Option<Duration>>,
    pub(super) peers: watch::Sender<Vec<Peer>>,
    /// The tasks of the receivers that do not connect, although their agents respond to the driver.
    pub(super) stuck_receivers: watch::Sender<BTreeSet<String>>,
    /// The agents of silent receivers to which the driver's path works.
    pub(super) reachable_agents: watch::Sender<BTreeSet<String>>,
}

#[derive(Clone, Debug)]
struct Member {
    executor: String,
    release: Option<Release>,
    outbox: mpsc::Sender<ToExecutor>,
    /// It has not responded to pings for the suspicion timeout.
    is_silent: bool,
    missed_pings: u32,
    /// Its last attempt has failed or stalled.
    has_failed: bool,
    /// The driver no longer needs it, so its end is not a loss.
    is_surplus: bool,
    store_delay: Option<StoreDelay>,
    /// The attempts that it has reported as advancing, until the engine takes them.
    advancing: Vec<String>,
    /// The attempts that await its response. Those of finished batches have the time at which it counts as stuck.
    attempts: BTreeMap<String, Option<Instant>>,
}

impl Member {
    fn is_unresponsive(&self) -> bool {
        self.is_silent || self.attempts.values().flatten().any(|stuck_at| *stuck_at <= Instant::now())
    }
}

impl Default for ConnectedExecutors {
    fn default() -> Self {
        Self {
            members: Arc::default(),
            changes: watch::Sender::new(0),
            health: watch::Sender::new(Ok(None)),
            is_batch_late: Arc::default(),
            load: Arc::default(),
            may_use_driver: CancellationToken::new(),
            losses: Arc::default(),
            first_missed_ping: Arc::default(),
            hold: watch::Sender::new(None),
            suspicion_timeout: watch::Sender::new(None),
            peers: watch::Sender::default(),
            stuck_receivers: watch::Sender::default(),
            reachable_agents: watch::Sender::default(),
        }
    }
}

impl ConnectedExecutors {
    /// Returns the task IDs of the connected standing executors.
    pub(crate) fn executors(&self) -> Vec<String> {
        self.list_executors(ExecutorKind::Standing)
    }

    pub(crate) fn list_executors(&self, kind: ExecutorKind) -> Vec<String> {
        let mut executors: Vec<String> =
            lock(&self.members).values().map(|member| member.executor.clone()).collect();
        executors.retain(|executor| ExecutorKind::of(executor) == kind);
        executors.sort();
        executors.dedup();
        executors
    }

    /// Returns the connected executors whose release is older than this build's, each with that release.
    pub(super) fn list_outdated(&self) -> BTreeMap<String, Option<Release>> {
        let current = Some(Release::current());
        let members = lock(&self.members);
        let outdated = members.values().filter(|member| member.release < current);
        outdated.map(|member| (member.executor.clone(), member.release)).collect()
    }

    fn set_release(&self, connection: ConnectionId, release: Option<Release>) {
        if let Some(member) = lock(&self.members).get_mut(&connection) {
            member.release = release;
        }
    }

    /// Lets the driver run slots whenever no executor responds.
    pub(crate) fn allow_driver_worker(&self) {
        self.may_use_driver.cancel();
    }

    pub(crate) fn read_load(&self) -> SlotLoad {
        lock(&self.load).read(Instant::now())
    }

    fn set_busy(&self, is_busy: bool) {
        lock(&self.load).set_busy(is_busy, Instant::now());
    }

    /// Wakes the framework scheduler, which may add executors for this very batch.
    fn report_backlog(&self) {
        lock(&self.load).add_backlog();
        self.changes.send_modify(|count| *count += 1);
    }

    /// Returns the task IDs of the executors that are connected, but silent or stuck on every connection.
    pub(crate) fn silent_executors(&self) -> BTreeSet<String> {
        let members = lock(&self.members);
        let silent = members.values().filter(|member| member.is_unresponsive());
        let mut executors: BTreeSet<String> = silent.map(|member| member.executor.clone()).collect();
        for member in members.values().filter(|member| !member.is_unresponsive()) {
            executors.remove(&member.executor);
        }
        executors
    }

    pub(super) fn find_activity(&self) -> SlotActivity {
        if self.is_batch_late.load(Ordering::Relaxed) {
            return SlotActivity::Late;
        }

        let is_busy = |member: &Member| !member.attempts.is_empty() && !member.is_unresponsive();
        if lock(&self.members).values().any(is_busy) { SlotActivity::Running } else { SlotActivity::Idle }
    }

    /// Returns the task IDs of the executors whose last attempt has failed or stalled.
    pub(super) fn list_failing(&self) -> BTreeSet<String> {
        let members = lock(&self.members);
        members.values().filter(|member| member.has_failed).map(|member| member.executor.clone()).collect()
    }

    fn set_failed(&self, connection: ConnectionId, has_failed: bool) {
        if let Some(member) = lock(&self.members).get_mut(&connection) {
            member.has_failed = has_failed;
        }
    }

    fn begin_attempt(&self, connection: ConnectionId, attempt: &str) {
        if let Some(member) = lock(&self.members).get_mut(&connection) {
            member.attempts.insert(attempt.to_owned(), None);
        }
    }

    fn end_attempt(&self, connection: ConnectionId, attempt: &str) {
        if let Some(member) = lock(&self.members).get_mut(&connection) {
            member.attempts.remove(attempt);
        }
    }

    /// Records that other executors have overtaken the attempts that still run, in a batch that took `elapsed`.
    fn end_batch(&self, elapsed: Duration) {
        for stuck_at in lock(&self.members).values_mut().flat_map(|member| member.attempts.values_mut()) {
            stuck_at.get_or_insert(Instant::now() + STUCK_TIMEOUT.max(2 * elapsed));
        }
    }

    /// Returns whether an executor misses pings, or still runs an attempt of a finished batch.
    fn is_behind(&self, connection: ConnectionId) -> bool {
        lock(&self.members).get(&connection).is_some_and(|member| {
            member.missed_pings >= AVOIDED_AFTER_PINGS || member.attempts.values().any(Option::is_some)
        })
    }

    pub(super) fn has_missed_ping(&self, task: &str) -> bool {
        lock(&self.members).values().any(|member| member.executor == task && member.missed_pings > 0)
    }

    /// Waits until an executor that has missed a ping counts as silent. Returns `false` if it responds or leaves.
    pub(super) async fn confirm_silence(&self, task: &str) -> bool {
        let mut changes = self.changes();
        while self.has_missed_ping(task) {
            if self.silent_executors().contains(task) {
                return true;
            }
            let _ = timeout(RESPONSE_POLL_INTERVAL, changes.changed()).await;
        }
        false
    }

    fn set_missed_pings(&self, connection: ConnectionId, count: u32) {
        if let Some(member) = lock(&self.members).get_mut(&connection) {
            member.missed_pings = count;
        }
        if count == 1 {
            self.first_missed_ping.notify_one();
        }
    }

    fn is_silent(&self, connection: ConnectionId) -> bool {
        lock(&self.members).get(&connection).is_some_and(|member| member.is_silent)
    }

    fn is_unresponsive(&self, connection: ConnectionId) -> bool {
        lock(&self.members).get(&connection).is_some_and(Member::is_unresponsive)
    }

    fn set_silent(&self, connection: ConnectionId, is_silent: bool) {
        if let Some(member) =
            lock(&self.members).get_mut(&connection).filter(|member| member.is_silent != is_silent)
        {
            member.is_silent = is_silent;
            self.losses.fetch_add(u64::from(is_silent), Ordering::Relaxed);
            let change = if is_silent { "stopped responding" } else { "responds again" };
            tracing::info!(executor = member.executor, "executor {change}");
            self.changes.send_modify(|count| *count += 1);
        }
    }

    /// Returns a receiver that is notified when an executor connects, disconnects, falls silent or responds again, and
    /// when a batch has a backlog.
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

    fn set_advancing(&self, connection: ConnectionId, attempts: Vec<String>) {
        if let Some(member) = lock(&self.members).get_mut(&connection) {
            member.advancing = attempts;
        }
    }

    /// Returns the attempts that were reported as advancing since the last call.
    fn take_advancing(&self) -> Vec<String> {
        lock(&self.members).values_mut().flat_map(|member| std::mem::take(&mut member.advancing)).collect()
    }

    /// Asks every executor to exit.
    pub(crate) fn stop_all(&self, reason: &str) {
        for member in lock(&self.members).values() {
            // An executor with a full queue is killed later with the framework's other tasks.
            let _ = member.outbox.try_send(ToExecutor::Stop { reason: reason.to_owned(), exit: true });
        }
    }

    /// Records that the driver is about to kill an executor that it does not need.
    pub(crate) fn mark_surplus(&self, executor: &str) {
        for member in lock(&self.members).values_mut() {
            member.is_surplus |= member.executor == executor;
        }
    }

    fn join(&self, connection: ConnectionId, executor: &str, outbox: mpsc::Sender<ToExecutor>) {
        lock(&self.members).insert(
            connection,
            Member {
                executor: executor.to_owned(),
                release: Some(Release::current()),
                outbox,
                is_silent: false,
                missed_pings: 0,
                has_failed: false,
                is_surplus: false,
                store_delay: None,
                advancing: Vec::new(),
                attempts: BTreeMap::new(),
            },
        );
        self.changes.send_modify(|count| *count += 1);
    }

    fn leave(&self, connection: ConnectionId) {
        let member = lock(&self.members).remove(&connection);
        if member.is_some_and(|member| !member.is_silent && !member.is_surplus) {
            self.losses.fetch_add(1, Ordering::Relaxed);
        }
        self.changes.send_modify(|count| *count += 1);
    }
}

pub(crate) fn event_channel() -> (mpsc::Sender<PoolEvent>, mpsc::Receiver<PoolEvent>) {
    mpsc::channel(INBOX_CAPACITY)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_surplus_executor_is_not_a_loss() {
        let connected = ConnectedExecutors::default();
        connected.join(ConnectionId(1), "x1", mpsc::channel(1).0);
        connected.join(ConnectionId(2), "x2", mpsc::channel(1).0);
        connected.mark_surplus("x1");

        connected.leave(ConnectionId(1));
        assert_eq!(connected.losses.load(Ordering::Relaxed), 0);
        connected.leave(ConnectionId(2));
        assert_eq!(connected.losses.load(Ordering::Relaxed), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn an_executor_is_stuck_only_in_an_attempt_that_another_has_finished() {
        let connected = ConnectedExecutors::default();
        let connection = ConnectionId(1);
        connected.join(connection, "x1", mpsc::channel(1).0);
        connected.begin_attempt(connection, "t1");
        tokio::time::advance(10 * STUCK_TIMEOUT).await;
        assert!(!connected.is_behind(connection));

        connected.end_batch(Duration::from_secs(3));
        assert!(connected.is_behind(connection) && connected.silent_executors().is_empty());
        assert_eq!(connected.find_activity(), SlotActivity::Running);
        tokio::time::advance(STUCK_TIMEOUT).await;
        assert_eq!(connected.find_activity(), SlotActivity::Idle);
        assert_eq!(Vec::from_iter(connected.silent_executors()), ["x1"]);

        connected.end_attempt(connection, "t1");
        assert!(!connected.is_behind(connection) && connected.silent_executors().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_silence_is_confirmed_only_after_the_suspicion_timeout() {
        for (missed, is_silent) in [(0, false), (5, true)] {
            let connected = ConnectedExecutors::default();
            let connection = ConnectionId(1);
            connected.join(connection, "x1", mpsc::channel(1).0);
            connected.set_missed_pings(connection, 4);

            let mut verdict = Box::pin(connected.confirm_silence("x1"));
            timeout(Duration::from_secs(1), &mut verdict).await.unwrap_err();

            connected.set_missed_pings(connection, missed);
            connected.set_silent(connection, is_silent);
            assert_eq!(verdict.await, is_silent);
        }
    }

    #[test]
    fn missed_pings_cause_one_check_and_keep_slots_away_without_a_suspicion() {
        let connected = ConnectedExecutors::default();
        let connection = ConnectionId(1);
        connected.join(connection, "x1", mpsc::channel(1).0);

        for (missed, is_checked, is_avoided) in
            [(0, false, false), (1, true, false), (2, false, true), (0, false, false)]
        {
            connected.set_missed_pings(connection, missed);
            assert_eq!(connected.first_missed_ping.notified().now_or_never().is_some(), is_checked);
            assert_eq!(connected.has_missed_ping("x1"), missed > 0);
            assert_eq!(connected.is_behind(connection), is_avoided);
            assert!(connected.silent_executors().is_empty());
        }
    }
}
