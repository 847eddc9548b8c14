//! Crash tests of a join with a table that changes. Its row -1 is a clock, which advances with every read.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::{Arc, Mutex};

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::Value;

use super::{
    Scenario, SeedReport, SinkKind, assert_exactly_once, run_concurrently, run_observed_with_faults,
};
use crate::connectors::lookup::readers::TableReadError;
use crate::connectors::lookup::versions::scripted::{Script, ScriptedTable};
use crate::language::job::Job;
use crate::testing::{Minio, seeds};
use crate::tools::local::published_files;

const ORDERS_PER_FILE: i64 = 12;

/// What a seed has written and seen.
#[derive(Default)]
struct History {
    orders: i64,
    /// By batch, the clock of the version that was pinned when a driver stopped.
    pinned: BTreeMap<u64, i64>,
}

fn build_job(topic: &str, slots: u32, root: &Path) -> Job {
    let root = root.display();
    let text = format!(
        "name = '{topic}'\nslots = {slots}\nsink = {{ kind = 'files', path = '{root}/out' }}\n\
         checkpoint.path = '{root}/state'\nbatch = {{ interval_ms = 10, max_records = 5 }}\n\
         backpressure.enabled = false\n\
         sql = 'SELECT s.id, arrival, b.clock FROM source s JOIN t a ON s.id = a.id JOIN t b ON s.tick = b.id'\n\
         [source]\nkind = 'files'\npath = '{root}/in'\nfinite = true\n\
         columns = [{{ name = 'id', type = 'int' }}, {{ name = 'tick', type = 'int' }}, \
         {{ name = 'arrival', type = 'int' }}]\n\
         [tables.t]\nkind = 'kafka'\nbrokers = 'unused.invalid:1'\ntopic = '{topic}'\nkey = 'id'\n\
         columns = [{{ name = 'clock', type = 'int' }}]"
    );
    Job::from_toml_str(&text).unwrap()
}

/// Sets the clock to the position that this read ends at, and fails some reads halfway.
fn tick(script: &mut Script) {
    let clock = i64::try_from(script.log.len()).unwrap() + 1;
    script.upsert(&[-1, clock]);
    script.error = script.reads.is_multiple_of(7).then(|| TableReadError::Unreachable("down".to_owned()));
}

/// Adds customers, and then an order of each.
fn add_orders(table: &ScriptedTable, history: &mut History, root: &Path) {
    let mut script = table.script();
    let mut text = "id,tick,arrival\n".to_owned();
    for id in history.orders..history.orders + ORDERS_PER_FILE {
        script.upsert(&[id, 0]);
        text += &format!("{id},-1,{}\n", script.log.len());
    }

    fs::write(root.join("next"), text).unwrap();
    fs::rename(root.join("next"), root.join(format!("in/{:04}.csv", history.orders))).unwrap();
    history.orders += ORDERS_PER_FILE;
}

fn check_output(out: &Path, history: &History) -> Result<(), String> {
    let mut ids = Vec::new();
    let mut clocks = history.pinned.clone();
    for file in published_files(out).unwrap() {
        let dir = file.parent().unwrap().file_name().unwrap().to_str().unwrap();
        let batch: u64 = dir.strip_prefix("batch=").unwrap().parse().unwrap();
        for line in fs::read_to_string(&file).unwrap().lines().skip(1) {
            let row: Vec<i64> = line.split(',').map(|field| field.parse().unwrap()).collect();
            if row[2] <= row[1] || row[2] != *clocks.entry(batch).or_insert(row[2]) {
                return Err(format!("batch {batch} has {line}, and the clocks are {clocks:?}"));
            }
            ids.push(row[0]);
        }
    }

    ids.sort_unstable();
    if !ids.iter().copied().eq(0..history.orders) || !clocks.values().is_sorted_by(|old, new| old < new) {
        return Err(format!("{ids:?} of {} orders, at {clocks:?}", history.orders));
    }
    Ok(())
}

async fn run_seed(seed: u64, scenario: Scenario) -> (u64, SeedReport) {
    let mut rng = SmallRng::seed_from_u64(seed);
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path();
    fs::create_dir(root.join("in")).unwrap();

    let topic = format!("t{}", uuid::Uuid::new_v4().simple());
    let table = ScriptedTable::install(&build_job(&topic, 1, root));
    table.script().before_read = Some(tick);
    table.script().gives_snapshots = rng.random();

    let history = Mutex::new(History::default());
    let (_, mut report) = run_observed_with_faults(&mut rng, &scenario, |rng, register| {
        let mut history = history.lock().unwrap();
        let stored: Value = register.peek();
        if let Some(batch) = stored["plan"]["batch"].as_u64()
            && stored["table_pin"] == "pinned"
        {
            let clock = stored["table_versions"]["t"]["position"]["scripted"].as_i64().unwrap();
            assert_eq!(*history.pinned.entry(batch).or_insert(clock), clock, "seed {seed}");
        }
        if stored["finished"] != true && stored["plan"]["end_of_input"] != true && history.orders < 50 {
            add_orders(&table, &mut history, root);
        }

        let job = build_job(&topic, rng.random_range(1..4), root);
        scenario.bucket.as_ref().map(|server| server.keep(&job)).unwrap_or(job)
    })
    .await;

    report.recount = check_output(&root.join("out"), &history.lock().unwrap()).err();
    (seed, report)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_order_finds_its_new_customer_and_a_retried_batch_the_same_rows() {
    let run = |seed: u64| {
        run_seed(seed, Scenario { is_in_cluster: seed % 2 == 1, ..Scenario::new(SinkKind::Files) })
    };
    assert_exactly_once(run_concurrently(seeds(12), run).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn versions_in_a_bucket_survive_driver_faults() {
    let Some(server) = Minio::start(false) else { return };
    let scenario = Scenario { bucket: Some(Arc::new(server)), ..Scenario::new(SinkKind::Files) };
    assert_exactly_once(run_concurrently(seeds(2), |seed| run_seed(seed, scenario.clone())).await);
}
