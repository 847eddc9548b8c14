//! Back-pressure: computes the record limit of the next batch from the processing times of recent ones.
//!
//! This is Spark Streaming's PID controller (`PIDRateEstimator`), applied to records per batch instead of records per
//! second:
//!
//! ```text
//! fits  = records · target / took          records of the last batch that fit in the target time
//! next  = limit
//!       − proportional · (limit − fits)    the current error
//!       − integral · behind / took · records
//!                                          accumulated error: records that fit in the time overrun
//!       + derivative · (fits − fits of the previous batch)
//! ```
//!
//! `behind` is the accumulated time by which batches have overrun their target. It is capped at one target, so recovery
//! from a long stall is as fast as from a short one. All inputs are in the register, so a new driver continues where
//! the last one stopped.

use crate::language::job::Job;
use crate::storage::register::BatchStats;

/// Returns the limit for the next batch, given recent batches, oldest first. The result is within the job's bounds, and
/// between 0.5 and 1.25 times the current limit. A batch that was small for lack of input is ignored unless it was
/// slow.
pub(crate) fn next_limit(job: &Job, limit: u64, batches: &[BatchStats]) -> u64 {
    let pressure = &job.back_pressure;
    let low = pressure.min_records;
    let high = job.batch.max_records;
    if !pressure.enabled {
        return high;
    }

    let limit = limit.clamp(low, high);
    let Some((last, before)) = batches.split_last() else { return limit };
    let target_ms = u64::try_from(pressure.target.as_millis()).unwrap_or(u64::MAX).max(1);

    // A batch is planned while the previous one runs, so its size may lag the limit by one growth step.
    let is_full = |batch: &BatchStats| batch.records.saturating_mul(4) >= limit.saturating_mul(3);
    if last.records == 0 || (!is_full(last) && last.ms <= target_ms) {
        return limit;
    }

    let now = limit as f64;
    let target = target_ms as f64;
    let took = |batch: &BatchStats| batch.ms.max(1) as f64;
    let fits = |batch: &BatchStats| batch.records as f64 * target / took(batch);

    // The time by which the batches have overrun the target, capped at one target.
    let behind =
        batches.iter().fold(0.0, |behind: f64, batch| (behind + batch.ms as f64 - target).clamp(0.0, target));
    let trend = before.last().filter(|batch| is_full(batch)).map_or(0.0, |batch| fits(last) - fits(batch));
    let wanted = now
        - pressure.proportional * (now - fits(last))
        - pressure.integral * behind * last.records as f64 / took(last)
        + pressure.derivative * trend;

    // Round away from the current limit, so that small limits can change: 3 grows to 4.
    let wanted = if wanted > now { wanted.ceil() } else { wanted.floor() };
    (wanted as u64).clamp(limit / 2, limit.saturating_mul(5).div_ceil(4)).clamp(low, high)
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use proptest::prelude::*;

    use super::*;
    use crate::storage::register::MAX_STATS;

    fn job(batch: &str, pressure: &str) -> Job {
        let text = format!(
            "name = 'a'\n[source]\nkind = 'files'\npath = '/in'\ncolumns = [{{ name = 'x' }}]\n[sink]\nkind = 'files'\n\
             path = '/out'\n[checkpoint]\npath = '/state'\n[batch]\n{batch}\n[backpressure]\n{pressure}\n"
        );
        Job::from_toml_str(&text).unwrap()
    }

    fn small() -> Job {
        job("max_records = 1000", "target_ms = 100\nmin_records = 100")
    }

    fn stats(records: u64, ms: u64) -> BatchStats {
        BatchStats { batch: 1, records, ms, generation: 1, ..BatchStats::default() }
    }

    /// Simulates batches, each planned while the previous one runs. Returns the limit after each, and the duration of
    /// the last.
    fn run(job: &Job, first: u64, count: usize, duration_ms: impl Fn(usize, u64) -> u64) -> (Vec<u64>, u64) {
        let (mut planned, mut batches) = (VecDeque::from([first]), Vec::new());
        let (mut limit, mut limits, mut last_ms) = (first, Vec::new(), 0);
        for number in 0..count {
            planned.push_back(limit);
            let records = planned.pop_front().unwrap();
            last_ms = duration_ms(number, records);
            batches.push(stats(records, last_ms));
            let excess = batches.len().saturating_sub(MAX_STATS);
            batches.drain(..excess);
            limit = next_limit(job, limit, &batches);
            limits.push(limit);
        }
        (limits, last_ms)
    }

    #[test]
    fn steers_towards_the_target_within_bounds() {
        let job = small();
        for (limit, batches, next, case) in [
            (400, &[(400, 100)][..], 400, "on target"),
            (400, &[(400, 90)], 445, "slightly faster than the target"),
            (400, &[(400, 200)], 200, "twice as slow"),
            (400, &[(400, 10_000)], 200, "one step is bounded below"),
            (400, &[(400, 1)], 500, "and above"),
            (400, &[(400, 150), (400, 100)], 360, "an earlier overrun is compensated"),
            (400, &[(400, 9_000), (400, 100)], 320, "the overrun is capped at one target"),
            (400, &[(400, 9_000), (4, 0), (400, 100)], 400, "a compensated overrun has no effect"),
            (400, &[(10, 1)], 400, "a small fast batch is ignored"),
            (400, &[(10, 300)], 200, "a small slow batch counts"),
            (120, &[(120, 900)], 100, "lower bound"),
            (1000, &[(1000, 1)], 1000, "upper bound"),
            (5000, &[(1000, 100)], 1000, "a limit from an older job is clamped"),
            (400, &[(0, 5)], 400, "nothing was read"),
            (400, &[], 400, "no history"),
        ] {
            let batches: Vec<_> = batches.iter().map(|(records, ms)| stats(*records, *ms)).collect();
            assert_eq!(next_limit(&job, limit, &batches), next, "{case}");
        }
    }

    #[test]
    fn the_derivative_term_anticipates_rising_throughput() {
        let job =
            job("max_records = 1000", "target_ms = 100\nmin_records = 100\nintegral = 0\nderivative = 0.2");
        assert_eq!(next_limit(&job, 400, &[stats(400, 125), stats(400, 100)]), 416);
        assert_eq!(
            next_limit(&job, 400, &[stats(10, 125), stats(400, 100)]),
            400,
            "a small batch gives no trend"
        );
    }

    #[test]
    fn recovery_from_a_long_stall_is_as_fast_as_from_a_short_one() {
        let job = job("max_records = 1000000", "target_ms = 1000\nmin_records = 100");
        let batches_to_recover = |stall: usize| {
            let duration_ms =
                |number: usize, records: u64| if number < stall { 30_000 } else { records / 20 };
            let (limits, _) = run(&job, 20_000, stall + 100, duration_ms);
            assert_eq!(limits[stall - 1], 100);
            limits[stall..].iter().position(|limit| *limit >= 18_000)
        };
        let short = batches_to_recover(20);
        assert!(short.is_some());
        assert_eq!([batches_to_recover(50), batches_to_recover(500)], [short; 2]);
    }

    #[test]
    fn the_smallest_batches_grow_again() {
        let job = job("max_records = 1000", "target_ms = 100\nmin_records = 1\nproportional = 0.1");
        assert_eq!(run(&job, 1, 60, |_, _| 1).0.last(), Some(&1000));
    }

    #[test]
    fn a_fixed_cost_above_the_target_does_not_shrink_batches_to_single_records() {
        for (max_records, floor) in [(1, 1), (70, 35), (100, 50), (3000, 100), (100_000, 1000)] {
            let job = job(&format!("max_records = {max_records}"), "target_ms = 200");
            assert_eq!(run(&job, max_records, 60, |_, _| 300).0.last(), Some(&floor), "{max_records}");
        }
    }

    #[test]
    fn disabled_back_pressure_uses_the_maximum() {
        let off = job("max_records = 1000", "enabled = false");
        assert_eq!(next_limit(&off, 100, &[stats(100, 100_000)]), 1000);
    }

    proptest! {
        #[test]
        fn settles_where_batches_take_the_target_time(
            (proportional, integral, derivative) in (1u32..=10, 0u32..=5, 0u32..=2),
            overhead_ms in 0u64..=700,
            records_each_ms in 1u64..=1000,
            first in 10u64..=1_000_000,
        ) {
            let gains = [("proportional", proportional), ("integral", integral), ("derivative", derivative)];
            let gains = gains.map(|(name, tenths)| format!("{name} = {}", f64::from(tenths) / 10.0)).join("\n");
            let job = job("max_records = 1000000", &format!("target_ms = 1000\nmin_records = 10\n{gains}"));
            let (_, last_ms) = run(&job, first, 600, |_, records| overhead_ms + records / records_each_ms);
            prop_assert!((900..=1100).contains(&last_ms), "{last_ms} ms with {gains}");
        }

        #[test]
        fn the_limit_stays_within_bounds_for_any_history(
            batches in prop::collection::vec((any::<u64>(), any::<u64>()), 0..MAX_STATS),
            limit in 100u64..=1000,
        ) {
            let batches: Vec<_> = batches.into_iter().map(|(records, ms)| stats(records, ms)).collect();
            let next = next_limit(&small(), limit, &batches);
            prop_assert!((100..=1000).contains(&next), "{next}");
            prop_assert!(next >= limit / 2 && next <= limit + limit.div_ceil(4), "{limit}, then {next}");
        }
    }
}
