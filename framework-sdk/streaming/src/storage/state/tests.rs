//! Seeded differential tests of the keyed state. The reference is a sorted map of plain values and accumulators, which
//! serde encodes as release 0.1.0 did.

mod concatenation;
mod panes;
mod updates;

use std::collections::BTreeMap;

use rand::rngs::SmallRng;
use rand::seq::{IndexedMutRandom, IndexedRandom};
use rand::{RngExt, SeedableRng};

use super::{ShardedState, StateError, write, write_with_crc};
use crate::language::job::Job;
use crate::language::value::Value;
use crate::operators::tests::close;
use crate::operators::{Accumulator, Aggregator, StatefulOperators, merge_sorted};
use crate::storage::register::Committed;
use crate::storage::{Disk, FileRef, read_verified};
use crate::testing::seeds;

const DISK: Disk = Disk::VOLATILE;
const HEADER: &[u8] = b"TPSD\x01\0\0\0";
const TUMBLING: &str = "size = '10ms'";
/// Functions and the indices of their columns.
const FUNCTIONS: [(&str, usize); 9] = [
    ("count", 2),
    ("sum", 2),
    ("min", 1),
    ("avg", 2),
    ("max", 2),
    ("count_distinct", 2),
    ("first", 2),
    ("last", 2),
    ("sum", 3),
];

type ReferenceGroups = BTreeMap<(i64, Vec<Value>), Vec<Accumulator>>;

pub(super) fn advance(state: &mut ShardedState, watermark_ms: i64) -> Vec<Vec<Value>> {
    let mut rows = Vec::new();
    let emit = |row: &[Value]| {
        rows.push(row.to_vec());
        Ok::<_, StateError>(())
    };
    state.advance(Some(watermark_ms), emit).unwrap();
    rows
}

fn job(window: &str, functions: &[(&str, usize)]) -> Job {
    let value = |(name, at): &(&str, usize)| {
        format!("{{ function = '{name}', column = 'c{at}', as = '{name}{at}' }},")
    };
    let values: String = functions.iter().map(value).collect();
    let text = format!(
        "name = 't'\nwindow = {{ {window} }}\naggregate = {{ keys = ['c0', 'c1'], values = [{values}] }}\n\
         sink = {{ kind = 'files', path = 'out' }}\ncheckpoint.path = 'state'\n\
         [source]\nkind = 'files'\npath = 'in'\nevent_time = {{ column = 'c2', format = 'unix_ms' }}\n\
         columns = [{{ name = 'c0' }}, {{ name = 'c1' }}, {{ name = 'c2', type = 'int' }}, \
         {{ name = 'c3', type = 'float' }}]"
    );
    Job::from_toml_str(&text).unwrap()
}

/// Returns a value of any type, often an extreme one or a text that shares a long prefix with others.
fn random_value(rng: &mut SmallRng, spread: i64) -> Value {
    let small = rng.random_range(-spread..=spread);
    let number = *[small, small, small << 40, i64::MIN, i64::MAX].choose(rng).unwrap();
    let texts = ["", "\0", "a", "\u{10ffff}", "https://example.com/a/long/path"];
    match rng.random_range(0..9) {
        0 => Value::Null,
        1 => Value::Bool(number > 0),
        2 => Value::Int(number),
        3 => Value::Decimal(i128::from(number) << 64),
        4 => Value::Time(number),
        5 => Value::float(number as f64 / 3.0).unwrap(),
        _ if rng.random_ratio(1, 3000) => Value::Text("larger than a page ".repeat(4000)),
        _ => Value::Text((0..2).map(|_| *texts.choose(rng).unwrap()).collect()),
    }
}

fn read_with_serde(job: &Job, file: &FileRef) -> ReferenceGroups {
    let content = read_verified(&job.checkpoint.state_dir(), file).unwrap();
    postcard::from_bytes(content.strip_prefix(HEADER).unwrap()).unwrap()
}

fn check_seed(seed: u64, batches: i64, rows: usize, spread: i64) {
    let (rng, dir) = (&mut SmallRng::seed_from_u64(seed), tempfile::tempdir().unwrap());
    let functions = &FUNCTIONS[..[2, 4, 9][seed as usize % 3]];
    let mut job = job(TUMBLING, functions).with_base(dir.path()).unwrap();
    let (aggregator, specs) = (Aggregator::new(&job).unwrap(), job.aggregate.clone().unwrap().values);
    let load = |job: &Job, committed: &Committed| {
        ShardedState::load(StatefulOperators::new(job).unwrap(), &job.checkpoint, committed).unwrap()
    };
    let (files, mut committed) = (job.checkpoint.state_dir(), Committed::default());
    DISK.prepare(&files).unwrap();
    let (mut state, mut reference) = (load(&job, &committed), ReferenceGroups::new());
    let keys: Vec<_> =
        (0..spread * 4).map(|_| [random_value(rng, spread), random_value(rng, spread)]).collect();
    for batch in 1..=batches {
        let now_ms = batch * 10 - 50;
        let (mut table, mut delta) = (aggregator.new_table(), ReferenceGroups::new());
        for _ in 0..rows {
            let (key, time_ms) = (keys.choose(rng).unwrap(), now_ms + rng.random_range(0..30) * 5);
            let amount = if rng.random_bool(0.1) { Value::Null } else { Value::Int(rng.random()) };
            let row = [key.clone(), [amount, Value::float(rng.random_range(-1e9..1e9)).unwrap()]].concat();
            aggregator.observe(&mut table, &row, time_ms, committed.watermark_ms).unwrap();
            for groups in [&mut reference, &mut delta] {
                let group = groups.entry((time_ms.div_euclid(10) * 10, key.to_vec()));
                let accumulators = group.or_insert_with(|| {
                    specs.iter().map(|spec| Accumulator::empty(spec, job.rules)).collect()
                });
                for (accumulator, (function, column)) in accumulators.iter_mut().zip(functions) {
                    accumulator.add(Some(&row[*column]), time_ms).unwrap();
                    // A sum stores only whether it had a value.
                    if let ("sum", Accumulator::Avg { count, .. }) = (*function, accumulator) {
                        *count = (*count).min(1);
                    }
                }
            }
        }
        let mut file = write(DISK, &files, &format!("new{batch}"), &table).unwrap();
        assert!(read_with_serde(&job, &file) == delta, "seed {seed}, delta {batch}");
        if rng.random() {
            let content = postcard::serialize_with_flavor(&delta, HEADER.to_vec()).unwrap();
            file = DISK.write_new(&files, &format!("old{batch}"), &content).unwrap();
        }
        state.add(&file).unwrap();
        let watermark_ms = if batch == batches { i64::MAX } else { now_ms + rng.random_range(9..=10) };
        let closed = reference.extract_if(.., |(start, _), _| start + 10 <= watermark_ms);
        let expected = closed.map(|((start, key), accumulators)| {
            let values = accumulators
                .iter()
                .zip(&specs)
                .map(|(value, spec)| value.result(spec, 1, job.rules).unwrap());
            [vec![Value::Time(start), Value::Time(start + 10)], key, values.collect()].concat()
        });
        assert!(expected.eq(advance(&mut state, watermark_ms)), "seed {seed}, batch {batch}");
        committed.state = state.save(DISK, batch.unsigned_abs(), 1).unwrap();
        committed.watermark_ms = Some(watermark_ms);
        if rng.random_bool(0.15) {
            job.checkpoint.shards = rng.random_range(1..=9);
            state = load(&job, &committed);
        }
    }
    assert_eq!(committed.state.files().count(), 0);
}

#[test]
fn rows_their_order_and_deltas_match_the_reference_across_reloads() {
    seeds(18).for_each(|seed| check_seed(seed, 25, 40, 8));
}

#[test]
fn state_that_spans_pages_and_threads_matches_the_reference() {
    check_seed(1, 5, 5000, 600);
}

#[test]
fn sessions_are_stored_as_in_the_first_release_and_sorted_by_key() {
    let aggregator = Aggregator::new(&job("session_gap = '10ms'", &FUNCTIONS[..1])).unwrap();
    let (mut table, mut bytes) = (aggregator.new_table(), Vec::new());
    for (key, time_ms) in [(2, -5), (2, 1), (1, 50), (1, 20)] {
        aggregator.observe(&mut table, &[key, 0, 0].map(Value::Int), time_ms, None).unwrap();
    }
    table.write(&mut bytes);
    let expected = [(2, -5, 2, 1), (1, 50, 1, 50), (1, 20, 1, 20)].map(|(key, start, count, last)| {
        let keys = vec![Value::Int(key), Value::Int(0), Value::Time(start)];
        ((0, keys), vec![Accumulator::Count(count), Accumulator::Max(Value::Time(last))])
    });
    assert_eq!(postcard::from_bytes(&bytes), Ok(ReferenceGroups::from(expected)));
    let starts: Vec<_> = close(&aggregator, &mut table, i64::MAX).iter().map(|row| row[0].clone()).collect();
    assert_eq!(starts, [20, 50, -5].map(Value::Time));
}

#[test]
fn memory_follows_the_open_groups_as_windows_come_and_go() {
    let aggregator = Aggregator::new(&job(TUMBLING, &FUNCTIONS[..2])).unwrap();
    let mut table = aggregator.new_table();
    for time_ms in 0..40_000 {
        let row = [Value::Text(format!("key-{time_ms}")), Value::Null, Value::Int(1)];
        aggregator.observe(&mut table, &row, time_ms, None).unwrap();
        if time_ms >= 10_000 && time_ms % 1000 == 0 {
            close(&aggregator, &mut table, time_ms - 10_000);
            assert_eq!(table.len(), 10_001);
            assert!(table.memory_bytes() < 90 * table.len(), "{} bytes", table.memory_bytes());
        }
    }
}

/// A file's SHA-256 is checked before it is decoded, so only a faulty executor can cause this.
#[test]
fn mutated_accumulators_are_rejected_or_merged_without_a_panic() {
    let functions =
        [("stddev", 3), ("var_pop", 2), ("median", 2), ("mode", 0), ("string_agg", 0), ("avg_distinct", 2)];
    let aggregator = Aggregator::new(&job(TUMBLING, &functions)).unwrap();
    let (mut table, mut bytes) = (aggregator.new_table(), Vec::new());
    for n in [3, -70, 3, i64::MAX] {
        let row =
            [Value::Text("a".into()), Value::Null, Value::Int(n), Value::float(n as f64 / 7.0).unwrap()];
        aggregator.observe(&mut table, &row, 0, None).unwrap();
    }
    table.write(&mut bytes);

    let (rng, mut rows) = (&mut SmallRng::seed_from_u64(0), 0);
    for _ in 0..2000 {
        let mut mutated = bytes[1..].to_vec();
        for _ in 0..rng.random_range(1..4) {
            *mutated.choose_mut(rng).unwrap() = *[0, 1, 3, 9, 0x7f, 0xff, rng.random()].choose(rng).unwrap();
        }
        let Some(group) = table.layout().read_group(&mut mutated.as_slice()) else { continue };
        let mut merged = aggregator.new_table();
        if merged.merge(&[group, group], false).is_ok() {
            let ids = merged.take_closed(i64::MAX);
            let mut groups = merge_sorted(vec![(&merged, &ids)]);
            rows += usize::from(
                aggregator.fill_row(merged.layout(), &groups.next().unwrap(), &mut Vec::new()).is_ok(),
            );
        }
    }
    assert!((100..1900).contains(&rows), "{rows} mutations gave a row");
}

#[test]
fn the_crc_of_a_new_delta_covers_its_content_and_its_reference() {
    let dir = tempfile::tempdir().unwrap();
    let job = job(TUMBLING, &FUNCTIONS[..1]).with_base(dir.path()).unwrap();
    let files = job.checkpoint.state_dir();
    DISK.prepare(&files).unwrap();

    let aggregator = Aggregator::new(&job).unwrap();
    let mut table = aggregator.new_table();
    aggregator.observe(&mut table, &[Value::Null, Value::Null, Value::Int(1), Value::Null], 0, None).unwrap();
    let (delta, crc) = write_with_crc(DISK, &files, "delta", &table).unwrap();
    let mut content = read_verified(&files, &delta).unwrap();

    let accepts = |delta: &FileRef, crc: u32| {
        let operators = StatefulOperators::new(&job).unwrap();
        let mut state = ShardedState::load(operators, &job.checkpoint, &Committed::default()).unwrap();
        state.add_with_crc(delta, Some(crc)).is_ok()
    };
    assert!(accepts(&delta, crc));
    assert!(accepts(&delta, !crc), "the SHA-256 decides");
    assert!(!accepts(&FileRef { sha256: "0".repeat(64), ..delta.clone() }, crc));

    *content.last_mut().unwrap() ^= 2;
    std::fs::write(files.path.join("delta"), content).unwrap();
    assert!(!accepts(&delta, crc));
}
