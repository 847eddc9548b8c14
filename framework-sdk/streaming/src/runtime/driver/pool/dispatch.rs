//! Slot scheduler: assigns slots to executors. Pure, with time passed as an argument.
//!
//! A slot without a running attempt goes to the executor with the most free capacity. A slot gets a speculative second
//! attempt on another executor if it exceeds the timeout, or is a straggler once all slots are placed; the first result
//! wins. The slots of a lost executor are reassigned, but a slot whose executors are killed repeatedly is assumed to be
//! the cause.
//!
//! A deduplicating attempt has two phases. Between them it waits for earlier slots, which does not make it slow.

use std::collections::{BTreeMap, BTreeSet};

use super::ConnectionId;
use crate::language::job::RestartPolicy;
use crate::runtime::batch::{SlotFailure, SlotResult, SlotTask};
use crate::runtime::python::{MAX_ATTEMPTS, describe_last_fault};
use crate::runtime::receiver::{ComponentError, RestartDecision, RestartTracker};

/// The batch fails once this many executors have been killed while running the same slot.
const MAX_EXECUTOR_KILLS: u32 = 3;
/// Maximum number of ranges listed when describing a slot.
const MAX_LISTED_RANGES: usize = 3;
/// Maximum number of concurrent attempts per slot.
const MAX_CONCURRENT_ATTEMPTS: usize = 2;
/// A slot is a straggler once it has run this multiple of the median slot duration, and at least the minimum below.
const STRAGGLER_FACTOR: u64 = 4;
const STRAGGLER_MIN_MS: u64 = 1000;
/// Until a slot of the batch has finished, the minimum is this, plus a millisecond for each record of a slot.
const FIRST_STRAGGLER_MIN_MS: u64 = 2500;
/// Time between two attempts at a slot that waits for the schema registry.
const STALL_RETRY_DELAY_MS: u64 = 1000;

#[derive(Debug)]
struct Attempt {
    id: String,
    connection: ConnectionId,
    started_ms: u64,
    /// Its executor has stopped responding, so a result is accepted but not awaited.
    is_suspect: bool,
    phase: Phase,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The only phase of most jobs.
    Reading,
    /// It has sent its keys at this time.
    Held { since_ms: u64 },
    /// It has got its duplicates.
    Finishing,
}

#[derive(Debug)]
struct Slot {
    task: SlotTask,
    running: Vec<Attempt>,
    restarts: RestartTracker,
    last_failure: Option<String>,
    /// The executor of the last failed attempt. The next attempt avoids it if possible.
    avoid: Option<ConnectionId>,
    /// Executors that were lost while running this slot and are not yet known to have been killed.
    lost: BTreeSet<String>,
    /// Number of executors that were killed while running this slot.
    killed: u32,
    python_faults: u32,
    /// Until then, the slot waits for an executor other than `avoid` even if all those are busy.
    avoid_until_ms: u64,
    stall: Option<Stall>,
    result: Option<SlotResult>,
}

/// Why the last attempt at a slot has stalled, and when the next may start.
#[derive(Debug)]
struct Stall {
    reason: String,
    retry_at_ms: u64,
}

impl Slot {
    fn new(task: SlotTask, policy: RestartPolicy) -> Self {
        let running = Vec::new();
        let lost = BTreeSet::new();
        Self {
            task,
            running,
            restarts: RestartTracker::new(policy),
            last_failure: None,
            avoid: None,
            lost,
            killed: 0,
            python_faults: 0,
            avoid_until_ms: 0,
            stall: None,
            result: None,
        }
    }

    /// Describes the slot by its input ranges.
    fn describe(&self) -> String {
        let ranges = &self.task.ranges;
        let named = ranges
            .iter()
            .take(MAX_LISTED_RANGES)
            .map(|r| format!("{} from {} to {}", r.file, r.start, r.end));
        let named = named.collect::<Vec<_>>().join(", ");

        let more = ranges.len().saturating_sub(MAX_LISTED_RANGES);
        let more = if more > 0 { format!(" and {more} more") } else { String::new() };
        format!("slot {} ({named}{more})", self.task.slot)
    }
}

/// Scheduling state of the slots of one batch.
#[derive(Debug)]
pub(super) struct SlotScheduler {
    slots: Vec<Slot>,
    slot_timeout_ms: u64,
    /// The time that makes a slot a straggler while there is no other to compare it with.
    first_straggler_ms: Option<u64>,
    durations_ms: Vec<u64>,
    /// Of first phases. No deduplicating slot finishes before an earlier one has ended that phase.
    reading_durations_ms: Vec<u64>,
}

impl SlotScheduler {
    pub(super) fn new(tasks: Vec<SlotTask>, slot_timeout_ms: u64, policy: RestartPolicy) -> Self {
        Self {
            slots: tasks.into_iter().map(|task| Slot::new(task, policy)).collect(),
            slot_timeout_ms,
            first_straggler_ms: None,
            durations_ms: Vec::new(),
            reading_durations_ms: Vec::new(),
        }
    }

    /// Lets a slot be a straggler before any has finished, given [`Self::straggler_ms`] of the last batch. Otherwise
    /// the only slot of a small batch would wait for the timeout on an executor that is stuck.
    pub(super) fn expect_pace(&mut self, last_straggler_ms: u64) {
        let count_records = |slot: &Slot| slot.task.ranges.iter().map(|range| range.records).sum::<u64>();
        let records = self.slots.iter().map(count_records).max().unwrap_or(0);
        self.first_straggler_ms = Some(last_straggler_ms.max(FIRST_STRAGGLER_MIN_MS.saturating_add(records)));
    }

    /// Returns the time within which the next slot should finish. Slots that always exceed the timeout are not late.
    pub(super) fn find_slot_limit_ms(&self, last_straggler_ms: u64) -> u64 {
        let by_size_ms = self.first_straggler_ms.unwrap_or(u64::MAX).min(self.slot_timeout_ms);
        by_size_ms.max(self.straggler_ms().unwrap_or(last_straggler_ms))
    }

    /// Returns the time that makes a slot a straggler, once one has finished.
    pub(super) fn straggler_ms(&self) -> Option<u64> {
        find_straggler_ms(&self.durations_ms)
    }

    /// Returns the attempts to start now. `capacity` is each executor's free capacity, and is reduced accordingly.
    /// `next_id` generates attempt IDs.
    pub(super) fn assign(
        &mut self,
        now_ms: u64,
        capacity: &mut BTreeMap<ConnectionId, u32>,
        mut next_id: impl FnMut() -> String,
    ) -> Vec<(ConnectionId, SlotTask)> {
        let mut starts = Vec::new();
        let all_placed = self.slots.iter().all(|slot| slot.result.is_some() || !slot.running.is_empty());
        // A straggler gets a second attempt only once every slot has a first.
        let straggler_ms = if all_placed { self.straggler_ms().or(self.first_straggler_ms) } else { None };
        let reading_ms = if all_placed { find_straggler_ms(&self.reading_durations_ms) } else { None };

        for slot in self.slots.iter_mut().filter(|slot| slot.result.is_none()) {
            let awaited = slot.running.iter().filter(|attempt| !attempt.is_suspect);
            let needs_attempt = match awaited.clone().min_by_key(|attempt| attempt.started_ms) {
                None => true,
                Some(oldest) => {
                    let age_ms = now_ms.saturating_sub(oldest.started_ms);
                    let exceeds = |limit: Option<u64>| {
                        age_ms >= self.slot_timeout_ms || limit.is_some_and(|limit| age_ms >= limit)
                    };
                    let is_slow = match oldest.phase {
                        Phase::Reading => exceeds(reading_ms.or(straggler_ms)),
                        Phase::Held { .. } => false,
                        Phase::Finishing => exceeds(straggler_ms),
                    };
                    // Second attempts on one bad host would use up those of a slot that is only slow.
                    is_slow
                        && awaited.count() < MAX_CONCURRENT_ATTEMPTS
                        && slot.python_faults + 1 < MAX_ATTEMPTS
                }
            };
            if !needs_attempt || slot.stall.as_ref().is_some_and(|stall| now_ms < stall.retry_at_ms) {
                continue;
            }

            // Never two attempts on one executor, and preferably not the executor of the last failure.
            let elsewhere = |id: &ConnectionId| slot.running.iter().all(|attempt| attempt.connection != *id);
            let is_preferred = |id: &ConnectionId| elsewhere(id) && slot.avoid != Some(*id);
            let waits = now_ms < slot.avoid_until_ms && capacity.keys().any(is_preferred);
            let Some(connection) = least_loaded(capacity, is_preferred)
                .or_else(|| least_loaded(capacity, |id| !waits && elsewhere(id)))
            else {
                continue;
            };

            if let Some(left) = capacity.get_mut(&connection) {
                *left -= 1;
            }
            let attempt = Attempt {
                id: next_id(),
                connection,
                started_ms: now_ms,
                is_suspect: false,
                phase: Phase::Reading,
            };
            starts.push((connection, SlotTask { attempt: attempt.id.clone(), ..slot.task.clone() }));
            slot.running.push(attempt);
        }
        starts
    }

    /// Records that an attempt has sent its keys. Returns its slot, or `None` if it is no longer tracked.
    pub(super) fn on_keys(&mut self, now_ms: u64, attempt: &str) -> Option<u32> {
        let (slot, attempt) = find_attempt(&mut self.slots, attempt)?;
        attempt.phase = Phase::Held { since_ms: now_ms };
        self.reading_durations_ms.push(now_ms.saturating_sub(attempt.started_ms));
        Some(slot)
    }

    /// Records that the duplicates of an attempt are known. Returns whether it is still needed.
    pub(super) fn on_decided(&mut self, now_ms: u64, attempt: &str) -> bool {
        let Some((_, attempt)) = find_attempt(&mut self.slots, attempt) else { return false };
        if let Phase::Held { since_ms } = attempt.phase {
            attempt.started_ms += now_ms.saturating_sub(since_ms);
        }
        attempt.phase = Phase::Finishing;
        true
    }

    /// Ends an attempt whose keys are not those with which its slot was decided.
    ///
    /// # Errors
    /// If no executor that responds can have the rows of the decision.
    pub(super) fn on_other_keys(&mut self, attempt: &str) -> Result<(), SlotFailure> {
        let found = self.slots.iter_mut().find(|slot| slot.running.iter().any(|a| a.id == attempt));
        let Some(slot) = found else { return Ok(()) };

        slot.running.retain(|a| a.id != attempt);
        if slot.running.iter().any(|other| other.phase != Phase::Reading && !other.is_suspect) {
            return Ok(());
        }
        Err(SlotFailure::other_keys(slot.task.batch, slot.task.slot))
    }

    /// Records a result. Results of attempts that are no longer tracked are ignored.
    pub(super) fn on_done(&mut self, now_ms: u64, done: SlotResult) {
        let found = self.slots.iter_mut().find(|slot| slot.running.iter().any(|a| a.id == done.attempt));
        let Some(slot) = found.filter(|slot| slot.result.is_none()) else { return };
        if let Some(attempt) = slot.running.iter().find(|attempt| attempt.id == done.attempt) {
            self.durations_ms.push(now_ms.saturating_sub(attempt.started_ms));
        }
        slot.running.clear();
        slot.result = Some(done);
    }

    /// Records a failed attempt.
    ///
    /// # Errors
    /// If the failure is permanent, or the restart policy allows no more attempts.
    pub(super) fn on_failed(
        &mut self,
        now_ms: u64,
        attempt: &str,
        failure: SlotFailure,
    ) -> Result<(), SlotFailure> {
        let found = self.slots.iter_mut().find(|slot| slot.running.iter().any(|a| a.id == attempt));
        let Some(slot) = found else { return Ok(()) };

        slot.avoid = slot.running.iter().find(|a| a.id == attempt).map(|a| a.connection);
        slot.running.retain(|a| a.id != attempt);
        slot.last_failure = Some(failure.message.clone());
        slot.stall = None;

        let fault = if failure.transient { ComponentError::Transient } else { ComponentError::Permanent };
        match slot.restarts.decide(now_ms, &fault(failure.message.clone()), 0.0) {
            // No backoff: the retry runs elsewhere, and readers have already retried their source.
            RestartDecision::Restart { .. } => Ok(()),
            RestartDecision::Escalate => Err(failure),
            RestartDecision::Stop => Err(SlotFailure::fatal(failure.message)),
        }
    }

    /// Records an attempt whose Python process has failed. The restart policy does not apply: its window would let a
    /// hang repeat forever. Even a file that does not load is tried again, because only one host may lack a package.
    ///
    /// # Errors
    /// If that has happened too often with the same slot.
    pub(super) fn on_python_failed(
        &mut self,
        now_ms: u64,
        attempt: &str,
        failure: SlotFailure,
    ) -> Result<(), SlotFailure> {
        let found = self.slots.iter_mut().find(|slot| slot.running.iter().any(|a| a.id == attempt));
        let Some(slot) = found else { return Ok(()) };

        slot.avoid = slot.running.iter().find(|a| a.id == attempt).map(|a| a.connection);
        slot.avoid_until_ms = now_ms + self.slot_timeout_ms;
        slot.running.retain(|a| a.id != attempt);
        slot.last_failure = Some(failure.message.clone());
        slot.stall = None;
        slot.task.isolates_calls |= failure.transient;

        slot.python_faults += 1;
        if slot.python_faults < MAX_ATTEMPTS { Ok(()) } else { Err(describe_last_fault(failure)) }
    }

    /// Records an attempt that needs a schema which the registry does not provide. This does not count as a failure.
    pub(super) fn on_stalled(&mut self, now_ms: u64, attempt: &str, reason: String) {
        let found = self.slots.iter_mut().find(|slot| slot.running.iter().any(|a| a.id == attempt));
        let Some(slot) = found else { return };

        // Another host may reach the registry.
        slot.avoid = slot.running.iter().find(|a| a.id == attempt).map(|a| a.connection);
        slot.running.retain(|a| a.id != attempt);
        slot.stall = Some(Stall { reason, retry_at_ms: now_ms + STALL_RETRY_DELAY_MS });
    }

    /// Returns the reason of the first unfinished slot that has stalled.
    pub(super) fn find_stall(&self) -> Option<&str> {
        let mut unfinished = self.slots.iter().filter(|slot| slot.result.is_none());
        unfinished.find_map(|slot| Some(slot.stall.as_ref()?.reason.as_str()))
    }

    /// Handles an executor that has stopped responding. Its slots also run elsewhere.
    pub(super) fn on_silent(&mut self, connection: ConnectionId) {
        let attempts = self.slots.iter_mut().flat_map(|slot| &mut slot.running);
        for attempt in attempts.filter(|attempt| attempt.connection == connection) {
            attempt.is_suspect = true;
        }
    }

    /// Handles the loss of an executor. Its slots are reassigned, and this does not count as a failure.
    pub(super) fn on_left(&mut self, connection: ConnectionId, executor: &str) {
        for slot in &mut self.slots {
            let before = slot.running.len();
            slot.running.retain(|attempt| attempt.connection != connection);
            if slot.running.len() < before {
                slot.lost.insert(executor.to_owned());
            }
        }
    }

    /// Records that a lost executor was killed, rather than merely disconnected.
    ///
    /// # Errors
    /// If that has happened too often with the same slot.
    pub(super) fn on_killed(&mut self, executor: &str, reason: &str) -> Result<(), SlotFailure> {
        for slot in self.slots.iter_mut().filter(|slot| slot.result.is_none()) {
            if slot.lost.remove(executor) {
                slot.killed += 1;
            }
        }

        // Several slots are suspects if they always ran on the same executors.
        let suspects =
            self.slots.iter().filter(|slot| slot.result.is_none() && slot.killed >= MAX_EXECUTOR_KILLS);
        let suspects: Vec<&Slot> = suspects.collect();
        let Some(batch) = suspects.first().map(|slot| slot.task.batch) else { return Ok(()) };

        let named: Vec<String> = suspects.into_iter().map(Slot::describe).collect();
        Err(SlotFailure::fatal(format!(
            "{MAX_EXECUTOR_KILLS} executors were killed while running the same part of batch {batch}, \
             the last with `{reason}`; the cause is probably {}; \
             if they ran out of memory, raise `executors.mem`",
            named.join(" or ")
        )))
    }

    /// Returns all results, once every slot has one.
    pub(super) fn take_results(&mut self) -> Option<Vec<SlotResult>> {
        if self.slots.iter().any(|slot| slot.result.is_none()) {
            return None;
        }
        Some(self.slots.iter_mut().filter_map(|slot| slot.result.take()).collect())
    }

    /// Returns the accepted result of the slot at `index`, which is never replaced.
    pub(super) fn result(&self, index: usize) -> Option<&SlotResult> {
        self.slots.get(index)?.result.as_ref()
    }

    /// Describes the first slot without a result, and its last failure.
    pub(super) fn describe_unfinished(&self) -> Option<String> {
        let slot = self.slots.iter().find(|slot| slot.result.is_none())?;
        let failed =
            slot.last_failure.as_ref().map(|reason| format!("; last failure: {reason}")).unwrap_or_default();
        Some(format!("{} of batch {} is not done{failed}", slot.describe(), slot.task.batch))
    }

    /// Returns the number of unfinished slots without a running attempt.
    pub(super) fn waiting(&self) -> usize {
        self.slots.iter().filter(|slot| slot.result.is_none() && slot.running.is_empty()).count()
    }
}

/// Returns a running attempt and the number of its slot.
fn find_attempt<'a>(slots: &'a mut [Slot], id: &str) -> Option<(u32, &'a mut Attempt)> {
    slots.iter_mut().find_map(|slot| Some((slot.task.slot, slot.running.iter_mut().find(|a| a.id == id)?)))
}

fn find_straggler_ms(durations_ms: &[u64]) -> Option<u64> {
    let mut durations = durations_ms.to_vec();
    durations.sort_unstable();
    let median = durations.get(durations.len() / 2)?;
    Some(median.saturating_mul(STRAGGLER_FACTOR).max(STRAGGLER_MIN_MS))
}

fn least_loaded(
    capacity: &BTreeMap<ConnectionId, u32>,
    is_eligible: impl Fn(&ConnectionId) -> bool,
) -> Option<ConnectionId> {
    capacity
        .iter()
        .filter(|(id, left)| **left > 0 && is_eligible(id))
        .max_by_key(|(_, left)| **left)
        .map(|(id, _)| *id)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::position::Range;

    const A: ConnectionId = ConnectionId(1);
    const B: ConnectionId = ConnectionId(2);

    fn task(slot: u32) -> SlotTask {
        SlotTask { generation: 1, batch: 1, plan_hash: "p".into(), slot, ..SlotTask::default() }
    }

    fn done(slot: u32, attempt: &str) -> SlotResult {
        SlotResult {
            generation: 1,
            batch: 1,
            plan_hash: "p".into(),
            slot,
            attempt: attempt.into(),
            records: 0,
            absent: 0,
            surplus: 0,
            deleted: 0,
            bytes: 0,
            filtered: 0,
            late: 0,
            bad: 0,
            max_event_ms: None,
            newest_ms: BTreeMap::new(),
            recent_times: None,
            kept_late: Default::default(),
            absent_columns: None,
            absences: Box::default(),
            cut_columns: Default::default(),
            zeroed_columns: Default::default(),
            local_times: None,
            drift: Vec::new(),
            memory_bytes: 0,
            samples: Vec::new(),
            changes: Default::default(),
            is_deduplicated: false,
            delta: None,
            output: None,
            output_sample: Vec::new(),
            embedded_output: None,
        }
    }

    struct Fixture {
        scheduler: SlotScheduler,
        next_attempt: u32,
    }

    impl Fixture {
        fn new(slots: u32) -> Self {
            Self::supervised(slots, "max_restarts = 4")
        }

        fn supervised(slots: u32, keys: &str) -> Self {
            let text = format!(
                "name = 'a'\n[source]\nkind = 'generator'\n[sink]\nkind = 'stdout'\n[checkpoint]\npath = '/s'\n[supervision]\n{keys}"
            );
            let policy = crate::language::job::Job::from_toml_str(&text).unwrap().supervision;
            Self {
                scheduler: SlotScheduler::new((0..slots).map(task).collect(), 10_000, policy),
                next_attempt: 0,
            }
        }

        /// Assigns slots and returns the started attempts as (executor, slot, attempt).
        fn assign(&mut self, now_ms: u64, capacity: &[(ConnectionId, u32)]) -> Vec<(u64, u32, String)> {
            let mut capacity = capacity.iter().copied().collect();
            let counter = &mut self.next_attempt;
            let next_id = || {
                *counter += 1;
                format!("t{counter}")
            };
            let starts = self.scheduler.assign(now_ms, &mut capacity, next_id);
            starts.into_iter().map(|(id, task)| (id.0, task.slot, task.attempt)).collect()
        }
    }

    fn starts(list: &[(u64, u32, &str)]) -> Vec<(u64, u32, String)> {
        list.iter().map(|(id, slot, attempt)| (*id, *slot, (*attempt).to_owned())).collect()
    }

    #[test]
    fn the_limit_of_a_slot_follows_the_pace_of_earlier_ones() {
        let mut fixture = Fixture::new(2);
        fixture.scheduler.expect_pace(0);
        assert_eq!(fixture.scheduler.find_slot_limit_ms(0), FIRST_STRAGGLER_MIN_MS);
        assert_eq!(fixture.scheduler.find_slot_limit_ms(80_000), 80_000);

        fixture.assign(0, &[(A, 1)]);
        fixture.scheduler.on_done(60_000, done(0, "t1"));
        assert_eq!(fixture.scheduler.find_slot_limit_ms(0), 60_000 * STRAGGLER_FACTOR);
    }

    #[test]
    fn slots_are_spread_by_free_capacity() {
        let mut fixture = Fixture::new(4);
        assert_eq!(fixture.assign(0, &[(A, 1), (B, 2)]), starts(&[(2, 0, "t1"), (2, 1, "t2"), (1, 2, "t3")]));
        assert_eq!(fixture.scheduler.waiting(), 1);
        assert_eq!(fixture.assign(1, &[(A, 0), (B, 0)]), []);
        fixture.scheduler.on_done(5, done(0, "t1"));
        assert_eq!(fixture.assign(5, &[(A, 0), (B, 1)]), starts(&[(2, 3, "t4")]));
        assert!(fixture.scheduler.take_results().is_none());
        for (slot, attempt) in [(1, "t2"), (2, "t3"), (3, "t4")] {
            fixture.scheduler.on_done(9, done(slot, attempt));
        }
        assert_eq!(fixture.scheduler.take_results().unwrap().len(), 4);
    }

    #[test]
    fn a_lost_executors_slots_run_elsewhere() {
        let mut fixture = Fixture::new(3);
        assert_eq!(fixture.assign(0, &[(A, 3)]).len(), 3);
        fixture.scheduler.on_done(1, done(1, "t2"));
        fixture.scheduler.on_left(A, "a");
        assert_eq!(fixture.assign(2, &[(B, 5)]), starts(&[(2, 0, "t4"), (2, 2, "t5")]));
        fixture.scheduler.on_done(3, done(0, "t1"));
        assert_eq!(fixture.scheduler.waiting(), 0);
        assert!(fixture.scheduler.take_results().is_none(), "the result of a lost attempt is ignored");
    }

    #[test]
    fn a_silent_executors_slot_runs_elsewhere_and_its_result_still_counts() {
        let mut fixture = Fixture::new(1);
        fixture.assign(0, &[(A, 1)]);
        fixture.scheduler.on_silent(A);
        assert_eq!(fixture.assign(1, &[(B, 2)]), starts(&[(2, 0, "t2")]));
        assert_eq!(fixture.assign(2, &[(ConnectionId(3), 1)]), []);

        fixture.scheduler.on_done(3, done(0, "t1"));
        assert_eq!(fixture.scheduler.take_results().unwrap()[0].attempt, "t1");
    }

    #[test]
    fn a_slot_that_kills_its_executors_ends_the_batch() {
        let mut fixture = Fixture::new(2);
        let range = |n: u64| Range { file: format!("f{n}"), start: n, end: 9, records: 1, crc: 0 };
        fixture.scheduler.slots[1].task.ranges = (1..6).map(range).collect();
        // Executors that merely disconnect do not count, however many there are.
        for n in 0..20 {
            fixture.assign(n, &[(A, 2)]);
            fixture.scheduler.on_left(A, &format!("silent-{n}"));
        }
        for n in 1..=MAX_EXECUTOR_KILLS {
            let name = format!("x{n}");
            fixture.assign(20, &[(A, 2)]);
            if n == 2 {
                let attempt = fixture.scheduler.slots[0].running[0].id.clone();
                fixture.scheduler.on_done(21, done(0, &attempt));
            }
            fixture.scheduler.on_left(A, &name);
            assert_eq!(fixture.scheduler.on_killed("stranger", "SIGKILL"), Ok(()));
            let result = fixture.scheduler.on_killed(&name, "SIGKILL");
            if n < MAX_EXECUTOR_KILLS {
                assert_eq!(result, Ok(()));
                assert_eq!(
                    fixture.scheduler.on_killed(&name, "SIGKILL"),
                    Ok(()),
                    "a duplicate report is ignored"
                );
                continue;
            }
            let failure = result.unwrap_err();
            assert!(!failure.transient);
            for part in ["batch 1,", "SIGKILL", "slot 1 (f1 from 1 to 9, f2", "f3 from 3 to 9 and 2 more)"] {
                assert!(failure.message.contains(part), "{part}: {failure}");
            }
            assert!(!failure.message.contains("slot 0"), "{failure}");
        }
    }

    #[test]
    fn slow_slots_get_a_second_attempt_and_the_first_result_wins() {
        let mut fixture = Fixture::new(2);
        fixture.assign(0, &[(A, 2)]);
        assert_eq!(fixture.assign(9_999, &[(B, 2)]), []);
        assert_eq!(fixture.assign(10_000, &[(A, 2)]), [], "a second attempt needs another executor");
        assert_eq!(fixture.assign(10_000, &[(B, 1)]), starts(&[(2, 0, "t3")]));
        assert_eq!(fixture.assign(30_000, &[(B, 0)]), []);
        fixture.scheduler.on_done(30_001, done(0, "t3"));
        fixture.scheduler.on_done(30_002, done(0, "t1"));
        fixture.scheduler.on_done(30_003, done(1, "t2"));
        let results = fixture.scheduler.take_results().unwrap();
        assert_eq!(results.iter().map(|d| d.attempt.as_str()).collect::<Vec<_>>(), ["t3", "t2"]);
    }

    #[test]
    fn a_straggler_gets_a_second_attempt_once_all_slots_are_placed() {
        let mut fixture = Fixture::new(3);
        fixture.assign(0, &[(A, 3)]);
        fixture.scheduler.on_done(400, done(0, "t1"));
        fixture.scheduler.on_done(500, done(1, "t2"));
        assert_eq!(fixture.assign(1_999, &[(B, 1)]), []);
        assert_eq!(fixture.assign(2_000, &[(B, 1)]), starts(&[(2, 2, "t4")]));
    }

    #[test]
    fn the_only_slot_of_a_batch_is_compared_with_the_last_batch() {
        for (last_straggler_ms, due_ms) in [(0, FIRST_STRAGGLER_MIN_MS), (8_000, 8_000)] {
            let mut fixture = Fixture::new(1);
            fixture.scheduler.expect_pace(last_straggler_ms);
            fixture.assign(0, &[(A, 1)]);
            assert_eq!(fixture.assign(due_ms - 1, &[(B, 1)]), []);
            assert_eq!(fixture.assign(due_ms, &[(B, 1)]), starts(&[(2, 0, "t2")]));
        }
    }

    #[test]
    fn a_held_attempt_is_not_slow_but_the_one_that_it_waits_for_is() {
        let mut fixture = Fixture::new(2);
        fixture.assign(0, &[(A, 2)]);
        assert_eq!(fixture.scheduler.on_keys(500, "t2"), Some(1));
        assert_eq!(fixture.assign(1_999, &[(B, 2)]), []);
        assert_eq!(fixture.assign(2_000, &[(B, 2)]), starts(&[(2, 0, "t3")]));
        assert_eq!(fixture.assign(50_000, &[(B, 1)]), []);

        assert!(fixture.scheduler.on_decided(50_000, "t2"));
        assert_eq!(fixture.assign(59_499, &[(B, 1)]), []);
        assert_eq!(fixture.assign(59_500, &[(B, 1)]), starts(&[(2, 1, "t4")]));

        assert_eq!(fixture.scheduler.on_keys(59_600, "t4"), Some(1));
        assert_eq!(fixture.scheduler.on_other_keys("t4"), Ok(()), "the decided attempt still runs");
        fixture.scheduler.on_left(A, "a");
        assert_eq!(fixture.scheduler.on_keys(59_700, "t1"), None);
        assert!(!fixture.scheduler.on_decided(59_700, "t2"));

        assert_eq!(fixture.assign(59_800, &[(B, 1)]), starts(&[(2, 1, "t5")]));
        assert_eq!(fixture.scheduler.on_other_keys("t5"), Err(SlotFailure::other_keys(1, 1)));
    }

    #[test]
    fn python_faults_are_retried_elsewhere_and_bounded_however_slow_they_are() {
        let mut fixture = Fixture::new(1);
        for n in 1..=MAX_ATTEMPTS {
            let now_ms = u64::from(n) * 3_600_000;
            assert_eq!(fixture.assign(now_ms, &[(A, 1), (B, 0)]).len(), 1);
            let result =
                fixture.scheduler.on_python_failed(now_ms, &format!("t{n}"), SlotFailure::transient("hang"));
            assert_eq!(result.is_err_and(|failure| !failure.transient), n == MAX_ATTEMPTS);
            assert!(fixture.assign(now_ms, &[(A, 1), (B, 0)]).is_empty(), "it waits for the other executor");
        }
    }

    #[test]
    fn failed_slots_are_retried_elsewhere_up_to_a_limit() {
        let mut fixture = Fixture::new(1);
        let transient = || SlotFailure::transient("disk");
        assert_eq!(fixture.assign(0, &[(A, 1)]).len(), 1);
        assert_eq!(fixture.scheduler.on_failed(0, "t1", transient()), Ok(()));
        assert_eq!(fixture.assign(0, &[(A, 5), (B, 1)]), starts(&[(2, 0, "t2")]));
        assert_eq!(
            fixture.scheduler.on_failed(0, "t1", transient()),
            Ok(()),
            "the attempt has already ended"
        );
        assert_eq!(
            fixture.scheduler.describe_unfinished().unwrap(),
            "slot 0 () of batch 1 is not done; last failure: disk"
        );
        for attempt in 2..5 {
            assert_eq!(fixture.scheduler.on_failed(0, &format!("t{attempt}"), transient()), Ok(()));
            fixture.assign(0, &[(A, 1)]);
        }
        assert!(fixture.scheduler.on_failed(0, "t5", transient()).is_err());

        let mut fixture = Fixture::new(1);
        fixture.assign(0, &[(A, 1)]);
        assert_eq!(
            fixture.scheduler.on_failed(0, "t1", SlotFailure::fatal("data")),
            Err(SlotFailure::fatal("data"))
        );
    }

    #[test]
    fn a_stalled_slot_is_retried_after_a_delay_and_without_a_limit() {
        let mut fixture = Fixture::supervised(1, "max_restarts = 0");
        for now_ms in (0..20).map(|n| n * STALL_RETRY_DELAY_MS) {
            let (_, _, attempt) = fixture.assign(now_ms, &[(A, 1)]).remove(0);
            fixture.scheduler.on_stalled(now_ms, &attempt, "down".to_owned());
            assert_eq!(fixture.assign(now_ms + STALL_RETRY_DELAY_MS - 1, &[(A, 1)]), []);
        }

        assert_eq!(fixture.assign(60_000, &[(A, 5), (B, 1)]), starts(&[(2, 0, "t21")]));
        assert_eq!(fixture.scheduler.find_stall(), Some("down"));
        fixture.scheduler.on_done(60_001, done(0, "t21"));
        assert_eq!(fixture.scheduler.find_stall(), None);
    }

    #[test]
    fn failures_count_within_a_window_and_then_escalate_or_stop() {
        for (keys, ends_only_the_driver) in [("", true), ("on_exhausted = 'stop'", false)] {
            let mut fixture = Fixture::supervised(1, keys);
            let mut fail = |now_ms| {
                let (_, _, attempt) = fixture.assign(now_ms, &[(A, 1)]).remove(0);
                fixture.scheduler.on_failed(now_ms, &attempt, SlotFailure::transient("disk"))
            };
            for now_ms in [[0; 10], [60_000; 10]].concat() {
                assert_eq!(fail(now_ms), Ok(()));
            }
            assert_eq!(fail(119_999).unwrap_err().transient, ends_only_the_driver);
        }
    }
}
