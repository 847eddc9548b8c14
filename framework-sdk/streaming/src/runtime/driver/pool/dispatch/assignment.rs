//! Assignment of attempts to executors, and detection of stragglers.

use std::collections::BTreeMap;

use super::{Attempt, ConnectionId, Phase, Slot, SlotScheduler};
use crate::runtime::batch::SlotTask;
use crate::runtime::python::MAX_ATTEMPTS;

/// Maximum number of concurrent attempts per slot.
const MAX_CONCURRENT_ATTEMPTS: usize = 2;
/// A slot is a straggler once it has run this multiple of the median slot duration, and at least the minimum below.
pub(super) const STRAGGLER_FACTOR: u64 = 4;
const STRAGGLER_MIN_MS: u64 = 1000;
/// Until a slot of the batch has finished, the minimum is this, plus a millisecond for each record of a slot.
pub(super) const FIRST_STRAGGLER_MIN_MS: u64 = 2500;

impl SlotScheduler {
    /// Lets a slot be a straggler before any has finished, given [`Self::straggler_ms`] of the last batch. Otherwise
    /// the only slot of a small batch would wait for the timeout on an executor that is stuck.
    pub(crate) fn expect_pace(&mut self, last_straggler_ms: u64) {
        let count_records = |slot: &Slot| slot.task.ranges.iter().map(|range| range.records).sum::<u64>();
        let records = self.slots.iter().map(count_records).max().unwrap_or(0);
        self.first_straggler_ms = Some(last_straggler_ms.max(FIRST_STRAGGLER_MIN_MS.saturating_add(records)));
    }

    /// Returns the time within which the next slot should finish. Slots that always exceed the timeout are not late.
    pub(crate) fn find_slot_limit_ms(&self, last_straggler_ms: u64) -> u64 {
        let by_size_ms = self.first_straggler_ms.unwrap_or(u64::MAX).min(self.slot_timeout_ms);
        by_size_ms.max(self.straggler_ms().unwrap_or(last_straggler_ms))
    }

    /// Returns the time that makes a slot a straggler, once one has finished.
    pub(crate) fn straggler_ms(&self) -> Option<u64> {
        find_straggler_ms(&self.durations_ms)
    }

    /// Returns the attempts to start now. `capacity` is each executor's free capacity, and is reduced accordingly.
    /// `next_id` generates attempt IDs.
    pub(crate) fn assign(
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

        let mut unfinished: Vec<&mut Slot> =
            self.slots.iter_mut().filter(|slot| slot.result.is_none()).collect();
        // No slot runs twice while another waits for an executor.
        unfinished.sort_by_key(|slot| slot.running.iter().any(|attempt| !attempt.is_suspect));

        for slot in unfinished {
            let awaited = slot.running.iter().filter(|attempt| !attempt.is_suspect);
            let needs_attempt = match awaited.clone().min_by_key(|attempt| attempt.started_ms) {
                None => true,
                Some(oldest) => {
                    let age_ms = now_ms.saturating_sub(oldest.advanced_ms);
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
                advanced_ms: now_ms,
                is_suspect: false,
                phase: Phase::Reading,
            };
            starts.push((connection, SlotTask { attempt: attempt.id.clone(), ..slot.task.clone() }));
            slot.running.push(attempt);
            slot.started_attempts = slot.started_attempts.saturating_add(1);
        }
        starts
    }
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
