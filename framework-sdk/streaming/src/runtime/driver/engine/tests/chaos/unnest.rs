//! Crash tests of the `unnest` operator and of `now()`, which is the time at which a batch was planned.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::{Scenario, SeedReport, SinkKind, assert_exactly_once, run_concurrently, run_with_faults};
use crate::language::job::Job;
use crate::testing::seeds;
use crate::tools::local::published_files;

const RECORDS: usize = 60;
const BATCH_RECORDS: usize = 10;

fn build_job(rng: &mut SmallRng, root: &Path) -> Job {
    let text = format!(
        "name = 'unnest'\nslots = {}\n\
         sql = 'SELECT id, n, item, now() AS planned FROM source, unnest(items) WITH ORDINALITY t(item, n)'\n\
         sink = {{ kind = 'files', path = 'out' }}\ncheckpoint.path = 'state'\n\
         batch = {{ interval_ms = 10, max_records = {BATCH_RECORDS} }}\nbackpressure.enabled = false\n\
         [source]\nkind = 'files'\npath = 'in'\nfinite = true\n\
         columns = [{{ name = 'id', type = 'int' }}, {{ name = 'items', type = 'json' }}]",
        rng.random_range(1..5)
    );
    Job::from_toml_str(&text).unwrap().with_base(root).unwrap()
}

async fn run_seed(seed: u64) -> (u64, SeedReport) {
    let mut rng = SmallRng::seed_from_u64(seed);
    let dir = tempfile::tempdir().unwrap();
    let mut input = String::new();
    let mut expected = Vec::new();
    for id in 0..RECORDS {
        let items: Vec<u32> = (0..rng.random_range(0..4)).map(|_| rng.random_range(0..100)).collect();
        input += &format!("{{\"id\": {id}, \"items\": {items:?}}}\n");
        expected.extend(items.iter().zip(1..).map(|(item, position)| format!("{id},{position},{item}")));
    }
    fs::create_dir(dir.path().join("in")).unwrap();
    fs::write(dir.path().join("in/a.jsonl"), input).unwrap();

    let scenario = Scenario::new(SinkKind::Files);
    let (_, mut report) = run_with_faults(&mut rng, &scenario, |rng| build_job(rng, dir.path())).await;

    let mut found = Vec::new();
    let mut times = BTreeSet::new();
    for file in published_files(&dir.path().join("out")).unwrap() {
        for line in fs::read_to_string(file).unwrap().lines().skip(1) {
            let (row, planned) = line.rsplit_once(',').unwrap();
            let id: usize = row.split(',').next().unwrap().parse().unwrap();
            times.insert((id / BATCH_RECORDS, planned.to_owned()));
            found.push(row.to_owned());
        }
    }

    let batches: BTreeSet<usize> = times.iter().map(|(batch, _)| *batch).collect();
    if found != expected || batches.len() != times.len() {
        report.recount =
            Some(format!("{found:?} at {times:?}, expected {expected:?} at one time for each batch"));
    }
    (seed, report)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_element_is_written_once_despite_driver_faults() {
    assert_exactly_once(run_concurrently(seeds(8), run_seed).await);
}
