//! Back-pressure: how many records the next batch may hold, from how long the last ones took.
//!
//! The PID controller of Spark Streaming (`PIDRateEstimator`), for records of a batch instead of records a second:
//!
//! ```text
//! fits  = records · target / took          what of the last batch would have taken the target time
//! next  = limit
//!       − proportional · (limit − fits)    the error
//!       − integral · behind / took · records
//!                                          past errors: what could have been done while batches took too long
//!       + derivative · (fits − fits of the batch before)
//! ```
//!
//! `behind` is the time by which batches have exceeded their target since one was last on time again; it is never more than one target, so that a
//! long stall is forgotten as fast as a short one. The rest is held by the register: a new driver goes on where the last one was.

use crate::job::Job;
use crate::register::BatchStats;

/// Returns the limit for the next batch, given the last ones, oldest first. It is within the job's bounds, and between half and five quarters of
/// the present one. Batches that were small because input was scarce say nothing about speed, unless they were slow all the same.
pub(crate) fn next_limit(job: &Job, limit: u64, batches: &[BatchStats]) -> u64 {
    let pressure = &job.back_pressure;
    let (low, high) = (pressure.min_records, job.batch.max_records);
    if !pressure.enabled {
        return high;
    }
    let limit = limit.clamp(low, high);
    let Some((last, before)) = batches.split_last() else { return limit };
    let target_ms = u64::try_from(pressure.target.as_millis()).unwrap_or(u64::MAX).max(1);
    // A batch is as large as the limit was when it was planned, while the one before it ran: one step of growth may lie between.
    let is_full = |one: &BatchStats| one.records.saturating_mul(4) >= limit.saturating_mul(3);
    if last.records == 0 || (!is_full(last) && last.ms <= target_ms) {
        return limit;
    }
    let (now, target) = (limit as f64, target_ms as f64);
    let took = |one: &BatchStats| one.ms.max(1) as f64;
    let fits = |one: &BatchStats| one.records as f64 * target / took(one);
    let behind =
        batches.iter().fold(0.0, |behind: f64, one| (behind + one.ms as f64 - target).clamp(0.0, target));
    let trend = before.last().filter(|one| is_full(one)).map_or(0.0, |one| fits(last) - fits(one));
    let wanted = now
        - pressure.proportional * (now - fits(last))
        - pressure.integral * behind * last.records as f64 / took(last)
        + pressure.derivative * trend;
    // Away from the present one: a quarter more of three records is a record more.
    let wanted = if wanted > now { wanted.ceil() } else { wanted.floor() };
    (wanted as u64).clamp(limit / 2, limit.saturating_mul(5).div_ceil(4)).clamp(low, high)
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use proptest::prelude::*;

    use super::*;
    use crate::register::MAX_STATS;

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

    /// Batches one after the other, each planned while the one before it runs; returns the limit after each, and how long the last one took.
    fn run(job: &Job, first: u64, count: usize, took_ms: impl Fn(usize, u64) -> u64) -> (Vec<u64>, u64) {
        let (mut planned, mut batches) = (VecDeque::from([first]), Vec::new());
        let (mut limit, mut limits, mut last_ms) = (first, Vec::new(), 0);
        for number in 0..count {
            planned.push_back(limit);
            let records = planned.pop_front().unwrap();
            last_ms = took_ms(number, records);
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
        for (limit, batches, next, why) in [
            (400, &[(400, 100)][..], 400, "on target"),
            (400, &[(400, 90)], 445, "a little quicker than wanted"),
            (400, &[(400, 200)], 200, "twice as slow"),
            (400, &[(400, 10_000)], 200, "one step is bounded below"),
            (400, &[(400, 1)], 500, "and above"),
            (400, &[(400, 150), (400, 100)], 360, "what was too slow before is made up for"),
            (400, &[(400, 9_000), (400, 100)], 320, "at most one target of it"),
            (400, &[(400, 9_000), (4, 0), (400, 100)], 400, "and none once it has been"),
            (400, &[(10, 1)], 400, "a small quick batch says nothing"),
            (400, &[(10, 300)], 200, "a small slow one does"),
            (120, &[(120, 900)], 100, "lower bound"),
            (1000, &[(1000, 1)], 1000, "upper bound"),
            (5000, &[(1000, 100)], 1000, "a limit from an older job is brought into the bounds"),
            (400, &[(0, 5)], 400, "nothing was read"),
            (400, &[], 400, "nothing is known"),
        ] {
            let batches: Vec<_> = batches.iter().map(|(records, ms)| stats(*records, *ms)).collect();
            assert_eq!(next_limit(&job, limit, &batches), next, "{why}");
        }
    }

    #[test]
    fn a_rising_speed_is_followed_ahead_of_itself() {
        let job =
            job("max_records = 1000", "target_ms = 100\nmin_records = 100\nintegral = 0\nderivative = 0.2");
        assert_eq!(next_limit(&job, 400, &[stats(400, 125), stats(400, 100)]), 416);
        assert_eq!(
            next_limit(&job, 400, &[stats(10, 125), stats(400, 100)]),
            400,
            "it says nothing about speed"
        );
    }

    #[test]
    fn a_long_stall_is_forgotten_as_fast_as_a_short_one() {
        let job = job("max_records = 1000000", "target_ms = 1000\nmin_records = 100");
        let back_after = |stall: usize| {
            let took_ms = |number: usize, records: u64| if number < stall { 30_000 } else { records / 20 };
            let (limits, _) = run(&job, 20_000, stall + 100, took_ms);
            assert_eq!(limits[stall - 1], 100);
            limits[stall..].iter().position(|limit| *limit >= 18_000)
        };
        let short = back_after(20);
        assert!(short.is_some());
        assert_eq!([back_after(50), back_after(500)], [short; 2]);
    }

    #[test]
    fn the_smallest_batches_grow_again() {
        let job = job("max_records = 1000", "target_ms = 100\nmin_records = 1\nproportional = 0.1");
        assert_eq!(run(&job, 1, 60, |_, _| 1).0.last(), Some(&1000));
    }

    #[test]
    fn switched_off_it_leaves_the_maximum() {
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
        fn never_leaves_its_bounds_whatever_happened(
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
