//! The scaler: decides how many executors a job's load needs. Pure, with time passed as an argument.
//!
//! | Evidence | Decision |
//! |---|---|
//! | A backlog begins | One executor for each slot, at once |
//! | Slots ran for most of a window | Twice as many |
//! | Fewer would have been enough in every window of a *hold* | The most that one of those windows needed |
//!
//! The number does not oscillate. Executors are given back only if the others stay far below the load that adds some,
//! a backlog that lasts counts once, and a job that needs executors again soon after a hold gets a longer one.

use tepui_proto::stream_scaling::ScalingReason;

use crate::language::job::ExecutorRange;
use crate::runtime::driver::pool::SlotLoad;

const WINDOW_MS: u64 = 2_000;
/// The share of a window in which slots run, from which the job gains executors.
const BUSY_SHARE: f64 = 0.6;
/// The share that the remaining executors may have after some are given back.
const RELAXED_SHARE: f64 = 0.25;
/// The same for the driver, which reserves little CPU time.
const DRIVER_SHARE: f64 = 0.1;
const MIN_HOLD_MS: u64 = 30_000;
const MAX_HOLD_MS: u64 = 480_000;

#[derive(Debug)]
pub(super) struct Scaler {
    range: ExecutorRange,
    wanted: u32,
    /// When the current window began, and the load up to then.
    window_start_ms: u64,
    window_start_busy_ms: u64,
    /// Number of batches with a backlog so far, and when the last was seen.
    backlogs: u64,
    backlog_at_ms: Option<u64>,
    hold_ms: u64,
    /// Since when every window has needed fewer executors, and the most that one has needed.
    hold_start_ms: u64,
    peak: u32,
    shrunk_at_ms: Option<u64>,
}

impl Scaler {
    pub(super) fn new(range: ExecutorRange) -> Self {
        Self {
            range,
            wanted: range.min,
            window_start_ms: 0,
            window_start_busy_ms: 0,
            backlogs: 0,
            backlog_at_ms: None,
            hold_ms: MIN_HOLD_MS,
            hold_start_ms: 0,
            peak: 0,
            shrunk_at_ms: None,
        }
    }

    pub(super) fn range(&self) -> ExecutorRange {
        self.range
    }

    pub(super) fn wanted(&self) -> u32 {
        self.wanted
    }

    /// Keeps `count` executors for the first hold, whatever the load.
    pub(super) fn start_with(&mut self, count: u32) {
        self.wanted = self.wanted.max(count);
    }

    /// Returns the reason if the wanted number has changed. `working` executors have run the slots.
    pub(super) fn decide(&mut self, now_ms: u64, load: SlotLoad, working: u32) -> Option<ScalingReason> {
        if self.record_backlogs(now_ms, load.backlogs) {
            self.start_hold(now_ms);
            if self.grow(now_ms, self.range.max) {
                return Some(ScalingReason::Backlog);
            }
        }

        let share = self.end_window(now_ms, load.busy_ms)?;
        // Executors that have not joined yet may be all that is missing.
        if share >= BUSY_SHARE && working >= self.wanted && self.grow(now_ms, (2 * self.wanted).max(2)) {
            return Some(ScalingReason::Busy);
        }

        let needed = self.count_needed(share, working);
        if needed >= self.wanted {
            self.start_hold(now_ms);
            return None;
        }

        self.peak = self.peak.max(needed);
        if now_ms < self.hold_start_ms + self.hold_ms {
            return None;
        }

        self.wanted = self.peak;
        self.shrunk_at_ms = Some(now_ms);
        self.start_hold(now_ms);
        Some(ScalingReason::Quiet)
    }

    /// Returns whether a backlog has begun. One that a slow sink keeps up must not bring executors back.
    fn record_backlogs(&mut self, now_ms: u64, backlogs: u64) -> bool {
        if std::mem::replace(&mut self.backlogs, backlogs) == backlogs {
            return false;
        }
        self.backlog_at_ms.replace(now_ms).is_none_or(|at_ms| now_ms >= at_ms + MIN_HOLD_MS)
    }

    /// Returns the share of the window in which slots ran, if it is over.
    fn end_window(&mut self, now_ms: u64, busy_ms: u64) -> Option<f64> {
        let elapsed_ms = now_ms.saturating_sub(self.window_start_ms);
        if elapsed_ms < WINDOW_MS {
            return None;
        }

        self.window_start_ms = now_ms;
        let before_ms = std::mem::replace(&mut self.window_start_busy_ms, busy_ms);
        Some(busy_ms.saturating_sub(before_ms) as f64 / elapsed_ms as f64)
    }

    fn count_needed(&self, share: f64, working: u32) -> u32 {
        // Without executors, the driver has run the slots.
        let work = share * f64::from(working.max(1));
        let needed = if work <= DRIVER_SHARE { 0 } else { (work / RELAXED_SHARE).ceil() as u32 };
        needed.max(self.range.min)
    }

    /// Returns whether the wanted number has risen.
    fn grow(&mut self, now_ms: u64, count: u32) -> bool {
        let count = count.min(self.range.max);
        if count <= self.wanted {
            return false;
        }

        if let Some(shrunk_at_ms) = self.shrunk_at_ms.take() {
            let absence_ms = now_ms - shrunk_at_ms;
            if absence_ms < 2 * self.hold_ms {
                self.hold_ms = (2 * self.hold_ms).min(MAX_HOLD_MS);
            } else if absence_ms > 2 * MAX_HOLD_MS {
                self.hold_ms = MIN_HOLD_MS;
            }
        }

        self.wanted = count;
        self.start_hold(now_ms);
        true
    }

    fn start_hold(&mut self, now_ms: u64) {
        self.hold_start_ms = now_ms;
        self.peak = 0;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::ScalingReason::{Backlog, Busy, Quiet};
    use super::*;

    /// One second of input: how many executors it would keep busy, and whether its batch has a backlog.
    type Demand = (f64, bool);

    /// Returns the second, the new number and the reason of each decision. The cluster has `room` for executors.
    fn simulate(
        range: ExecutorRange,
        room: u32,
        seconds: u64,
        demand: impl Fn(u64) -> Demand,
    ) -> Vec<(u64, u32, ScalingReason)> {
        let mut scaler = Scaler::new(range);
        let mut load = SlotLoad::default();
        let mut decisions = Vec::new();

        for second in 1..=seconds {
            let working = scaler.wanted().min(room);
            let (work, has_backlog) = demand(second);
            load.busy_ms += ((work / f64::from(working.max(1))).min(1.0) * 1000.0) as u64;
            load.backlogs += u64::from(has_backlog);

            if let Some(reason) = scaler.decide(second * 1000, load, working) {
                decisions.push((second, scaler.wanted(), reason));
            }
        }
        decisions
    }

    const RANGE: ExecutorRange = ExecutorRange { min: 0, max: 8 };
    const IDLE: Demand = (0.0, false);
    const FLOOD: Demand = (100.0, true);

    #[test]
    fn a_backlog_gets_all_executors_at_once_and_they_leave_after_a_quiet_hold() {
        let demand = |second| if (100..110).contains(&second) { FLOOD } else { IDLE };
        assert_eq!(simulate(RANGE, 8, 600, demand), [(100, 8, Backlog), (139, 0, Quiet)]);

        let receivers = ExecutorRange { min: 2, max: 4 };
        assert_eq!(simulate(receivers, 8, 600, demand), [(100, 4, Backlog), (139, 2, Quiet)]);
    }

    #[test]
    fn busy_slots_double_the_executors_but_only_those_that_have_joined() {
        assert_eq!(simulate(RANGE, 8, 600, |_| (2.0, false)), [(2, 2, Busy), (4, 4, Busy)]);
        assert_eq!(simulate(RANGE, 1, 600, |_| (2.0, false)), [(2, 2, Busy)]);
    }

    #[test]
    fn a_backlog_behind_a_slow_sink_keeps_no_executors() {
        // The first window includes a second of the driver's work, and counts it for all eight.
        let expected = [(1, 8, Backlog), (32, 1, Quiet), (62, 0, Quiet)];
        assert_eq!(simulate(RANGE, 8, 3600, |_| (0.05, true)), expected);
    }

    proptest! {
        #[test]
        fn a_steady_load_settles(work in 0.0..10.0, has_backlog: bool, min in 0u32..3, room in 0u32..10) {
            let decisions = simulate(ExecutorRange { min, max: 8 }, room.max(min), 3600, |_| (work, has_backlog));
            prop_assert!(decisions.iter().all(|(second, _, _)| *second < 100), "{decisions:?}");
            prop_assert!(decisions.iter().all(|(_, count, _)| (min..=8).contains(count)), "{decisions:?}");
        }

        #[test]
        fn frequent_bursts_keep_their_executors(period in 10u64..=85, length in 4u64..10) {
            let decisions = simulate(RANGE, 8, 3600, |second| if second % period < length { FLOOD } else { IDLE });
            prop_assert!(decisions.iter().all(|(second, _, _)| *second < 300), "{decisions:?}");
        }
    }
}
