//! Seeded differential tests of hopping windows that are stored as panes. One reference adds each record to a group
//! for each of its windows, and the other computes the windows from all records at once.

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;

use super::{DISK, advance};
use crate::language::job::Job;
use crate::language::value::Value;
use crate::operators::tests::close;
use crate::operators::tests::reference::{Record, window_sums};
use crate::operators::{Aggregator, Observed, StatefulOperators};
use crate::storage::register::Committed;
use crate::storage::state::{ShardedState, StateError, write};
use crate::testing::seeds;

const DAY_MS: i64 = 86_400_000;
const SUMS: &str = "{ function = 'count', as = 'n' }, { function = 'sum', column = 'v', as = 'sum' }";
const OTHER_FUNCTIONS: [&str; 15] = [
    "function = 'avg', column = 'v'",
    "function = 'min', column = 'v'",
    "function = 'max', column = 'x'",
    "function = 'sum', column = 'x'",
    "function = 'first', column = 'v'",
    "function = 'last', column = 'v'",
    "function = 'count_distinct', column = 'v'",
    "function = 'sum_distinct', column = 'v'",
    "function = 'string_agg_distinct', column = 'v'",
    "function = 'string_agg', column = 'v'",
    "function = 'string_agg', column = 'x', by = 'v'",
    "function = 'max_by', column = 'x', by = 'v'",
    "function = 'stddev', column = 'x'",
    "function = 'median', column = 'v'",
    "function = 'mode', column = 'v'",
];

fn create_job(window: &str, values: &str, rest: &str) -> Job {
    let text = format!(
        "name = 't'\nwindow = {{ {window} }}\naggregate = {{ keys = ['k'], values = [{values}] }}\n{rest}\n\
         sink = {{ kind = 'files', path = 'out' }}\ncheckpoint.path = 'state'\n\
         [source]\nkind = 'files'\npath = 'in'\nfinite = true\nevent_time = {{ column = 't', format = 'unix_ms' }}\n\
         columns = [{{ name = 'k', type = 'int' }}, {{ name = 'v', type = 'int' }}, \
         {{ name = 'x', type = 'float' }}, {{ name = 't', type = 'int' }}]"
    );
    Job::from_toml_str(&text).unwrap()
}

/// The state of a job with panes, and what its slots and drivers do with it.
struct Driver {
    job: Job,
    aggregator: Aggregator,
    state: ShardedState,
    committed: Committed,
    deltas: u64,
    _dir: TempDir,
}

impl Driver {
    fn new(window: &str, values: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let job = create_job(window, values, "").with_base(dir.path()).unwrap();
        let aggregator = Aggregator::new(&job).unwrap();
        assert!(aggregator.new_table().layout().has_panes, "{window}");

        DISK.prepare(&job.checkpoint.state_dir()).unwrap();
        let committed = Committed::default();
        Self { state: load(&job, &committed), job, aggregator, committed, deltas: 0, _dir: dir }
    }

    /// Runs a slot and merges its delta.
    fn add(&mut self, rows: &[(i64, Vec<Value>)]) -> Vec<Observed> {
        let mut table = self.aggregator.new_table();
        let watermark_ms = self.committed.watermark_ms;
        let observe = |(time_ms, row): &(i64, Vec<Value>)| {
            self.aggregator.observe(&mut table, row, *time_ms, watermark_ms).unwrap()
        };
        let observed = rows.iter().map(observe).collect();
        assert!(table.len() <= rows.len());

        self.deltas += 1;
        let file = write(DISK, &self.job.checkpoint.state_dir(), &self.deltas.to_string(), &table).unwrap();
        self.state.add(&file).unwrap();
        observed
    }

    /// Returns the rows of the windows that close.
    fn commit(&mut self, watermark_ms: i64) -> Vec<Vec<Value>> {
        let rows = advance(&mut self.state, watermark_ms);
        self.committed.state = self.state.save(DISK, self.deltas, 1).unwrap();
        self.committed.watermark_ms = Some(watermark_ms);
        rows
    }
}

fn load(job: &Job, committed: &Committed) -> ShardedState {
    ShardedState::load(StatefulOperators::new(job).unwrap(), &job.checkpoint, committed).unwrap()
}

/// Returns a `[window]` table, its approximate size and a time to start at.
fn choose_window(rng: &mut SmallRng) -> (String, i64, i64) {
    let every = rng.random_range(1..8);
    let size = rng.random_range(3 * every + 1..9 * every);
    // December 2011, of which Samoa skipped a day.
    let december_ms = 1_322_697_600_000;
    let zone = ["Pacific/Apia", "Europe/Berlin"].choose(rng).unwrap();
    match rng.random_range(0..6) {
        0 | 1 => {
            let window = format!("size = '{size}d', every = '{every}d', offset = '-2h', zone = '{zone}'");
            (window, size * DAY_MS, december_ms)
        }
        2 => (
            format!("size = '{size}mo', every = '{every}mo', zone = '{zone}'"),
            size * 30 * DAY_MS,
            december_ms,
        ),
        _ => {
            let offset = rng.random_range(1 - every..every);
            (format!("size = '{size}ms', every = '{every}ms', offset = '{offset}ms'"), size, -100)
        }
    }
}

fn check_seed(seed: u64) {
    let rng = &mut SmallRng::seed_from_u64(seed);
    let (window, size_ms, mut now_ms) = choose_window(rng);
    let mut values = SUMS.to_owned();
    for (index, function) in OTHER_FUNCTIONS.iter().enumerate() {
        if !seed.is_multiple_of(4) {
            values += &format!(", {{ {function}, as = 'a{index}' }}");
        }
    }

    let mut driver = Driver::new(&window, &values);
    // A job that sorts has a group for each window.
    let reference = Aggregator::new(&create_job(&window, &values, "order.limit = 1")).unwrap();
    let mut windows = reference.new_table();
    assert!(!windows.layout().has_panes);

    let width = driver.job.output_columns().len();
    let keys = rng.random_range(1..6);
    for batch in 1..=25 {
        for _ in 0..rng.random_range(1..3) {
            let count = rng.random_range(0..8);
            let random_row = |_| {
                // Few different times, so that there are ties. Some are late for a few windows, or for all.
                let step_ms = (size_ms / 12).max(1);
                let time_ms = (now_ms / step_ms + rng.random_range(-14..8)) * step_ms;
                let v = if rng.random_bool(0.2) { Value::Null } else { Value::Int(rng.random_range(-9..9)) };
                let x = Value::float(rng.random_range(-1.0..1.0) * 10_f64.powi(rng.random_range(0..20)));
                (time_ms, vec![Value::Int(rng.random_range(0..keys)), v, x.unwrap(), Value::Int(time_ms)])
            };
            let rows: Vec<_> = (0..count).map(random_row).collect();

            let watermark_ms = driver.committed.watermark_ms;
            let observe = |(time_ms, row): &(i64, Vec<Value>)| {
                reference.observe(&mut windows, row, *time_ms, watermark_ms).unwrap()
            };
            let expected: Vec<_> = rows.iter().map(observe).collect();
            assert_eq!(driver.add(&rows), expected, "seed {seed}, batch {batch}");
        }

        let max_step_ms = if rng.random_bool(0.1) { 3 * size_ms } else { size_ms / 3 };
        now_ms += rng.random_range(0..=max_step_ms);
        let watermark_ms = if batch == 25 { i64::MAX } else { now_ms };
        let mut expected = close(&reference, &mut windows, watermark_ms);
        expected.iter_mut().for_each(|row| row.truncate(width));

        let latest_end = expected.iter().map(|row| row[1].clone()).max();
        assert_eq!(driver.state.latest_window_end(watermark_ms).map(Value::Time), latest_end, "seed {seed}");
        assert_eq!(driver.commit(watermark_ms), expected, "seed {seed}, batch {batch}, {window}");

        if rng.random_bool(0.1) {
            driver.job.checkpoint.shards = rng.random_range(1..=9);
            driver.state = load(&driver.job, &driver.committed);
        }
    }
    assert_eq!(driver.committed.state.files().count(), 0);
}

#[test]
fn panes_give_the_rows_of_a_group_for_each_window_with_late_records_and_reloads() {
    seeds(48).for_each(check_seed);
}

fn to_row((key, time_ms, amount): Record) -> (i64, Vec<Value>) {
    (time_ms, vec![Value::Int(key.into()), Value::Int(amount), Value::Null, Value::Int(time_ms)])
}

#[test]
fn panes_match_the_reference_implementation() {
    for seed in seeds(20) {
        let rng = &mut SmallRng::seed_from_u64(seed);
        let window =
            format!("size = '{}ms', every = '{}ms'", rng.random_range(40..200), rng.random_range(1..10));
        let mut driver = Driver::new(&window, SUMS);

        let mut records = Vec::new();
        let mut rows = Vec::new();
        for now_ms in (-200..200).step_by(40) {
            let random_record =
                |_| (rng.random_range(0..3), now_ms + rng.random_range(0..90), rng.random_range(-9..99));
            let batch: Vec<Record> = (0..4).map(random_record).collect();
            driver.add(&Vec::from_iter(batch.iter().copied().map(to_row)));
            records.extend(batch);
            rows.extend(driver.commit(now_ms + 40));
        }
        rows.extend(driver.commit(i64::MAX));

        let sums = window_sums(driver.job.aggregate.as_ref().unwrap().window, &records);
        let expected = sums.into_iter().map(|((start, end, key), (count, sum))| {
            vec![
                Value::Time(start),
                Value::Time(end),
                Value::Int(key.into()),
                Value::Int(count),
                Value::Int(sum),
            ]
        });
        assert_eq!(rows, Vec::from_iter(expected), "seed {seed}");
    }
}

#[test]
fn windows_without_records_are_skipped_and_extreme_times_are_counted() {
    let mut driver = Driver::new("size = '10ms', every = '1ms'", SUMS);
    driver.add(&[i64::MIN, 0, 5, 1 << 60, i64::MAX].map(|time_ms| to_row((1, time_ms, 1))));

    let mut counted = 0;
    let count = |row: &[Value]| {
        let Value::Int(records) = row[3] else { panic!("{row:?}") };
        counted += records;
        Ok::<_, StateError>(())
    };
    assert_eq!(driver.state.advance(Some(i64::MAX), count).unwrap(), 45);
    assert_eq!(counted, 50);
}
