//! Differential test: generated queries over generated tables must give the same rows in Tepui and in DuckDB.
//!
//! `TEPUI_DUCKDB` names DuckDB's executable; without it, the test is skipped with a message. `TEPUI_SQL_SEEDS` and
//! `TEPUI_SQL_FIRST_SEED` select the seeds.

use std::ffi::OsStr;
use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::Value as Json;
use tepui_testkit::require_found;

use super::generator::{Generator, Query};
use crate::language::job::Job;
use crate::language::job::edit;
use crate::language::value::Column;
use crate::tools::local::{published_files, run};

const QUERIES_PER_SEED: usize = 20;
/// An average has six decimal places in Tepui, and is a float in DuckDB.
const TOLERANCE: f64 = 0.000_000_51;

const JOB: &str = "
name = 'generated'
slots = 2
batch = { interval_ms = 10, max_records = 30 }
backpressure = { enabled = false }
checkpoint = { shards = 2 }
sink = { kind = 'files', format = 'jsonl' }
tables.labels = { path = 'labels.csv', key = 'code', columns = [{ name = 'label' }] }
[source]
kind = 'files'
path = 'in'
finite = true
event_time = { column = 't' }
columns = [
    { name = 'id', type = 'int' },
    { name = 'i', type = 'int' },
    { name = 'd', type = 'decimal' },
    { name = 'f', type = 'float' },
    { name = 's' },
    { name = 'b', type = 'bool' },
    { name = 't', type = 'time' },
]
";

const SCHEMA: &str = "
SET autoinstall_known_extensions = false;
SET threads = 1;
SET integer_division = true;
CREATE TABLE source (id BIGINT, i BIGINT, d DECIMAL(18, 2), f DOUBLE, s TEXT, b BOOLEAN, t TIMESTAMP);
CREATE TABLE labels (code BIGINT, label TEXT);
COPY source FROM 'in/rows.csv' (HEADER, AUTO_DETECT false);
COPY labels FROM 'labels.csv' (HEADER, AUTO_DETECT false);
";

#[derive(Debug, PartialEq, PartialOrd)]
enum Cell {
    Number(f64),
    /// The JSON text of any other value.
    Other(String),
}

fn read_rows(file: &Path, columns: &[Column]) -> Vec<Vec<Cell>> {
    let read_row = |line: &str| {
        let row: serde_json::Map<String, Json> = serde_json::from_str(line).unwrap();
        assert_eq!(row.len(), columns.len(), "{line}");
        let values = columns.iter().map(|column| &row[&column.name]);
        values
            .map(|value| value.as_f64().map_or_else(|| Cell::Other(value.to_string()), Cell::Number))
            .collect()
    };
    fs::read_to_string(file).unwrap().lines().map(read_row).collect()
}

fn is_same_row(left: &[Cell], right: &[Cell]) -> bool {
    left.iter().zip(right).all(|cells| match cells {
        (Cell::Number(left), Cell::Number(right)) => (left - right).abs() < TOLERANCE,
        (left, right) => left == right,
    })
}

/// Writes the result of each query to `expected-INDEX.json`.
fn run_duckdb(program: &OsStr, dir: &Path, queries: &[Query]) {
    let mut script = SCHEMA.to_owned();
    for (index, Query { duckdb, .. }) in queries.iter().enumerate() {
        script +=
            &format!("COPY ({duckdb}) TO 'expected-{index}.json' (TIMESTAMPFORMAT '%Y-%m-%dT%H:%M:%SZ');\n");
    }
    let output = Command::new(program)
        .args(["-init", "/dev/null", "-bail", "-c", &script])
        .current_dir(dir)
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// Runs a query in Tepui, and returns the number of rows if they are those of DuckDB.
async fn compare(dir: &Path, index: usize, query: &Query) -> anyhow::Result<usize> {
    let changes = [
        ("sql", query.tepui.as_str().into()),
        ("sink.path", format!("out-{index}").into()),
        ("checkpoint.path", format!("state-{index}").into()),
    ];
    let job = Job::from_toml_str(&edit(JOB, &changes)?)?.with_base(dir)?;
    anyhow::ensure!(run(&job).await?.finished, "the job did not finish");
    let columns = job.output_columns();
    let mut actual: Vec<Vec<Cell>> = Vec::new();
    for row in published_files(&job.sink.path)?.iter().flat_map(|file| read_rows(file, &columns)) {
        if let Some(keys) = query.running_keys {
            actual.retain(|earlier| earlier[..keys] != row[..keys]);
        }
        actual.push(row);
    }
    let mut expected = read_rows(&dir.join(format!("expected-{index}.json")), &columns);
    for rows in [&mut actual, &mut expected] {
        rows.sort_by(|left, right| left.partial_cmp(right).unwrap());
    }
    for (actual, expected) in actual.iter().zip(&expected) {
        anyhow::ensure!(is_same_row(actual, expected), "Tepui has {actual:?}, DuckDB has {expected:?}");
    }
    anyhow::ensure!(
        actual.len() == expected.len(),
        "Tepui has {} rows, DuckDB {}",
        actual.len(),
        expected.len()
    );
    Ok(actual.len())
}

#[tokio::test]
#[ignore = "needs DuckDB; run by .ci/full sql"]
async fn generated_queries_agree_with_duckdb() {
    let Some(program) =
        require_found("DuckDB in TEPUI_DUCKDB (.ci/duckdb)", std::env::var_os("TEPUI_DUCKDB"))
    else {
        return;
    };
    let setting =
        |name: &str, default: u64| std::env::var(name).map_or(default, |value| value.parse().unwrap());
    let first = setting("TEPUI_SQL_FIRST_SEED", 0);
    let (mut row_counts, mut failures) = (Vec::new(), Vec::new());
    for seed in first..first + setting("TEPUI_SQL_SEEDS", 1) {
        let (dir, mut generator) = (tempfile::tempdir().unwrap(), Generator::new(seed));
        fs::create_dir(dir.path().join("in")).unwrap();
        fs::write(dir.path().join("in/rows.csv"), generator.generate_table()).unwrap();
        fs::write(dir.path().join("labels.csv"), "code,label\n-3,ab\n0,zero\n1,\n2,a\n4,Ab\n").unwrap();
        let queries: Vec<Query> = (0..QUERIES_PER_SEED).map(|_| generator.generate_query()).collect();
        run_duckdb(&program, dir.path(), &queries);
        for (index, query) in queries.iter().enumerate() {
            match Box::pin(compare(dir.path(), index, query)).await {
                Ok(rows) => row_counts.push(rows),
                Err(error) => {
                    failures.push(format!("TEPUI_SQL_FIRST_SEED={seed}: {}\n  {error:#}", query.tepui))
                }
            }
        }
    }
    println!("{} queries agree on {} rows", row_counts.len(), row_counts.iter().sum::<usize>());
    assert!(failures.is_empty(), "{} queries differ:\n{}", failures.len(), failures.join("\n"));
    assert!(
        row_counts.iter().filter(|rows| **rows > 0).count() * 2 > row_counts.len(),
        "most results are empty"
    );
}
