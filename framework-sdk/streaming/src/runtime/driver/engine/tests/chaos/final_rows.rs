//! Crash tests of the jobs that write only final rows: finite aggregations, and sorts.
//!
//! The reference is one run without faults, in one batch and one slot. The comparison with DuckDB checks such results.

use std::fs;
use std::path::Path;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;

use super::{Scenario, SeedReport, SinkKind, assert_exactly_once, run_with_faults};
use crate::language::job::Job;
use crate::runtime::driver::NoProbe;
use crate::storage::Disk;
use crate::testing::seeds;
use crate::tools::local::{MemoryRegister, published_files, run_generation};

const RECORDS: u32 = 120;
const AGGREGATES: &str = "count(*), sum(n), sum(n / 7.0), avg(DISTINCT n), stddev(x), var_pop(n), median(x), \
    percentile_disc(0.9) WITHIN GROUP (ORDER BY n), bool_or(n > 7), min_by(id, x), max_by(id, n), last(id), \
    string_agg(id, ' '), string_agg(id, ' ' ORDER BY n), avg(t - TIMESTAMP '2024-01-01')";
const QUERIES: [&str; 12] = [
    "SELECT k, # FROM source GROUP BY k HAVING count(*) > 9",
    "SELECT # FROM source",
    "SELECT # FROM source WHERE n > 100",
    "SELECT k, # FROM source GROUP BY k, expire_after(INTERVAL '1 second')",
    "SELECT k, # FROM source GROUP BY k, session(t, INTERVAL '6 seconds') ORDER BY max(x) DESC, 1",
    // The groups with a sum of zero become dead letters.
    "SELECT id % 40, 100 / sum(n % 2) FROM source GROUP BY 1 ORDER BY avg(x) LIMIT 30 OFFSET 2",
    "SELECT id, k FROM source ORDER BY n DESC NULLS LAST, k",
    "SELECT id, x FROM source ORDER BY abs(n) LIMIT 7 OFFSET 3",
    "SELECT DISTINCT k, n FROM source ORDER BY n, k DESC",
    // These rankings have many ties.
    "SELECT * FROM source QUALIFY row_number() OVER (PARTITION BY k ORDER BY n > 0 DESC) <= 3",
    "SELECT id FROM source \
     QUALIFY row_number() OVER (PARTITION BY k, session(t, INTERVAL '6 seconds') ORDER BY n > 0) <= 2 ORDER BY id",
    "SELECT window_start, id FROM source \
     QUALIFY row_number() OVER (PARTITION BY hop(t, INTERVAL '2 seconds', INTERVAL '40 seconds') ORDER BY n DESC) <= 4",
];

fn write_input(rng: &mut SmallRng, root: &Path) {
    let mut text = "id,k,n,x,t\n".to_owned();
    for id in 0..RECORDS {
        let n = if rng.random_bool(0.1) { String::new() } else { rng.random_range(-9..10).to_string() };
        let (key, x, us) = (rng.random_range(0..9), rng.random_range(-1e9..1e9), rng.random_range(0..3));
        text +=
            &format!("{id},k{key},{n},{x:e},2024-01-01T00:00:{:02}.00000{us}Z\n", rng.random_range(0..60));
    }
    fs::create_dir(root.join("in")).unwrap();
    fs::write(root.join("in/a.csv"), text).unwrap();
}

fn build_job(sql: &str, dir: &Path, slots: u32, shards: u32, batch_records: u32) -> Job {
    let text = format!(
        "name = 'final'\nsql = \"{}\"\nslots = {slots}\ncheckpoint = {{ path = 'state', shards = {shards} }}\n\
         batch = {{ interval_ms = 10, max_records = {batch_records} }}\nbackpressure.enabled = false\n\
         sink = {{ kind = 'files', path = 'out' }}\n\
         [source]\nkind = 'files'\npath = '{}/in'\nfinite = true\non_bad_record = 'dead_letter'\n\
         columns = [{{ name = 'id', type = 'int' }}, {{ name = 'k' }}, {{ name = 'n', type = 'int' }}, \
         {{ name = 'x', type = 'float' }}, {{ name = 't', type = 'time_us' }}]\nevent_time.column = 't'",
        sql.replace('#', AGGREGATES),
        dir.parent().unwrap().display(),
    );
    Job::from_toml_str(&text).unwrap().with_base(dir).unwrap()
}

/// Returns the rows in the order of their files' names, and then the dead letters.
fn read_output(dir: &Path) -> Vec<String> {
    let mut lines = Vec::new();
    for file in published_files(&dir.join("out")).unwrap() {
        lines.extend(fs::read_to_string(file).unwrap().lines().skip(1).map(str::to_owned));
    }
    for file in fs::read_dir(dir.join("state/dead-letters")).into_iter().flatten() {
        lines.extend(fs::read_to_string(file.unwrap().path()).unwrap().lines().map(str::to_owned));
    }
    lines
}

async fn run_seed(seed: u64) -> (u64, SeedReport) {
    let (mut rng, root) = (SmallRng::seed_from_u64(seed), tempfile::tempdir().unwrap());
    let sql = QUERIES[seed as usize % QUERIES.len()];
    let (reference, faulty) = (root.path().join("reference"), root.path().join("faulty"));
    write_input(&mut rng, root.path());

    let (job, register) = (build_job(sql, &reference, 1, 1, RECORDS), MemoryRegister::default());
    run_generation(&job, &register, register.next_generation(), NoProbe, Disk::VOLATILE).await.unwrap();

    let vary = |rng: &mut SmallRng| {
        build_job(sql, &faulty, rng.random_range(1..5), rng.random_range(1..5), rng.random_range(10..40))
    };
    let (_, mut report) = run_with_faults(&mut rng, &Scenario::new(SinkKind::Files), vary).await;

    let (found, expected) = (read_output(&faulty), read_output(&reference));
    if found != expected || found.is_empty() {
        report.recount = Some(format!("{sql}: {found:?}, expected {expected:?}"));
    }
    (seed, report)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn final_rows_are_written_once_and_in_order_despite_driver_faults() {
    let mut reports = Vec::new();
    for chunk in seeds(27).collect::<Vec<_>>().chunks(QUERIES.len()) {
        reports.extend(chunk.iter().copied().map(run_seed).collect::<JoinSet<_>>().join_all().await);
    }
    let (pauses, _) = assert_exactly_once(reports);
    if std::env::var_os("TEPUI_STREAM_SEED").is_none() {
        assert!(pauses > 5, "the seeds produced too few stale drivers");
    }
}
