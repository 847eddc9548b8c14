//! Tests of concatenated deltas. The reference is the state that has merged the same deltas one by one.

use super::*;
use crate::language::job::edit;
use crate::operators::SeenKey;
use crate::storage::state::file::concatenate;

fn load(job: &Job, committed: &Committed) -> ShardedState {
    ShardedState::load(StatefulOperators::new(job).unwrap(), &job.checkpoint, committed).unwrap()
}

/// Writes a delta of a few groups, whose records often have the same time.
fn write_delta(job: &Job, rng: &mut SmallRng, name: &str) -> FileRef {
    let aggregator = Aggregator::new(job).unwrap();
    let mut table = aggregator.new_table();
    for _ in 0..rng.random_range(0..6) {
        let key = Value::Int(rng.random_range(0..4));
        let row = [key, Value::Null, Value::Int(rng.random_range(0..50)), Value::float(0.1).unwrap()];
        aggregator.observe(&mut table, &row, rng.random_range(0..8) * 7, None).unwrap();
    }
    write(DISK, &job.checkpoint.state_dir(), name, &table).unwrap()
}

#[test]
fn a_concatenation_gives_the_rows_of_its_deltas() {
    for seed in seeds(12) {
        let rng = &mut SmallRng::seed_from_u64(seed);
        let dir = tempfile::tempdir().unwrap();
        let window = [TUMBLING, "size = '20ms', every = '4ms'", "session_gap = '10ms'"][seed as usize % 3];
        let job = job(window, &FUNCTIONS).with_base(dir.path()).unwrap();
        let files = job.checkpoint.state_dir();
        DISK.prepare(&files).unwrap();

        let mut reference = load(&job, &Committed::default());
        let deltas: Vec<_> = (0..6).map(|number| write_delta(&job, rng, &number.to_string())).collect();
        for delta in &deltas {
            reference.add(delta).unwrap();
        }

        let table = reference.operators().new_table();
        let mut state = load(&job, &Committed::default());
        state.add(&concatenate(DISK, &files, "all", table.layout(), &deltas).unwrap()).unwrap();
        assert_eq!(advance(&mut state, i64::MAX), advance(&mut reference, i64::MAX), "seed {seed}");
    }
}

#[test]
fn a_large_state_limits_its_deltas_without_new_bases_and_reloads() {
    let rng = &mut SmallRng::seed_from_u64(0);
    let dir = tempfile::tempdir().unwrap();
    let changes =
        [("source.finite", true.into()), ("deduplicate.keys", toml::Value::Array(vec!["c0".into()]))];
    let text = edit(job(TUMBLING, &FUNCTIONS).as_toml(), &changes).unwrap();
    let job = Job::from_toml_str(&text).unwrap().with_base(dir.path()).unwrap();
    DISK.prepare(&job.checkpoint.state_dir()).unwrap();

    let mut committed = Committed::default();
    let mut state = load(&job, &committed);
    let mut all_keys = Vec::new();
    let mut first_shards = Vec::new();
    // The first batch makes the state large. The others add 72 deltas before any base is due for its age.
    for batch in 1..=3 {
        for slot in 0..18 {
            let padding = "k".repeat(if (batch, slot) == (1, 0) { 4 << 20 } else { 0 });
            let mut key = Vec::new();
            state.operators().write_key(&[Value::Text(format!("{batch}-{slot}{padding}"))], 0, &mut key);
            assert_eq!(state.deduplicate(&key).unwrap().count(), 0);
            state.store_keys(SeenKey::list(&key), DISK, &format!("keys{batch}-{slot}")).unwrap();
            all_keys.extend(key);

            state.add(&write_delta(&job, rng, &format!("groups{batch}-{slot}"))).unwrap();
        }

        committed.state = state.save(DISK, batch, 1).unwrap();
        if batch == 1 {
            first_shards.clone_from(&committed.state.shards);
        }
    }
    assert_eq!(committed.state.shards, first_shards);
    assert!((1..64).contains(&committed.state.deltas.len()));

    let mut reloaded = load(&job, &committed);
    assert_eq!(reloaded.deduplicate(&all_keys).unwrap().count(), 54);
    assert_eq!(advance(&mut reloaded, i64::MAX), advance(&mut state, i64::MAX));
}

#[test]
fn a_large_state_that_has_shrunk_gives_up_its_files() {
    let dir = tempfile::tempdir().unwrap();
    let job = job(TUMBLING, &FUNCTIONS[..1]).with_base(dir.path()).unwrap();
    let files = job.checkpoint.state_dir();
    DISK.prepare(&files).unwrap();

    let aggregator = Aggregator::new(&job).unwrap();
    let mut table = aggregator.new_table();
    for (key_bytes, time_ms) in [(4 << 20, 0), (1, 100)] {
        let row = [Value::Text("k".repeat(key_bytes)), Value::Null, Value::Int(1), Value::Null];
        aggregator.observe(&mut table, &row, time_ms, None).unwrap();
    }

    let mut committed = Committed::default();
    let mut state = load(&job, &committed);
    state.add(&write(DISK, &files, "groups", &table).unwrap()).unwrap();
    let large = state.save(DISK, 1, 1).unwrap();
    assert_eq!(state.save(DISK, 20, 1).unwrap(), large);

    state.expire(Some(10));
    committed.state = state.save(DISK, 40, 1).unwrap();
    assert!(committed.state.files().map(|file| file.bytes).sum::<u64>() < 100);

    let open = [Value::Time(100), Value::Time(110), Value::Text("k".into()), Value::Null, Value::Int(1)];
    assert_eq!(advance(&mut load(&job, &committed), i64::MAX), [open]);
}

#[test]
fn deferred_bases_are_written_at_the_limit_of_deltas_and_the_state_reloads() {
    let rng = &mut SmallRng::seed_from_u64(0);
    let dir = tempfile::tempdir().unwrap();
    let job = job(TUMBLING, &FUNCTIONS[..2]).with_base(dir.path()).unwrap();
    let files = job.checkpoint.state_dir();
    DISK.prepare(&files).unwrap();

    let aggregator = Aggregator::new(&job).unwrap();
    let mut table = aggregator.new_table();
    let row = [Value::Text("k".repeat(4 << 20)), Value::Null, Value::Int(1), Value::Null];
    aggregator.observe(&mut table, &row, 0, None).unwrap();

    let mut committed = Committed::default();
    let mut state = load(&job, &committed);
    state.defer_compaction();
    state.add(&write(DISK, &files, "large", &table).unwrap()).unwrap();
    for batch in 2..64_u64 {
        state.add(&write_delta(&job, rng, &batch.to_string())).unwrap();
        committed.state = state.save(DISK, batch, 1).unwrap();
    }
    assert_eq!((committed.state.deltas.len(), committed.state.files().count()), (63, 63));

    let mut from_deltas = load(&job, &committed);
    let last = write_delta(&job, rng, "last");
    from_deltas.add(&last).unwrap();
    state.add(&last).unwrap();
    committed.state = state.save(DISK, 64, 1).unwrap();
    assert!(committed.state.deltas.is_empty());

    let expected = advance(&mut state, i64::MAX);
    assert!(advance(&mut from_deltas, i64::MAX) == expected);
    assert!(advance(&mut load(&job, &committed), i64::MAX) == expected);
}
