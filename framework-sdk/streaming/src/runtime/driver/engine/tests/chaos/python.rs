//! Crash tests of a Python function, whose process is killed as well as the driver.

use std::fs;
use std::path::Path;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tepui_testkit::{Prerequisite, require};

use super::{Scenario, SeedReport, SinkKind, assert_exactly_once, run_concurrently, run_with_faults};
use crate::language::job::Job;
use crate::testing::seeds;
use crate::tools::local::published_files;

const RECORDS: usize = 60;
/// A record with this many copies raises an exception after them.
const BAD_COPIES: u32 = 4;
const CODE: &str = "
import os

def copy(record):
    for n in range(record['copies']):
        yield {'id': record['id'], 'n': n}
    try:
        os.remove('kill-%d' % record['id'])
        os.kill(os.getpid(), 9)
    except FileNotFoundError:
        assert record['copies'] < 4
";

fn build_job(rng: &mut SmallRng, root: &Path) -> Job {
    let text = format!(
        "name = 'python'\nslots = {}\npython.path = 'code.py'\n\
         operators = [{{ call = 'copy', columns = {{ id = 'int', n = 'int' }} }}]\n\
         sink = {{ kind = 'files', path = 'out' }}\ncheckpoint.path = 'state'\n\
         batch = {{ interval_ms = 10, max_records = 10 }}\nbackpressure.enabled = false\n\
         [source]\nkind = 'files'\npath = 'in'\nfinite = true\non_bad_record = 'dead_letter'\n\
         columns = [{{ name = 'id', type = 'int' }}, {{ name = 'copies', type = 'int' }}]",
        rng.random_range(1..5)
    );
    Job::from_toml_str(&text).unwrap().with_base(root).unwrap()
}

async fn run_seed(seed: u64) -> (u64, SeedReport) {
    let mut rng = SmallRng::seed_from_u64(seed);
    let dir = tempfile::tempdir().unwrap();
    let mut input = String::new();
    let mut expected = Vec::new();
    let mut bad_records = 0;
    for id in 0..RECORDS {
        let copies = rng.random_range(0..=BAD_COPIES);
        input += &format!("{{\"id\": {id}, \"copies\": {copies}}}\n");
        if copies == BAD_COPIES {
            bad_records += 1;
        } else {
            expected.extend((0..copies).map(|n| format!("{id},{n}")));
        }
    }
    fs::create_dir(dir.path().join("in")).unwrap();
    fs::write(dir.path().join("in/a.jsonl"), input).unwrap();
    fs::write(dir.path().join("code.py"), CODE).unwrap();

    let kills = [(); 3].map(|()| dir.path().join(format!("kill-{}", rng.random_range(0..RECORDS))));
    for marker in &kills {
        fs::write(marker, "").unwrap();
    }

    let scenario = Scenario::new(SinkKind::Files);
    let (_, mut report) = run_with_faults(&mut rng, &scenario, |rng| build_job(rng, dir.path())).await;
    assert!(!kills.iter().any(|marker| marker.exists()), "seed {seed}: a kill has not happened");

    let mut found = Vec::new();
    for file in published_files(&dir.path().join("out")).unwrap() {
        found.extend(fs::read_to_string(file).unwrap().lines().skip(1).map(str::to_owned));
    }
    let files = fs::read_dir(dir.path().join("state/dead-letters")).into_iter().flatten();
    let files =
        files.map(|entry| entry.unwrap().path()).filter(|path| path.extension() == Some("jsonl".as_ref()));
    let letters: usize = files.map(|path| fs::read_to_string(path).unwrap().lines().count()).sum();
    if found != expected || letters != bad_records {
        report.recount =
            Some(format!("{found:?} and {letters} bad, expected {expected:?} and {bad_records} bad"));
    }
    (seed, report)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_row_of_a_python_function_is_written_once_despite_driver_faults() {
    if require(Prerequisite::Python) {
        assert_exactly_once(run_concurrently(seeds(8), run_seed).await);
    }
}
