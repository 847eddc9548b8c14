//! The engine's `Slots` implementation for a cluster: runs a batch's slots on the connected executors.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, interval};
use tracing::{debug, info, warn};

use super::dispatch::Dispatch;
use super::{ConnectionId, PoolEvent, Roster};
use crate::batch::{SlotDone, SlotFailure};
use crate::driver::{BatchWork, Point, Probe, Slots};
use crate::receiver::RestartPolicy;
use crate::waits::{Awaited, Waits};
use crate::wire::ToExecutor;

/// Interval between checks for slow slots.
const LOOK_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between warnings about unfinished slots.
const COMPLAINT_INTERVAL: Duration = Duration::from_secs(10);
const NOBODY: &str = "none is connected; check that an agent has room for `executors.cpus` and \
    `executors.mem` and can read `checkpoint.path`, and see the stderr of running executors";

struct Executor {
    name: String,
    capacity: u32,
    outbox: mpsc::Sender<ToExecutor>,
    /// Attempts without a result yet, including those of earlier batches.
    running: BTreeSet<String>,
}

/// Runs slots on executors connected over TCP.
pub(crate) struct PoolSlots<P> {
    events: mpsc::Receiver<PoolEvent>,
    executors: BTreeMap<ConnectionId, Executor>,
    slot_timeout_ms: u64,
    policy: RestartPolicy,
    began: Instant,
    probe: P,
    roster: Roster,
}

impl<P: Probe> PoolSlots<P> {
    pub(crate) fn new(
        events: mpsc::Receiver<PoolEvent>,
        slot_timeout: Duration,
        policy: RestartPolicy,
        probe: P,
        roster: Roster,
    ) -> Self {
        let slot_timeout_ms = u64::try_from(slot_timeout.as_millis()).unwrap_or(u64::MAX);
        Self {
            events,
            executors: BTreeMap::new(),
            slot_timeout_ms,
            policy,
            began: Instant::now(),
            probe,
            roster,
        }
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn start(&mut self, dispatch: &mut Dispatch) {
        let free = |executor: &Executor| {
            executor.capacity.saturating_sub(u32::try_from(executor.running.len()).unwrap_or(u32::MAX))
        };
        let mut room = self.executors.iter().map(|(id, executor)| (*id, free(executor))).collect();
        let new_name = || uuid::Uuid::new_v4().simple().to_string();
        for (connection, task) in dispatch.assign(self.now_ms(), &mut room, new_name) {
            let Some(executor) = self.executors.get_mut(&connection) else { continue };
            debug!(executor = executor.name, batch = task.batch, slot = task.slot, "slot started");
            executor.running.insert(task.attempt.clone());
            if executor.outbox.try_send(ToExecutor::Run { task }).is_err() {
                // The queue is full or closed. Either way the executor is unusable, and its connection will end.
                self.leave(connection, dispatch);
            }
        }
    }

    /// Removes an executor and reassigns its slots. Idempotent.
    fn leave(&mut self, connection: ConnectionId, dispatch: &mut Dispatch) {
        let Some(executor) = self.executors.remove(&connection) else { return };
        if !executor.running.is_empty() {
            info!(executor = executor.name, slots = executor.running.len(), "reassigning its slots");
        }
        dispatch.on_left(connection, &executor.name);
    }

    async fn on_event(
        &mut self,
        event: PoolEvent,
        dispatch: &mut Dispatch,
        batch: u64,
    ) -> Result<(), SlotFailure> {
        match event {
            PoolEvent::Joined { connection, executor, capacity, outbox } => {
                let joined = Executor { name: executor, capacity, outbox, running: BTreeSet::new() };
                self.executors.insert(connection, joined);
            }
            PoolEvent::Left { connection } => self.leave(connection, dispatch),
            PoolEvent::Killed { executor, reason } => {
                let connections = self.executors.iter().filter(|(_, one)| one.name == executor);
                let connections: Vec<ConnectionId> = connections.map(|(id, _)| *id).collect();
                for connection in connections {
                    self.leave(connection, dispatch);
                }
                dispatch.on_killed(&executor, &reason)?;
            }
            PoolEvent::Done { connection, done } => {
                if let Some(executor) = self.executors.get_mut(&connection) {
                    executor.running.remove(&done.attempt);
                }
                dispatch.on_done(self.now_ms(), *done);
                let stopped = self.probe.reach(Point::MidSlots, batch).await;
                stopped.map_err(|stopped| SlotFailure::transient(stopped.to_string()))?;
            }
            PoolEvent::Failed { connection, attempt, failure } => {
                if let Some(executor) = self.executors.get_mut(&connection) {
                    executor.running.remove(&attempt);
                    warn!(executor = executor.name, batch, %failure, "slot failed");
                }
                dispatch.on_failed(self.now_ms(), &attempt, failure)?;
            }
        }
        Ok(())
    }
}

impl<P: Probe> Slots for PoolSlots<P> {
    async fn run(&mut self, work: BatchWork, waits: &Waits) -> Result<Vec<SlotDone>, SlotFailure> {
        let mut dispatch = Dispatch::new(work.tasks, self.slot_timeout_ms, self.policy);
        let mut look = interval(LOOK_INTERVAL);
        let began = Instant::now();
        let mut complain_at = began + COMPLAINT_INTERVAL;
        loop {
            self.roster.standing()?;
            self.start(&mut dispatch);
            if let Some(done) = dispatch.finished() {
                waits.set(Awaited::Executors, None);
                return Ok(done);
            }
            let amiss = if self.executors.is_empty() {
                Some(self.warning().unwrap_or_else(|| NOBODY.to_owned()))
            } else if began.elapsed() >= COMPLAINT_INTERVAL {
                dispatch.unfinished()
            } else {
                None
            };
            waits.set(Awaited::Executors, amiss.as_deref());
            if Instant::now() >= complain_at {
                complain_at += COMPLAINT_INTERVAL;
                let (waiting, executors) = (dispatch.waiting(), self.executors.len());
                warn!(
                    batch = work.batch,
                    waiting, executors, "slots are still running or waiting for executors"
                );
            }
            tokio::select! {
                event = self.events.recv() => match event {
                    Some(event) => self.on_event(event, &mut dispatch, work.batch).await?,
                    None => return Err(SlotFailure::transient("the executor listener has stopped")),
                },
                _ = look.tick() => {}
            }
        }
    }

    fn warning(&self) -> Option<String> {
        self.roster.standing().ok().flatten()
    }
}
