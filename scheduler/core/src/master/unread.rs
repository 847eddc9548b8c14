//! Duplicate filter for the status updates on a framework's stream. Tracks updates that may still be unread, and those
//! acknowledged recently.
//!
//! Agents retry unacknowledged updates. If a framework is working through tens of thousands of updates, every retry
//! adds work and delays more acknowledgements, which causes a self-sustaining retry storm. An update that is still
//! unread on the stream therefore need not be written again. The master cannot see how far a framework has read, so it
//! infers that from acknowledgements. A framework that acknowledges nothing still receives retries, at a bounded rate.
//!
//! A retry may also have been queued in the master while its acknowledgement was forwarded. It is dropped, because the
//! agent has already been sent the acknowledgement.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::input::ConnectionId;
use crate::ids::TaskId;

/// Maximum number of tracked updates. The oldest are evicted first, and their retries are no longer filtered.
const MOST: usize = 1 << 17;
/// Maximum number of retries of possibly unread updates written per [`WINDOW_MS`].
const REPETITIONS: u32 = 500;
/// Length of the rate limit window, equal to an agent's shortest retry interval.
const WINDOW_MS: u64 = 10_000;
/// Time for which an acknowledged update, or one written before it, stays tracked. Acknowledgements can arrive out of
/// order, and retries in flight arrive within this time.
const KEPT_MS: u64 = 60_000;

/// Duplicate filter of one stream.
#[derive(Debug, Default)]
pub(super) struct Unread {
    /// Sequence number of the newest update.
    written: u64,
    /// Sequence number of the newest acknowledged update.
    read: u64,
    by_number: BTreeMap<u64, TaskId>,
    /// The newest update of each task.
    by_task: BTreeMap<TaskId, Written>,
    window_ms: u64,
    repeated: u32,
}

#[derive(Debug)]
struct Written {
    uuid: Bytes,
    number: u64,
    /// Time at which the update was written, or acknowledged if it has been.
    at_ms: u64,
    /// The agent stream on which its acknowledgement was forwarded.
    passed_on: Option<ConnectionId>,
}

impl Unread {
    /// Returns whether to write an update to the stream, and tracks it if so. `agent` returns the current stream of the
    /// task's agent.
    pub(super) fn admit(
        &mut self,
        now_ms: u64,
        task: &TaskId,
        uuid: &Bytes,
        agent: impl FnOnce() -> Option<ConnectionId>,
    ) -> bool {
        let known =
            self.by_task.get(task).filter(|known| known.uuid == *uuid && !self.is_over(known, now_ms));
        if let Some(passed_on) = known.map(|known| known.passed_on) {
            if passed_on.is_none() {
                // The update keeps its sequence number: the framework reads the first copy first, before anything
                // written since.
                return self.repeats(now_ms);
            }
            // An agent that reconnected on another stream may have missed the acknowledgement.
            if agent() == passed_on {
                return false;
            }
        }
        self.written += 1;
        let written = Written { uuid: uuid.clone(), number: self.written, at_ms: now_ms, passed_on: None };
        if let Some(old) = self.by_task.insert(task.clone(), written) {
            self.by_number.remove(&old.number);
        }
        self.by_number.insert(self.written, task.clone());
        if self.by_number.len() > MOST
            && let Some((_, oldest)) = self.by_number.pop_first()
        {
            self.by_task.remove(&oldest);
        }
        true
    }

    /// Records that the framework has read this update, and therefore all earlier ones. `passed_on` is the agent stream
    /// that carries the acknowledgement, or `None` if it was dropped and the agent must retry. Returns whether retries
    /// from that stream are filtered out from now on.
    pub(super) fn acknowledged(
        &mut self,
        now_ms: u64,
        task: &TaskId,
        uuid: &Bytes,
        passed_on: Option<ConnectionId>,
    ) -> bool {
        let Some(known) = self.by_task.get_mut(task).filter(|known| known.uuid == *uuid) else {
            return false;
        };
        (known.at_ms, known.passed_on) = (now_ms, passed_on);
        let number = known.number;
        self.read = self.read.max(number);
        if passed_on.is_none() {
            self.by_task.remove(task);
            self.by_number.remove(&number);
        }
        while let Some((_, first)) = self.by_number.first_key_value()
            && self.by_task.get(first).is_none_or(|known| self.is_over(known, now_ms))
        {
            if let Some((_, first)) = self.by_number.pop_first() {
                self.by_task.remove(&first);
            }
        }
        passed_on.is_some()
    }

    /// Returns whether the entry has expired: no message in flight can still explain a retry.
    fn is_over(&self, known: &Written, now_ms: u64) -> bool {
        known.number <= self.read && known.at_ms.saturating_add(KEPT_MS) <= now_ms
    }

    fn repeats(&mut self, now_ms: u64) -> bool {
        if now_ms >= self.window_ms.saturating_add(WINDOW_MS) {
            (self.window_ms, self.repeated) = (now_ms, 0);
        }
        self.repeated += 1;
        self.repeated <= REPETITIONS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn task(number: usize) -> TaskId {
        TaskId::from(format!("t{number}").as_str())
    }

    const FIRST: Bytes = Bytes::from_static(b"1");
    const SECOND: Bytes = Bytes::from_static(b"2");
    /// The stream of the agent that runs all tasks.
    const AGENT: Option<ConnectionId> = Some(7);

    impl Unread {
        fn told(&mut self, now_ms: u64, number: usize, uuid: &Bytes) -> bool {
            self.admit(now_ms, &task(number), uuid, || AGENT)
        }
    }

    #[test]
    fn retries_of_possibly_unread_updates_are_rate_limited() {
        let mut unread = Unread::default();
        let all = 0..2_000;
        assert!(all.clone().all(|number| unread.told(0, number, &FIRST)), "new updates always pass");
        let again = |unread: &mut Unread, now_ms| {
            all.clone().filter(|number| unread.told(now_ms, *number, &FIRST)).count()
        };
        assert_eq!(again(&mut unread, 10_000), REPETITIONS as usize);
        assert_eq!(again(&mut unread, 15_000), 0);
        assert_eq!(again(&mut unread, 20_000), REPETITIONS as usize);
        assert!(unread.told(20_000, 7, &SECOND), "a new update of the same task passes");
    }

    #[test]
    fn retries_of_updates_skipped_long_ago_are_not_rate_limited() {
        let mut unread = Unread::default();
        for number in 0..2_000 {
            unread.told(0, number, &FIRST);
        }
        unread.acknowledged(0, &task(1_500), &FIRST, AGENT);
        let early = (0..1_500).filter(|number| unread.told(10_000, *number, &FIRST)).count();
        assert_eq!(early, REPETITIONS as usize, "their acknowledgements may be on their way");
        assert!((0..1_500).all(|number| unread.told(KEPT_MS, number, &FIRST)));
        let later = (1_501..2_000).filter(|number| unread.told(KEPT_MS, *number, &FIRST)).count();
        assert_eq!(later, 499, "they are below the rate limit");
    }

    /// Otherwise a framework that lags by a minute would be sent every update again.
    #[test]
    fn acknowledging_a_retried_update_does_not_mark_later_updates_as_read() {
        let mut unread = Unread::default();
        for number in 0..2_000 {
            unread.told(0, number, &FIRST);
        }
        assert!(unread.told(10_000, 0, &FIRST), "the retry is written after all others");
        unread.acknowledged(20_000, &task(0), &FIRST, AGENT);
        let again = (1..2_000).filter(|number| unread.told(KEPT_MS, *number, &FIRST)).count();
        assert_eq!(again, REPETITIONS as usize, "they are still unread");
    }

    /// The agent retried the update before it received the acknowledgement.
    #[test]
    fn an_acknowledged_update_is_resent_only_if_the_agent_may_have_missed_the_acknowledgement() {
        let mut unread = Unread::default();
        for number in 0..3 {
            unread.told(0, number, &FIRST);
        }
        unread.acknowledged(1_000, &task(0), &FIRST, AGENT);
        assert!(!unread.told(2_000, 0, &FIRST));
        assert!(unread.told(2_000, 0, &SECOND), "the next update passes");
        unread.acknowledged(3_000, &task(1), &FIRST, AGENT);
        assert!(unread.admit(4_000, &task(1), &FIRST, || Some(8)), "the agent has reconnected");
        unread.acknowledged(5_000, &task(1), &FIRST, None);
        assert!(unread.told(6_000, 1, &FIRST), "the acknowledgement was dropped");
        unread.acknowledged(7_000, &task(2), &FIRST, AGENT);
        assert!(!unread.told(7_000 + KEPT_MS - 1, 2, &FIRST));
        assert!(unread.told(7_000 + KEPT_MS, 2, &FIRST), "the entry has expired");
    }

    #[test]
    fn an_acknowledgement_of_an_older_update_is_ignored() {
        let mut unread = Unread::default();
        unread.told(0, 0, &FIRST);
        unread.told(0, 0, &SECOND);
        unread.acknowledged(0, &task(0), &FIRST, AGENT);
        assert_eq!(unread.read, 0);
        unread.acknowledged(0, &task(0), &SECOND, AGENT);
        assert_eq!(unread.read, 2);
    }

    #[test]
    fn the_filter_is_bounded_and_evicts_old_entries() {
        let mut unread = Unread::default();
        for number in 0..MOST + 10 {
            unread.told(0, number, &FIRST);
        }
        assert_eq!((unread.by_number.len(), unread.by_task.len()), (MOST, MOST));
        unread.acknowledged(0, &task(MOST + 8), &FIRST, AGENT);
        assert_eq!(unread.by_task.len(), MOST);
        unread.acknowledged(KEPT_MS, &task(MOST + 9), &FIRST, AGENT);
        assert_eq!((unread.by_number.len(), unread.by_task.len()), (1, 1));
    }
}
