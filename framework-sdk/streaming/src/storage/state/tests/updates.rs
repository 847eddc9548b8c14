//! The live top N against a ranking of all groups, and the work of a batch that changes few of them.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::convert::Infallible;

use proptest::prelude::*;
use tempfile::TempDir;

use crate::language::job::Job;
use crate::language::value::Value;
use crate::operators::{Aggregator, BadGroup, GroupOutput, StatefulOperators};
use crate::storage::Disk;
use crate::storage::register::Committed;
use crate::storage::state::tests::advance;
use crate::storage::state::{ShardedState, file};

const WINDOW_MS: i64 = 100;

/// The key and the sum, by window, partition and place.
#[derive(Debug, Default, PartialEq)]
struct RankTable(BTreeMap<(i64, i64, i64), (i64, i64)>);

impl GroupOutput for RankTable {
    type Error = Infallible;

    fn write(&mut self, row: &[Value]) -> Result<(), Infallible> {
        let [Value::Time(start), _, Value::Int(key), Value::Int(sum), _, Value::Int(place)] = row else {
            panic!("{row:?}")
        };
        self.0.insert((*start, key % 2, *place), (*key, *sum));
        Ok(())
    }

    fn reject(&mut self, group: BadGroup) -> Result<(), Infallible> {
        panic!("{group:?}")
    }
}

struct Driver {
    job: Job,
    state: ShardedState,
    committed: Committed,
    _dir: TempDir,
}

impl Driver {
    fn new(selection: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let job = Job::from_toml_str(&format!(
            "name = 't'\nsink.kind = 'stdout'\ncheckpoint.path = '{}'
            window = {{ size = '{WINDOW_MS}ms', emit = 'updates' }}
            [source]\nkind = 'files'\npath = '/in'\nevent_time = {{ column = 'v', format = 'unix_ms' }}
            columns = [{{ name = 'k', type = 'int' }}, {{ name = 'v', type = 'int' }}]
            [aggregate]\nkeys = ['k']
            values = [{{ function = 'sum', column = 'v', as = 's' }}, {{ function = 'count', as = 'n' }}]\n{selection}",
            dir.path().display(),
        ))
        .unwrap();
        Disk::VOLATILE.prepare(&job.checkpoint.state_dir()).unwrap();

        let committed = Committed::default();
        Self { state: load(&job, &committed), job, committed, _dir: dir }
    }

    /// Commits records with these keys, values and times, and returns the groups that the state has emitted.
    fn run_batch(&mut self, records: &[(i64, i64, i64)], watermark_ms: i64) -> Vec<Vec<Value>> {
        let aggregator = Aggregator::new(&self.job).unwrap();
        let mut delta = aggregator.new_table();
        for (key, value, time_ms) in records {
            let row = [Value::Int(*key), Value::Int(*value)];
            aggregator.observe(&mut delta, &row, *time_ms, self.committed.watermark_ms).unwrap();
        }

        self.committed.batch += 1;
        let name = self.committed.batch.to_string();
        let delta = file::write(Disk::VOLATILE, &self.job.checkpoint.state_dir(), &name, &delta).unwrap();
        self.state.add(&delta).unwrap();

        let groups = advance(&mut self.state, watermark_ms);
        self.committed.state = self.state.save(Disk::VOLATILE, self.committed.batch, 1).unwrap();
        self.committed.watermark_ms = Some(watermark_ms);
        groups
    }
}

fn load(job: &Job, committed: &Committed) -> ShardedState {
    ShardedState::load(StatefulOperators::new(job).unwrap(), &job.checkpoint, committed).unwrap()
}

/// Ranks sums and counts, which are by window and key.
fn rank(groups: &BTreeMap<(i64, i64), (i64, i64)>, places: usize, min_count: i64) -> RankTable {
    let passed = groups.iter().filter(|(_, (_, count))| *count >= min_count);
    let mut rows: Vec<_> =
        passed.map(|((start, key), (sum, _))| (*start, key % 2, Reverse(*sum), *key)).collect();
    rows.sort_unstable();

    let partitions = rows.chunk_by(|a, b| (a.0, a.1) == (b.0, b.1));
    let top = partitions.flat_map(|partition| partition.iter().take(places).zip(1..));
    RankTable(
        top.map(|((start, partition, sum, key), place)| ((*start, *partition, place), (*key, sum.0)))
            .collect(),
    )
}

#[test]
fn a_batch_emits_only_the_groups_or_the_boards_that_it_changes() {
    let all: Vec<_> = (0..5000).map(|key| (key, key, 0)).collect();
    let mut plain = Driver::new("");
    assert_eq!(plain.run_batch(&all, 0).len(), 5000);
    assert_eq!(plain.run_batch(&[(7, 1, 0), (9, 1, 0), (7, 1, 0)], 0).len(), 2);
    assert!(plain.run_batch(&[], WINDOW_MS).is_empty());

    let mut ranked =
        Driver::new("rank = { n = 3, partition = ['k % 2'], by = [{ column = 's', descending = true }] }");
    assert_eq!(ranked.run_batch(&all, 0).len(), 6);
    assert!(ranked.run_batch(&[(7, 1, 0), (8, 1, 0)], 0).is_empty());
    assert_eq!(ranked.run_batch(&[(7, 9000, 0), (8, 1, 0)], 0).len(), 3);
}

#[test]
fn a_group_whose_sort_key_fails_is_emitted_only_when_it_changes() {
    let mut driver = Driver::new("rank = { by = [{ column = '9 / s' }] }");
    let mut list_keys = |records: &[(i64, i64, i64)]| {
        driver.run_batch(records, 0).into_iter().map(|group| group[2].clone()).collect::<Vec<_>>()
    };
    assert_eq!(list_keys(&[(1, 9, 0), (2, 3, 0), (3, 1, 0)]), [Value::Int(1)]);
    assert_eq!(list_keys(&[(1, -9, 0)]), [Value::Int(1), Value::Int(2)]);
    assert_eq!(list_keys(&[(2, 1, 0)]), [Value::Int(2)]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]
    #[test]
    fn the_upserted_rows_are_the_top_of_all_groups_after_each_batch(
        places in 1usize..5,
        min_count in 1i64..3,
        batches in prop::collection::vec(
            (prop::collection::vec((0i64..14, -4i64..5, 0i64..150), 0..10), prop::bool::weighted(0.1)),
            1..40,
        ),
    ) {
        let mut driver = Driver::new(&format!(
            "having = 'n >= {min_count}'
            rank = {{ n = {places}, partition = ['k % 2'], by = [{{ column = 's', descending = true }}] }}"
        ));
        let aggregator = Aggregator::new(&driver.job).unwrap();
        let mut table = RankTable::default();
        let mut groups = BTreeMap::new();

        for (now_ms, (mut records, restarts)) in (0..).step_by(8).zip(batches) {
            for (key, value, time_ms) in &mut records {
                *time_ms += now_ms;
                let (sum, count) = groups.entry((*time_ms / WINDOW_MS * WINDOW_MS, *key)).or_insert((0, 0));
                *sum += *value;
                *count += 1;
            }

            let mut selector = aggregator.output().start(0, &mut table);
            for group in driver.run_batch(&records, now_ms) {
                selector.push(&group).unwrap();
            }
            selector.finish().unwrap();
            prop_assert_eq!(&table, &rank(&groups, places, min_count));

            if restarts {
                driver.state = load(&driver.job, &driver.committed);
            }
        }
    }
}
