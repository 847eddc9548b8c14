//! The engine's `SlotExecutor` implementation for a cluster: runs a batch's slots on the connected executors.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval};
use tracing::{debug, info, warn};

use super::dispatch::SlotScheduler;
use super::{ConnectedExecutors, ConnectionId, PoolEvent};
use crate::language::job::RestartPolicy;
use crate::operators::Duplicates;
use crate::runtime::batch::{SlotFailure, SlotResult};
use crate::runtime::driver::{BatchWork, EarlyResults, Point, Probe, SlotExecutor};
use crate::runtime::wire::{ExecutorKind, Payload, ToExecutor};
use crate::storage::backends::cluster::StoreDelay;
use crate::storage::conditions::{Conditions, StallReason};
use crate::storage::liveness::TOLERATED_WAIT;

const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// A batch that has not advanced for this long is stalled, and a warning repeats at this interval.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// A batch is not late until it has waited this long for its next slot.
const MIN_LATE_DELAY: Duration = Duration::from_secs(5);
const NO_EXECUTORS: &str = "none is connected; check that an agent has room for `executors.cpus` and \
    `executors.mem` and shares the job's directories, and see the stderr of running executors";

struct Executor {
    name: String,
    capacity: u32,
    outbox: mpsc::Sender<ToExecutor>,
    /// Attempts without a result yet, including those of earlier batches.
    running: BTreeSet<String>,
    /// Attempts that wait for their duplicates. They take no capacity, or the slots that they wait for might find none.
    held: BTreeSet<String>,
}

/// The engine's response to the keys of an attempt.
struct Decision {
    connection: ConnectionId,
    attempt: String,
    duplicates: Result<Option<Duplicates>, SlotFailure>,
}

/// The keys of a batch that are with the engine.
struct KeyExchange<'a> {
    engine: &'a EarlyResults,
    pending: JoinSet<Decision>,
}

impl KeyExchange<'_> {
    fn submit(&mut self, connection: ConnectionId, attempt: String, slot: u32, keys: Bytes) {
        let duplicates = self.engine.find_duplicates(slot, keys);
        self.pending.spawn(async move { Decision { connection, attempt, duplicates: duplicates.await } });
    }
}

/// Runs slots on executors connected over TCP.
pub(crate) struct PoolSlots<P> {
    events: mpsc::Receiver<PoolEvent>,
    executors: BTreeMap<ConnectionId, Executor>,
    slot_timeout_ms: u64,
    policy: RestartPolicy,
    started_at: Instant,
    /// The time that made a slot of the last batch a straggler.
    last_straggler_ms: u64,
    probe: P,
    connected: ConnectedExecutors,
}

impl<P: Probe> PoolSlots<P> {
    pub(crate) fn new(
        events: mpsc::Receiver<PoolEvent>,
        slot_timeout: Duration,
        policy: RestartPolicy,
        probe: P,
        connected: ConnectedExecutors,
    ) -> Self {
        let slot_timeout_ms = u64::try_from(slot_timeout.as_millis()).unwrap_or(u64::MAX);
        Self {
            events,
            executors: BTreeMap::new(),
            slot_timeout_ms,
            policy,
            started_at: Instant::now(),
            last_straggler_ms: 0,
            probe,
            connected,
        }
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn start_attempts(&mut self, scheduler: &mut SlotScheduler, batch_age: Duration) {
        let free = |executor: &Executor| {
            executor.capacity.saturating_sub(u32::try_from(executor.running.len()).unwrap_or(u32::MAX))
        };
        let mut capacity = BTreeMap::new();
        for (id, executor) in &self.executors {
            if self.connected.is_silent(*id) {
                scheduler.on_silent(*id);
            } else {
                capacity.insert(*id, free(executor));
            }
        }

        // The driver's time and memory are for its state, so it runs slots only if no executor can.
        let is_driver = |id: &ConnectionId| {
            self.executors
                .get(id)
                .is_some_and(|executor| ExecutorKind::of(&executor.name) == ExecutorKind::Driver)
        };
        if capacity.keys().any(|id| !is_driver(id) && !self.connected.is_unresponsive(*id)) {
            capacity.retain(|id, _| !is_driver(id));
        }

        // What holds up one slot of an executor would hold up the next, so it only helps with a batch that is late.
        if batch_age < TOLERATED_WAIT && capacity.keys().any(|id| !self.connected.is_behind(*id)) {
            capacity.retain(|id, _| !self.connected.is_behind(*id));
        }

        let new_name = || uuid::Uuid::new_v4().simple().to_string();
        for (connection, task) in scheduler.assign(self.now_ms(), &mut capacity, new_name) {
            let Some(executor) = self.executors.get_mut(&connection) else { continue };
            debug!(executor = executor.name, batch = task.batch, slot = task.slot, "slot started");
            executor.running.insert(task.attempt.clone());
            self.connected.begin_attempt(connection, &task.attempt);
            if executor.outbox.try_send(ToExecutor::Run { task: Box::new(task) }).is_err() {
                // The queue is full or closed. Either way the executor is unusable, and its connection will end.
                self.remove_executor(connection, scheduler);
            }
        }
    }

    /// Reports whether the batch is late, given when it last advanced. Only the wait for a connected executor counts.
    /// Also reports whether more executors could shorten the batch, which they can if it `is_parallel` or late.
    fn report_pace(&self, scheduler: &SlotScheduler, advanced_at: &mut Instant, is_parallel: bool) {
        let is_held = self.connected.hold.borrow().is_some();
        if is_held || self.executors.is_empty() || self.connected.store_delay().is_some() {
            *advanced_at = Instant::now();
        }

        let waited = advanced_at.elapsed();
        let is_late = waited >= MIN_LATE_DELAY
            && waited >= Duration::from_millis(scheduler.find_slot_limit_ms(self.last_straggler_ms));
        self.connected.is_batch_late.store(is_late, Ordering::Relaxed);

        let is_running = self.executors.values().any(|executor| !executor.running.is_empty());
        self.connected.set_busy(is_late || (is_parallel && is_running));
    }

    /// Removes an executor and reassigns its slots. Idempotent.
    fn remove_executor(&mut self, connection: ConnectionId, scheduler: &mut SlotScheduler) {
        let Some(executor) = self.executors.remove(&connection) else { return };
        if !executor.running.is_empty() {
            info!(executor = executor.name, slots = executor.running.len(), "reassigning its slots");
        }
        scheduler.on_left(connection, &executor.name);
    }

    /// Lets a held attempt continue with its duplicates, or ends it if there are none.
    fn release(
        &mut self,
        connection: ConnectionId,
        attempt: String,
        duplicates: Option<Duplicates>,
        scheduler: &mut SlotScheduler,
    ) {
        let Some(executor) = self.executors.get_mut(&connection) else { return };
        executor.held.remove(&attempt);

        let message = match duplicates {
            Some(duplicates) => {
                executor.running.insert(attempt.clone());
                self.connected.begin_attempt(connection, &attempt);
                ToExecutor::Duplicates { attempt, duplicates: Payload::new(duplicates.0) }
            }
            None => ToExecutor::Discard { attempt },
        };
        if executor.outbox.try_send(message).is_err() {
            self.remove_executor(connection, scheduler);
        }
    }

    /// Ends the attempts that were still held when the previous batch ended.
    fn discard_held(&mut self, scheduler: &mut SlotScheduler) {
        let mut held = Vec::new();
        for (connection, executor) in &self.executors {
            held.extend(executor.held.iter().map(|attempt| (*connection, attempt.clone())));
        }
        for (connection, attempt) in held {
            self.release(connection, attempt, None, scheduler);
        }
    }

    fn on_decision(&mut self, decision: Decision, scheduler: &mut SlotScheduler) -> Result<(), SlotFailure> {
        let Decision { connection, attempt, duplicates } = decision;
        let duplicates = match duplicates? {
            Some(duplicates) => scheduler.on_decided(self.now_ms(), &attempt).then_some(duplicates),
            None => {
                scheduler.on_other_keys(&attempt)?;
                None
            }
        };
        self.release(connection, attempt, duplicates, scheduler);
        Ok(())
    }

    async fn reach_probe(&self, batch: u64) -> Result<(), SlotFailure> {
        let stopped = self.probe.reach(Point::MidSlots, batch).await;
        stopped.map_err(|stopped| SlotFailure::transient(stopped.to_string()))
    }

    async fn on_event(
        &mut self,
        event: PoolEvent,
        scheduler: &mut SlotScheduler,
        exchange: &mut KeyExchange<'_>,
        batch: u64,
    ) -> Result<(), SlotFailure> {
        match event {
            PoolEvent::Joined { connection, executor, capacity, outbox } => {
                let joined = Executor {
                    name: executor,
                    capacity,
                    outbox,
                    running: BTreeSet::new(),
                    held: BTreeSet::new(),
                };
                self.executors.insert(connection, joined);
            }
            PoolEvent::Left { connection } => self.remove_executor(connection, scheduler),
            PoolEvent::Killed { executor, reason } => {
                let connections = self.executors.iter().filter(|(_, known)| known.name == executor);
                let connections: Vec<ConnectionId> = connections.map(|(id, _)| *id).collect();
                for connection in connections {
                    self.remove_executor(connection, scheduler);
                }
                scheduler.on_killed(&executor, &reason)?;
            }
            PoolEvent::Keys { connection, attempt, keys } => {
                if let Some(executor) = self.executors.get_mut(&connection) {
                    executor.running.remove(&attempt);
                    executor.held.insert(attempt.clone());
                }
                match scheduler.on_keys(self.now_ms(), &attempt) {
                    Some(slot) => exchange.submit(connection, attempt, slot, keys),
                    None => self.release(connection, attempt, None, scheduler),
                }
                self.reach_probe(batch).await?;
            }
            PoolEvent::Done { connection, result } => {
                if let Some(executor) = self.executors.get_mut(&connection) {
                    executor.running.remove(&result.attempt);
                }
                scheduler.on_done(self.now_ms(), *result);
                self.reach_probe(batch).await?;
            }
            PoolEvent::Failed { connection, attempt, failure } => {
                if let Some(executor) = self.executors.get_mut(&connection) {
                    executor.running.remove(&attempt);
                    warn!(executor = executor.name, batch, %failure, "slot failed");
                }
                scheduler.on_failed(self.now_ms(), &attempt, failure)?;
            }
            PoolEvent::PythonFailed { connection, attempt, failure } => {
                if let Some(executor) = self.executors.get_mut(&connection) {
                    executor.running.remove(&attempt);
                    warn!(
                        executor = executor.name,
                        batch,
                        failure = failure.message,
                        "Python failed in a slot"
                    );
                }
                scheduler.on_python_failed(self.now_ms(), &attempt, failure)?;
            }
            PoolEvent::Stalled { connection, attempt, reason } => {
                if let Some(executor) = self.executors.get_mut(&connection) {
                    executor.running.remove(&attempt);
                }
                scheduler.on_stalled(self.now_ms(), &attempt, reason);
            }
        }
        Ok(())
    }
}

impl<P: Probe> SlotExecutor for PoolSlots<P> {
    async fn run(
        &mut self,
        work: BatchWork,
        conditions: &Conditions,
    ) -> Result<Vec<SlotResult>, SlotFailure> {
        let is_parallel = work.is_parallel || work.has_backlog;
        if work.has_backlog {
            self.connected.report_backlog();
        }

        let mut scheduler = SlotScheduler::new(work.tasks, self.slot_timeout_ms, self.policy);
        scheduler.expect_pace(self.last_straggler_ms);
        let mut ticks = interval(CHECK_INTERVAL);
        let start = Instant::now();
        let mut warn_at = start + WARNING_INTERVAL;
        let mut reported = 0;
        let mut stall_at = start + WARNING_INTERVAL;
        let mut advanced_at = start;
        let mut changes = self.connected.changes();
        let mut holds = self.connected.hold.subscribe();
        let mut exchange = KeyExchange { engine: &work.early_results, pending: JoinSet::new() };
        self.discard_held(&mut scheduler);

        loop {
            self.connected.health()?;
            for attempt in self.connected.take_advancing() {
                scheduler.on_progress(self.now_ms(), &attempt);
            }
            if scheduler.take_progress() {
                advanced_at = Instant::now();
                stall_at = advanced_at + WARNING_INTERVAL;
                warn_at = stall_at;
                conditions.extend_step();
            }

            let hold = holds.borrow_and_update().clone();
            let is_held = hold.is_some();
            if !is_held {
                self.start_attempts(&mut scheduler, start.elapsed());
            }

            while let Some(result) = scheduler.result(reported) {
                work.early_results.report(result);
                reported += 1;
            }
            self.report_pace(&scheduler, &mut advanced_at, is_parallel);
            conditions.set_stall(StallReason::Registry, scheduler.find_stall());
            if let Some(results) = scheduler.take_results() {
                self.connected.set_busy(false);
                self.connected.end_batch(start.elapsed());
                self.last_straggler_ms = scheduler.straggler_ms().unwrap_or(self.last_straggler_ms);
                conditions.set_stall(StallReason::Executors, None);
                return Ok(results);
            }

            let stall_reason = if is_held {
                hold
            } else if let Some(delay) = self.connected.store_delay() {
                Some(delay.describe())
            } else if self.executors.is_empty() {
                Some(self.warning().unwrap_or_else(|| NO_EXECUTORS.to_owned()))
            } else if Instant::now() >= stall_at && scheduler.find_stall().is_none() {
                scheduler.describe_unfinished()
            } else {
                None
            };
            conditions.set_stall(StallReason::Executors, stall_reason.as_deref());

            if Instant::now() >= warn_at {
                warn_at += WARNING_INTERVAL;
                let waiting = scheduler.waiting();
                let executors = self.executors.len();
                warn!(
                    batch = work.batch,
                    waiting,
                    executors,
                    registry = scheduler.find_stall(),
                    "slots are still running or waiting for executors"
                );
            }

            tokio::select! {
                event = self.events.recv() => match event {
                    Some(event) => self.on_event(event, &mut scheduler, &mut exchange, work.batch).await?,
                    None => return Err(SlotFailure::transient("the executor listener has stopped")),
                },
                Some(decision) = exchange.pending.join_next() => {
                    let decision = decision.map_err(|error| SlotFailure::transient(error.to_string()))?;
                    self.on_decision(decision, &mut scheduler)?;
                }
                // The executor that ends a hold may have joined before the framework scheduler has seen it.
                _ = holds.changed(), if is_held => {}
                _ = changes.changed() => {}
                _ = ticks.tick() => {}
            }
        }
    }

    fn count_losses(&self) -> u64 {
        self.connected.losses.load(Ordering::Relaxed)
    }

    fn count_responsive(&self) -> Option<u64> {
        let silent = self.connected.silent_executors();
        Some(self.connected.executors().iter().filter(|executor| !silent.contains(*executor)).count() as u64)
    }

    fn warning(&self) -> Option<String> {
        let throttled = self.connected.store_delay().filter(|delay| *delay == StoreDelay::Throttled);
        self.connected.health().ok().flatten().or(throttled.map(|delay| delay.describe()))
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;
    use crate::language::job::Job;
    use crate::runtime::batch::SlotTask;
    use crate::runtime::driver::Stopped;
    use crate::runtime::driver::fleet::SlotActivity;
    use crate::runtime::driver::pool::event_channel;

    struct NoFaults;

    impl Probe for NoFaults {
        async fn reach(&self, _: Point, _: u64) -> Result<(), Stopped> {
            Ok(())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_batch_is_stalled_and_late_only_once_its_slot_stops_advancing() {
        let job = "name = 'a'\nsource.kind = 'generator'\nsink.kind = 'stdout'\ncheckpoint.path = '/s'";
        let policy = Job::from_toml_str(job).unwrap().supervision;
        let (events, inbox) = event_channel();
        let (outbox, mut frames) = mpsc::channel(8);
        let connection = ConnectionId(1);
        let connected = ConnectedExecutors::default();
        connected.join(connection, "x", outbox.clone());
        events
            .send(PoolEvent::Joined { connection, executor: "x".to_owned(), capacity: 1, outbox })
            .await
            .unwrap();

        let mut slots = PoolSlots::new(inbox, Duration::from_secs(30), policy, NoFaults, connected.clone());
        let conditions = Conditions::default();
        let work = BatchWork {
            batch: 1,
            has_backlog: false,
            is_parallel: false,
            tasks: vec![SlotTask::default()],
            early_results: EarlyResults::default(),
        };
        let mut batch = Box::pin(slots.run(work, &conditions));
        let mut observe_after = async |duration| {
            timeout(duration, &mut batch).await.unwrap_err();
            (conditions.has_failed_attempt(&[StallReason::Executors]), connected.find_activity())
        };

        observe_after(CHECK_INTERVAL).await;
        let Ok(ToExecutor::Run { task }) = frames.try_recv() else { panic!("the slot has not started") };
        for _ in 0..100 {
            connected.set_advancing(connection, vec![task.attempt.clone()]);
            assert_eq!(observe_after(Duration::from_secs(1)).await, (false, SlotActivity::Running));
        }
        assert_eq!(observe_after(WARNING_INTERVAL).await, (true, SlotActivity::Late));
    }
}
