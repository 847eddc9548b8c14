//! Tests of the way from a table's reader, through its files, to an executor's copy.

use std::collections::{BTreeMap, BTreeSet};

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio_util::sync::CancellationToken;

use super::files::MAX_DELTAS;
use super::scripted::ScriptedTable;
use super::{RefreshError, TableCopy, TableKeeper};
use crate::connectors::lookup::LookupError;
use crate::connectors::lookup::readers::{TableChange, TableReadError};
use crate::language::job::Job;
use crate::language::value::Value;
use crate::storage::Disk;
use crate::storage::register::TableVersion;
use crate::testing::seeds;

const ONE_KEY: &str = "key = 'a'\ncolumns = [{ name = 'x', type = 'int' }]";
const TWO_KEYS: &str = "key = ['a', 'b']\nkey_format = 'json'\n\
                        columns = [{ name = 'b', type = 'int' }, { name = 'x', type = 'int' }]";

struct Fixture {
    _dir: tempfile::TempDir,
    job: Job,
    table: ScriptedTable,
    keeper: TableKeeper,
    copy: TableCopy,
}

impl Fixture {
    fn new(columns: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let text = format!(
            "name = 'a'\noperators = [{{ join = 't', on = 'key' }}]\nsource.kind = 'generator'\nsink.kind = 'stdout'\n\
             checkpoint.path = 'state'\n\
             [tables.t]\nkind = 'kafka'\nbrokers = 'unused.invalid:1'\ntopic = '{}'\n{columns}",
            uuid::Uuid::new_v4()
        );
        let job = Job::from_toml_str(&text).unwrap().with_base(dir.path()).unwrap();
        Disk::VOLATILE.prepare(&job.checkpoint.state_dir()).unwrap();

        let table = ScriptedTable::install(&job);
        Self { _dir: dir, table, keeper: open_keeper(&job, None), copy: open_copy(&job), job }
    }

    fn store(&mut self) -> TableVersion {
        self.keeper.refresh(u64::MAX, &CancellationToken::new()).unwrap();
        self.keeper.store(Disk::VOLATILE, 1, 1).unwrap()
    }

    fn find(&self, key: i64) -> Option<Vec<Value>> {
        self.copy.find([&Value::Int(key)])
    }
}

fn open_keeper(job: &Job, stored: Option<&TableVersion>) -> TableKeeper {
    TableKeeper::new(job, job.list_changing_tables().remove(0), stored)
}

fn open_copy(job: &Job) -> TableCopy {
    TableCopy::new(job, job.joins().next().unwrap())
}

#[test]
fn a_copy_equals_the_table_whichever_versions_it_has_seen() {
    for seed in seeds(8) {
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut fixture = Fixture::new(TWO_KEYS);
        fixture.table.script().gives_snapshots = seed % 2 == 1;
        let mut model = BTreeMap::new();
        let mut versions: Vec<TableVersion> = Vec::new();

        for step in 0..60 {
            for _ in 0..if model.is_empty() { 100 } else { rng.random_range(0..4) } {
                let (a, b) = (rng.random_range(0..30), rng.random_range(0..4));
                let mut script = fixture.table.script();
                if rng.random_bool(0.7) {
                    model.insert((a, b), step);
                    script.upsert(&[a, b, b, step]);
                } else {
                    model.remove(&(a, b));
                    script.log.push(TableChange::Delete(vec![Value::Int(a), Value::Int(b)]));
                }
            }

            match rng.random_range(0..20) {
                0 => {
                    model.clear();
                    fixture.table.script().log.push(TableChange::Truncate);
                }
                // The last version was never written to the register.
                1 | 2 => {
                    versions.pop();
                    fixture.keeper = open_keeper(&fixture.job, versions.last());
                }
                3 | 4 => {
                    fixture.table.script().error = Some(TableReadError::Unreachable("down".to_owned()));
                    fixture.keeper.refresh(u64::MAX, &CancellationToken::new()).unwrap_err();
                    fixture.table.script().error = None;
                }
                _ => {}
            }

            let version = fixture.store();
            if rng.random_bool(0.6) {
                fixture.copy.hold(&version.files).unwrap();
                for key in 0..30 {
                    let rows = model.range((key, 0)..(key + 1, 0)).flat_map(|((_, b), x)| [*b, *x]);
                    let expected: Vec<Value> = rows.map(Value::Int).collect();
                    assert_eq!(fixture.find(key).unwrap_or_default(), expected, "seed {seed}, step {step}");
                }
            }
            versions.push(version);
        }
    }
}

#[test]
fn a_change_of_one_row_neither_writes_nor_reads_the_base() {
    let mut fixture = Fixture::new(ONE_KEY);
    (0..10_000).for_each(|key| fixture.table.script().upsert(&[key, 0]));
    let first = fixture.store();
    fixture.copy.hold(&first.files).unwrap();
    assert_eq!(fixture.store(), first);

    let dir = fixture.job.checkpoint.state_dir();
    dir.remove(&[first.files.base[0].name.clone()]).unwrap();
    let mut written = BTreeSet::new();
    for step in 1..=200 {
        fixture.table.script().upsert(&[7, step]);
        let files = fixture.store().files;
        assert!(files.base == first.files.base && files.deltas.len() < MAX_DELTAS / 3, "{files:?}");
        written.extend(files.deltas.iter().map(|delta| (delta.number, delta.file.bytes)));

        fixture.copy.hold(&files).unwrap();
        assert_eq!(fixture.find(7).unwrap(), [Value::Int(step)]);
    }
    assert!(written.iter().map(|(_, bytes)| bytes).sum::<u64>() < 200 * 100);
}

#[test]
fn a_running_slot_keeps_its_version_and_a_late_one_gets_its_own() {
    let mut fixture = Fixture::new(ONE_KEY);
    (0..100).for_each(|key| fixture.table.script().upsert(&[key, 0]));
    let old = fixture.store();
    fixture.table.script().upsert(&[7, 1]);
    let new = fixture.store();

    let mut other = open_copy(&fixture.job);
    fixture.copy.hold(&old.files).unwrap();
    assert!(matches!(other.hold(&new.files), Err(LookupError::Pending(_))));

    fixture.copy.release();
    other.hold(&new.files).unwrap();
    assert_eq!(other.find([&Value::Int(7)]).unwrap(), [Value::Int(1)]);

    other.release();
    fixture.copy.hold(&old.files).unwrap();
    assert_eq!(fixture.find(7).unwrap(), [Value::Int(0)]);
}

#[test]
fn a_table_may_exceed_its_limit_only_before_its_end() {
    let mut fixture = Fixture::new(ONE_KEY);
    let token = CancellationToken::new();
    (0..3).for_each(|key| fixture.table.script().upsert(&[key, 0]));
    let error = fixture.keeper.refresh(140, &token).unwrap_err();
    assert!(matches!(error, RefreshError::Read(TableReadError::TooLarge { limit: 140, .. })), "{error}");

    // This error would follow the rows.
    fixture.table.script().error = Some(TableReadError::Unreachable("down".to_owned()));
    let error = fixture.keeper.refresh(140, &token).unwrap_err();
    assert!(matches!(error, RefreshError::Read(TableReadError::Unreachable(_))), "{error}");
    let error = fixture.keeper.refresh(120, &token).unwrap_err();
    assert!(matches!(error, RefreshError::Read(TableReadError::TooLarge { limit: 120, .. })), "{error}");
    fixture.table.script().error = None;

    fixture.table.script().log.push(TableChange::Delete(vec![Value::Int(0)]));
    assert_eq!(fixture.keeper.refresh(120, &token).unwrap().rows, 2);
}

#[test]
fn a_snapshot_gives_up_the_old_rows_if_both_exceed_the_limit() {
    for (first_key, is_delta) in [(100, true), (300, false)] {
        let mut fixture = Fixture::new(ONE_KEY);
        fixture.table.script().gives_snapshots = true;
        (0..1000).for_each(|key| fixture.table.script().upsert(&[key, i64::MAX]));
        let limit = fixture.store().memory_bytes + 1000;

        fixture.table.script().log.clear();
        (first_key..first_key + 1000).for_each(|key| fixture.table.script().upsert(&[key, i64::MAX]));
        assert_eq!(fixture.keeper.refresh(limit, &CancellationToken::new()).unwrap().rows, 1000);
        let files = fixture.keeper.store(Disk::VOLATILE, 1, 1).unwrap().files;
        assert_eq!((files.number(), files.deltas.len()), (2, usize::from(is_delta)));

        fixture.copy.hold(&files).unwrap();
        assert!(fixture.find(first_key - 1).is_none() && fixture.find(first_key + 999).is_some());
    }
}

#[test]
fn a_set_of_keys_appends_its_key() {
    let text = "name = 'a'\noperators = [{ join = 't', prefix = 't_' }]\nsource.kind = 'generator'\n\
                sink.kind = 'stdout'\ncheckpoint.path = 'state'\n\
                tables.t = { kind = 'kafka', brokers = 'unused.invalid:1', topic = 'set', key = 'key' }";
    let dir = tempfile::tempdir().unwrap();
    let job = Job::from_toml_str(text).unwrap().with_base(dir.path()).unwrap();
    Disk::VOLATILE.prepare(&job.checkpoint.state_dir()).unwrap();
    let table = ScriptedTable::install(&job);
    table.script().upsert(&[7]);

    let mut fixture =
        Fixture { _dir: dir, table, keeper: open_keeper(&job, None), copy: open_copy(&job), job };
    let version = fixture.store();
    fixture.copy.hold(&version.files).unwrap();
    assert_eq!([fixture.find(7), fixture.find(8)], [Some(vec![Value::Int(7)]), None]);
}
