//! Tests of the batch schedule, in simulated time.

use proptest::prelude::*;

use super::*;
use crate::language::job::Rules;

const SECOND: Duration = Duration::from_secs(1);

fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// What a simulated driver has done. Times count from its start.
#[derive(Default)]
struct Trace {
    scans: Vec<Duration>,
    batches: Vec<Duration>,
    /// For each record, the time from its arrival to the start of its batch.
    waits: Vec<Duration>,
}

/// Runs a driver whose scans take no time and whose batches take 2 ms. `arrivals` are sorted.
fn simulate(
    interval: Duration,
    on_arrival: bool,
    can_wait: bool,
    arrivals: &[Duration],
    end: Duration,
) -> Trace {
    let zero = Instant::now();
    let mut schedule = Schedule::new(interval, on_arrival, zero);
    let mut trace = Trace::default();
    let mut now = zero;
    while now < zero + end {
        trace.scans.push(now - zero);
        let unread = &arrivals[trace.waits.len()..];
        let found = unread.partition_point(|at| zero + *at <= now);
        trace.waits.extend(unread[..found].iter().map(|at| now - zero - *at));
        if found > 0 {
            trace.batches.push(now - zero);
            schedule.record_batch(now, BatchCost::default());
            now += ms(2);
        } else {
            schedule.record_empty_scan(now, now);
        }

        let mut wakeup = Wakeup::TimedOut;
        if let Some(deadline) = schedule.find_wait_deadline(now, || false) {
            let signal = if can_wait { unread.get(found).map(|at| zero + *at) } else { Some(now) };
            match signal.filter(|at| *at <= deadline) {
                Some(at) => {
                    now = now.max(at);
                    wakeup = Wakeup::MayHaveInput;
                }
                None => now = now.max(deadline),
            }
        }
        now = now.max(schedule.find_next_start(now, wakeup));
    }
    trace
}

/// Returns the gap after a batch that starts at `at`.
fn measure_gap(schedule: &mut Schedule, at: Instant, cost: BatchCost) -> Duration {
    schedule.record_batch(at, cost);
    schedule.find_next_start(at, Wakeup::MayHaveInput) - at
}

#[test]
fn a_record_starts_its_batch_at_once_unless_the_job_has_ticks() {
    let arrivals = [ms(1234), ms(1237), ms(4321)];
    for (interval, on_arrival, expected) in [
        (SECOND, true, vec![1234, 1244, 4321]),
        (ms(10), false, vec![1234, 1244, 4321]),
        (ms(50), false, vec![1234, 1284, 4321]),
        (ms(200), false, vec![1400, 4400]),
        (SECOND, false, vec![2000, 5000]),
    ] {
        let trace = simulate(interval, on_arrival, true, &arrivals, ms(6000));
        assert_eq!(trace.batches, Vec::from_iter(expected.into_iter().map(ms)), "{interval:?}");
    }
}

#[test]
fn an_idle_job_scans_once_a_second_and_polls_at_a_bounded_rate() {
    assert_eq!(simulate(ms(10), false, true, &[], ms(60_000)).scans.len(), 60);
    assert_eq!(simulate(SECOND, true, true, &[], ms(60_000)).scans.len(), 60);

    let polls = simulate(ms(10), false, false, &[], ms(60_000)).scans;
    let pauses: Vec<_> = polls.windows(2).map(|pair| pair[1] - pair[0]).collect();
    assert_eq!((pauses[1], pauses[pauses.len() - 1]), (ms(10), ms(50)));
}

#[test]
fn a_slow_listing_is_polled_less_often_but_once_in_each_interval() {
    for (interval, on_arrival, scan_ms, pause_ms) in
        [(SECOND, true, 5, 100), (SECOND, true, 300, 1000), (ms(20), false, 5, 20)]
    {
        let zero = Instant::now();
        let mut schedule = Schedule::new(interval, on_arrival, zero);
        schedule.find_next_start(zero, Wakeup::MayHaveInput);
        schedule.record_empty_scan(zero, zero + ms(scan_ms));
        assert_eq!(schedule.find_next_start(zero + ms(scan_ms), Wakeup::MayHaveInput), zero + ms(pause_ms));
    }
}

#[test]
fn an_idle_driver_polls_for_a_hundredth_of_its_time() {
    let mut now = Instant::now();
    let mut schedule = Schedule::new(SECOND, true, now);
    let mut pause = Duration::ZERO;
    for _ in 0..200 {
        schedule.record_empty_scan(now, now + ms(2));
        pause = schedule.find_next_start(now + ms(2), Wakeup::MayHaveInput) - now;
        now += pause;
    }
    assert_eq!(pause, ms(200));
}

#[test]
fn one_slow_scan_does_not_lengthen_the_pause_but_two_do() {
    let mut now = Instant::now();
    let mut schedule = Schedule::new(SECOND, true, now);
    schedule.find_next_start(now, Wakeup::MayHaveInput);

    let pauses = [0, 30, 0, 30, 20].map(|scan_ms| {
        schedule.record_empty_scan(now, now + ms(scan_ms));
        let pause = schedule.find_next_start(now + ms(scan_ms), Wakeup::MayHaveInput) - now;
        now += pause.max(ms(scan_ms));
        pause
    });
    assert_eq!(pauses, [10, 10, 10, 10, 400].map(ms));
}

#[test]
fn a_batch_of_one_write_is_followed_sooner() {
    let zero = Instant::now();
    let mut schedule = Schedule::new(SECOND, true, zero);
    let cost = BatchCost { commit_time: ms(20), is_single_write: true, ..BatchCost::default() };
    let gaps: Vec<_> =
        (0..100).map(|batch| measure_gap(&mut schedule, zero + SECOND * batch, cost)).collect();
    assert!(gaps[99].abs_diff(ms(40)) < ms(1), "{:?}", gaps[99]);
}

#[test]
fn timers_and_the_end_of_a_burst_shorten_the_wait() {
    let zero = Instant::now();
    let mut schedule = Schedule::new(ms(10), false, zero);
    assert_eq!(schedule.find_wait_deadline(zero, || false), Some(zero + SECOND));
    assert_eq!(schedule.find_wait_deadline(zero, || true), Some(zero + ms(10)));

    schedule.record_batch(zero, BatchCost::default());
    assert_eq!(schedule.find_wait_deadline(zero + ms(5), || false), Some(zero + ms(200)));
    assert_eq!([199, 200].map(|at| schedule.is_quiet(zero + ms(at))), [false, true]);

    schedule.record_empty_scan(zero + ms(200), zero + ms(200));
    assert_eq!(schedule.find_wait_deadline(zero + ms(200), || false), Some(zero + ms(1200)));
}

#[test]
fn a_job_with_steady_input_is_quiet_only_after_a_longer_pause() {
    let zero = Instant::now();
    let mut schedule = Schedule::new(SECOND, true, zero);
    for (batch_ms, quiet_ms) in [(0, 200), (50, 250), (400, 2400), (410, 2410), (2000, 4000), (4000, 4200)] {
        schedule.record_batch(zero + ms(batch_ms), BatchCost::default());
        let found = [quiet_ms - 1, quiet_ms].map(|at| schedule.is_quiet(zero + ms(at)));
        assert_eq!(found, [false, true], "after the batch at {batch_ms} ms");
    }

    // The only empty scan follows the first batch.
    let arrivals: Vec<_> = (0..30).map(|record| ms(333) * record).collect();
    assert_eq!(simulate(SECOND, true, true, &arrivals, ms(10_000)).scans.len(), 31);
}

#[test]
fn the_gap_grows_with_the_commit_time_and_the_state_up_to_the_interval() {
    for (commit_ms, state_mib, expected_ms) in
        [(1, 0, 10), (20, 0, 60), (5000, 0, 1000), (1, 4, 100), (1, 4000, 1000)]
    {
        let zero = Instant::now();
        let mut schedule = Schedule::new(SECOND, true, zero);
        let cost =
            BatchCost { commit_time: ms(commit_ms), state_bytes: state_mib << 20, ..BatchCost::default() };
        let gaps: Vec<_> =
            (0..100).map(|batch| measure_gap(&mut schedule, zero + SECOND * batch, cost)).collect();
        assert!(gaps[99].abs_diff(ms(expected_ms)) < ms(1), "{cost:?}: {:?}", gaps[99]);
    }
}

#[test]
fn the_gap_grows_while_batches_wait_for_a_cpu_and_shrinks_afterward() {
    let zero = Instant::now();
    let mut schedule = Schedule::new(SECOND, true, zero);
    let mut start = zero;

    for (cpu_wait, expected) in
        [(ms(0), MIN_GAP), (ms(5), ms(5) * CPU_WAITS_PER_GAP), (ms(900), SECOND), (ms(0), MIN_GAP)]
    {
        let mut gap = Duration::ZERO;
        for _ in 0..40 {
            gap = measure_gap(&mut schedule, start, BatchCost { cpu_wait, ..BatchCost::default() });
            start += gap;
        }
        assert!(gap.abs_diff(expected) < ms(1), "{cpu_wait:?}: {gap:?}");
    }
}

#[test]
fn one_long_wait_for_a_cpu_leaves_the_gap_alone() {
    let zero = Instant::now();
    let mut schedule = Schedule::new(SECOND, true, zero);
    let cost = BatchCost { cpu_wait: ms(500), ..BatchCost::default() };
    assert_eq!(measure_gap(&mut schedule, zero, cost), MIN_GAP);
}

#[test]
fn steady_dead_letters_make_one_file_in_each_interval_after_a_burst() {
    let zero = Instant::now();
    let mut schedule = Schedule::new(SECOND, true, zero);
    let cost = BatchCost { has_dead_letters: true, ..BatchCost::default() };

    let mut now = zero;
    let mut gaps = Vec::new();
    while now < zero + ms(60_000) {
        gaps.push(measure_gap(&mut schedule, now, cost));
        now += gaps[gaps.len() - 1];
    }
    assert_eq!((gaps[9], gaps[11], gaps.len()), (ms(10), SECOND, 70));
    assert_eq!(measure_gap(&mut schedule, now, BatchCost::default()), ms(10));

    let cost = BatchCost { has_temporary_table: true, ..BatchCost::default() };
    assert_eq!(measure_gap(&mut schedule, now + ms(10), cost), ms(25));
}

/// Runs `count` busy jobs beside `other_rate` entries a second, each with two entries per batch. Returns their gaps,
/// and their entries per second in the last 20 of 120 seconds.
fn share_log(count: u32, other_rate: u64, commit_time: Duration) -> (Vec<Duration>, u64) {
    let zero = Instant::now();
    let mut schedules: Vec<_> = (0..count).map(|_| Schedule::new(SECOND, true, zero)).collect();
    let mut starts: Vec<_> = (0..count).map(|job| zero + ms(137) * job).collect();
    let mut gaps = vec![Duration::ZERO; schedules.len()];
    let mut entries = 0;
    let mut late_entries = 0;

    loop {
        let job = (0..starts.len()).min_by_key(|job| starts[*job]).unwrap();
        let at = starts[job];
        if at >= zero + SECOND * 120 {
            return (gaps, late_entries / 20);
        }

        entries += 2;
        if at >= zero + SECOND * 100 {
            late_entries += 2;
        }
        if schedules[job].needs_log_sample(at) {
            let index = Some(entries + (at - zero).as_millis() as u64 * other_rate / 1000);
            schedules[job].record_log(LogSample { at, index });
        }
        gaps[job] = measure_gap(&mut schedules[job], at, BatchCost { commit_time, ..BatchCost::default() });
        starts[job] = at + gaps[job];
    }
}

#[test]
fn a_job_with_sparse_input_samples_the_log_less_often() {
    for (pause, expected) in [(ms(20), SECOND), (ms(250), SECOND * 5)] {
        let zero = Instant::now();
        let mut schedule = Schedule::new(SECOND, true, zero);
        schedule.record_log(LogSample { at: zero, index: Some(0) });

        let mut at = zero;
        while !schedule.needs_log_sample(at) {
            schedule.record_batch(at, BatchCost::default());
            at += pause;
        }
        assert_eq!(at - zero, expected);
    }
}

#[test]
fn busy_jobs_share_the_budget_of_the_log_equally() {
    for (count, other_rate, gap_ms, rate) in [
        (1, 0, 15, 133),
        (2, 0, 20, 200),
        (10, 0, 60, 333),
        (400, 0, 1000, 800),
        (1, 200, 30, 67),
        (1, 900, 1000, 2),
    ] {
        let (gaps, found_rate) = share_log(count, other_rate, ms(1));
        assert!(gaps.iter().all(|gap| gap.abs_diff(ms(gap_ms)) <= ms(gap_ms) / 5), "{count}: {gaps:?}");
        assert!(found_rate.abs_diff(rate) <= rate / 10, "{count} jobs write {found_rate} entries a second");
    }
}

#[test]
fn slow_commits_shrink_the_budget_of_the_log() {
    // Each job adds the time of two commits of ten jobs, four at a time, to the shortest gap.
    let (gaps, rate) = share_log(10, 0, ms(80));
    assert!(gaps.iter().all(|gap| gap.abs_diff(ms(410)) <= ms(82)), "{gaps:?}");
    assert!(rate.abs_diff(48) <= 5, "{rate} entries a second");
}

proptest! {
    #[test]
    fn a_record_waits_for_one_interval_at_most_and_batches_keep_that_distance(
        interval_ms in prop::sample::select(vec![10, 30, 50, 60, 250, 999, 1000, 4000]),
        can_wait: bool,
        arrivals in prop::collection::btree_set(0u64..10_000, 1..200),
    ) {
        let interval = ms(interval_ms);
        let arrivals: Vec<_> = arrivals.into_iter().map(ms).collect();
        let trace = simulate(interval, false, can_wait, &arrivals, ms(15_000));

        let max_wait = if can_wait { interval } else { interval.max(MAX_POLL_INTERVAL) };
        prop_assert_eq!(trace.waits.len(), arrivals.len());
        prop_assert!(trace.waits.iter().all(|wait| *wait <= max_wait));
        prop_assert!(trace.batches.windows(2).all(|pair| pair[1] - pair[0] >= interval));

        // The batches are those of a driver that scans at every multiple of the interval.
        if interval > MAX_POLL_INTERVAL {
            let tick = |at: &Duration| ms((at.as_millis() as u64).next_multiple_of(interval_ms));
            let mut ticks: Vec<_> = arrivals.iter().map(tick).collect();
            ticks.dedup();
            prop_assert_eq!(trace.batches, ticks);
        }
    }
}

#[test]
fn only_jobs_whose_results_and_bills_do_not_suffer_start_on_arrival() {
    let text = "name = 'a'\nsink = { kind = 'webhook', url = 'http://localhost/in' }\n\
                [source]\nkind = 'files'\npath = '/in'\ncolumns = [{ name = 't', type = 'time' }]\n";
    let count = "[aggregate]\nvalues = [{ function = 'count', as = 'n' }]";
    let windows = format!("event_time.column = 't'\n[window]\nsize = '1m'\n{count}");
    for (old, new, rest, expected) in [
        ("", "", "", true),
        ("", "", count, true),
        ("", "", "[checkpoint]\npath = '/state'", true),
        ("", "", "[checkpoint]\npath = 's3://bucket/state'", false),
        ("", "", "[batch]\ninterval_ms = 1000", false),
        ("", "", "finite = true", false),
        ("", "", &windows, false),
        ("'/in'", "'s3://bucket/in'", "", false),
        ("'webhook', url = 'http://localhost/in'", "'files', path = '/out'", "", false),
    ] {
        let job = Job::from_toml_str(&(text.replacen(old, new, 1) + rest)).unwrap();
        assert_eq!(job.starts_on_arrival(), expected, "{new}{rest}");
        assert_eq!(job.batch.interval, SECOND);
        assert!(!job.with_rules(Rules::V2).starts_on_arrival());
    }
}
