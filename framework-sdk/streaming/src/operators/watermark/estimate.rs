//! Time estimate: the event time that the last records of a producer confirm.
//!
//! A time is confirmed if most of those records have reached it, or if it follows a confirmed time by an ordinary step.
//! Any other time is a *jump*. Its record is processed like any other, but says nothing about the next ones.

use serde::{Deserialize, Serialize};

use super::tracker::BatchContext;
use super::{MAX_CLOCK_SKEW_MS, WatermarkPolicy};

/// Number of a producer's last records that decide its time.
pub(super) const RECENT_RECORDS: usize = 16;
pub(super) const MAJORITY: usize = RECENT_RECORDS / 2 + 1;
/// With fewer steps between records, their median could be that of an outlier.
const MIN_STEPS: usize = 3;
/// An ordinary step is at most this multiple of the median one.
const STEP_FACTOR: i64 = 2;

/// Fields that end in `_at` are running times, as in [`BatchContext`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct TimeEstimate {
    pub(super) confirmed_ms: Option<i64>,
    advanced_at: i64,
    /// The recent times from the first jump on, in input order.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pending_ms: Vec<i64>,
    /// Since when a slow clock has outvoted records that agree with the wall clock.
    #[serde(skip_serializing_if = "Option::is_none")]
    outvoted_at: Option<i64>,
    /// Since when most records have been far ahead of the wall clock.
    #[serde(skip_serializing_if = "Option::is_none")]
    ahead_at: Option<i64>,
}

impl TimeEstimate {
    /// Takes the times of further records into account.
    pub(super) fn observe(&mut self, times_ms: &[i64], policy: &WatermarkPolicy, batch: &BatchContext<'_>) {
        if times_ms.is_empty() {
            return;
        }
        append_recent(&mut self.pending_ms, times_ms);

        let mut sorted = self.pending_ms.clone();
        sorted.sort_unstable();
        let ceiling_ms = policy.find_ceiling(batch.clock_ms);
        let plausible = &sorted[..sorted.partition_point(|time| *time <= ceiling_ms)];

        let is_ahead = find_majority(&sorted) > Some(ceiling_ms.saturating_add(MAX_CLOCK_SKEW_MS));
        self.ahead_at = is_ahead.then(|| self.ahead_at.unwrap_or(batch.running_ms));

        // A producer with a fast clock advances with the wall clock. That is not so for a burst, or for a backlog.
        let is_burst = is_ahead && !self.stays_ahead(policy, batch);
        let voters = if batch.has_backlog || is_burst { plausible } else { &sorted };
        let majority_ms = find_majority(voters).map(|time_ms| {
            // The more wrong the clock is, the more room it leaves for producers that lag.
            let margin_ms =
                if is_ahead { time_ms.saturating_sub(ceiling_ms).clamp(0, policy.max_lag_ms) } else { 0 };
            time_ms.min(ceiling_ms).saturating_sub(margin_ms)
        });

        let start_ms = self.find_start(plausible, policy, batch).max(majority_ms);
        let step_ms = self.find_ordinary_step(plausible).max(policy.delay_ms);
        self.confirm(start_ms.map(|start_ms| climb(start_ms, plausible, step_ms)), batch.running_ms);
        self.overrule_slow_majority(plausible, policy, batch);

        let settled = self.pending_ms.iter().take_while(|time| Some(**time) <= self.confirmed_ms).count();
        self.pending_ms.drain(..settled);
    }

    pub(super) fn confirm(&mut self, time_ms: Option<i64>, running_ms: i64) {
        if time_ms > self.confirmed_ms {
            self.confirmed_ms = time_ms;
            self.advanced_at = running_ms;
        }
    }

    /// Returns whether most records have been far ahead of the wall clock for `max_idle`.
    pub(super) fn stays_ahead(&self, policy: &WatermarkPolicy, batch: &BatchContext<'_>) -> bool {
        self.ahead_at.is_some_and(|at| batch.running_ms - at >= policy.idle_ms)
    }

    /// Returns the latest unconfirmed time up to `limit_ms`.
    pub(super) fn find_pending(&self, limit_ms: i64) -> Option<i64> {
        self.pending_ms.iter().copied().filter(|time| *time <= limit_ms).max()
    }

    /// Returns the latest time that needs no further witness.
    fn find_start(&self, sorted: &[i64], policy: &WatermarkPolicy, batch: &BatchContext<'_>) -> Option<i64> {
        let Some(confirmed_ms) = self.confirmed_ms else {
            // A first record is confirmed by a second.
            return if let [first, _, ..] = sorted { Some(*first) } else { None };
        };
        if batch.has_backlog || policy.is_finite {
            return Some(confirmed_ms);
        }

        // Live input advances as real time passes.
        let elapsed_ms = batch.running_ms - self.advanced_at + policy.interval_ms;
        let expected_ms = confirmed_ms.saturating_add(elapsed_ms);
        sorted.iter().copied().rfind(|time| *time <= expected_ms).max(Some(confirmed_ms))
    }

    fn find_ordinary_step(&self, sorted: &[i64]) -> i64 {
        let mut times = sorted.to_vec();
        times.extend(self.confirmed_ms);
        times.sort_unstable();

        let mut steps: Vec<i64> = times.windows(2).map(|pair| pair[1].saturating_sub(pair[0])).collect();
        if steps.len() < MIN_STEPS {
            return 0;
        }
        steps.sort_unstable();
        steps[(steps.len() - 1) / 2].saturating_mul(STEP_FACTOR)
    }

    /// Several hosts may write to one partition. If the busiest has a slow clock, the others still prevail.
    fn overrule_slow_majority(&mut self, sorted: &[i64], policy: &WatermarkPolicy, batch: &BatchContext<'_>) {
        let is_right = |time_ms: &i64| {
            batch.clock_ms.saturating_sub(*time_ms) <= policy.max_lag_ms
                && Some(time_ms.saturating_sub(policy.max_lag_ms)) > self.confirmed_ms
        };
        let witnessed_ms = sorted.iter().copied().nth_back(1).filter(is_right);
        if witnessed_ms.is_none() || batch.has_backlog || policy.is_finite {
            self.outvoted_at = None;
            return;
        }

        if batch.running_ms - *self.outvoted_at.get_or_insert(batch.running_ms) > policy.idle_ms {
            self.confirm(witnessed_ms, batch.running_ms);
        }
    }
}

/// Returns the latest time that a majority of the last [`RECENT_RECORDS`] have reached.
pub(super) fn find_majority(times_ms: &[i64]) -> Option<i64> {
    let mut sorted = times_ms.to_vec();
    sorted.sort_unstable();
    sorted.into_iter().nth_back(MAJORITY - 1)
}

/// Appends times, and keeps the last [`RECENT_RECORDS`].
pub(super) fn append_recent(times_ms: &mut Vec<i64>, later_ms: &[i64]) {
    times_ms.extend_from_slice(later_ms);
    times_ms.drain(..times_ms.len().saturating_sub(RECENT_RECORDS));
}

/// Returns the latest time that steps of at most `step_ms` reach.
fn climb(start_ms: i64, sorted: &[i64], step_ms: i64) -> i64 {
    let mut reached_ms = start_ms;
    for time_ms in sorted {
        if *time_ms <= reached_ms.saturating_add(step_ms) {
            reached_ms = reached_ms.max(*time_ms);
        }
    }
    reached_ms
}
