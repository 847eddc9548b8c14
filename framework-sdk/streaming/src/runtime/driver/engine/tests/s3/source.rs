//! Tests of the source: selection, objects that change, the amount downloaded, and outages.

use std::io::{self, ErrorKind};
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::proxy::Proxy;
use super::*;
use crate::connectors::parquet::{ColumnBuffers, open_rows, write_file};
use crate::connectors::source::files::FileEnumerator;
use crate::connectors::source::{ScanLimits, SourceError};
use crate::language::job::{Input, SinkCompression};
use crate::language::value::{Column, Type, Value};
use crate::storage::position::Position;
use crate::tools::infer::check_input;
use crate::tools::local::LocalRun;

const HOUR: Duration = Duration::from_secs(3600);

fn watch(fixture: &Fixture) -> FileEnumerator {
    let job = fixture.job("in", "in/own=1", &[("source.finite", false.into())]);
    let Input::Files(dir) = &job.source.input else { unreachable!() };
    FileEnumerator::new(&job, dir)
}

/// Returns the new records, with the clock at `now`.
fn scan(files: &mut FileEnumerator, now: SystemTime) -> Result<String, SourceError> {
    let scan = files.scan(&Position::new(), ScanLimits { records: 99, bytes: 999 }, now)?;
    Ok(scan.chunks.iter().map(|chunk| String::from_utf8_lossy(&chunk.data).replace('\n', "")).collect())
}

/// Returns about 800 kB of values that hardly compress.
fn random_values() -> Vec<String> {
    let mut rng = SmallRng::seed_from_u64(1);
    (0..400).map(|_| (0..64).map(|_| format!("{:x}", rng.random::<u128>())).collect()).collect()
}

fn columns() -> [Column; 2] {
    ["x", "unread"].map(|name| Column { name: name.to_owned(), kind: Type::Text })
}

fn to_parquet(values: &[String]) -> Vec<u8> {
    let mut rows = ColumnBuffers::default();
    for value in values {
        rows.push(&[Value::Text(value.as_str().into()), Value::Text(value.repeat(6).as_str().into())]);
    }
    write_file(&columns(), &rows, SinkCompression::None).unwrap()
}

#[test]
fn a_prefix_is_selected_like_a_directory_across_pages() {
    let Some(fixture) = Fixture::new() else { return };
    let mut files = watch(&fixture);
    assert_eq!(scan(&mut files, SystemTime::now()).unwrap(), "");
    assert!(files.notes()[0].contains("no objects under s3://"));

    for letter in 'a'..='l' {
        fixture.put(&format!("in/archive/{letter}.csv"), "x\n!");
        fixture.put(&format!("in/day=1/{letter}.csv"), format!("x\n{letter}"));
    }
    for unread in ["in/_SUCCESS", "in/_temporary/a.csv", "in/own=1/a.csv", "in/a.png", "input/a.csv"] {
        fixture.put(unread, "x\n!");
    }
    fixture.put("in/archive0.csv", "x\n0");
    fixture.put("in/empty.csv", "");
    fixture.put("in/z +%20#?&<é>.CSV", "x\nz");

    assert_eq!(scan(&mut files, SystemTime::now()).unwrap(), "0abcdefghijklz");
    assert_eq!(files.notes(), ["skipped a.png, archive/ in the source directory (the job reads csv files)"]);
}

#[test]
fn uploading_again_extending_and_renaming_repeat_no_record() {
    let Some(fixture) = Fixture::new() else { return };
    let mut files = watch(&fixture);
    for (name, content, new) in [
        ("in/a.csv", "x\n1", "1"),
        ("in/a.csv", "x\n1", ""),
        ("in/a.csv", "x\n1\n2", "2"),
        ("in/b.csv", "x\n1\n2", ""),
    ] {
        fixture.put(name, content);
        assert_eq!(scan(&mut files, SystemTime::now()).unwrap(), new, "{name}: {content}");
    }
    fixture.remove("in/a.csv");
    assert_eq!(scan(&mut files, SystemTime::now() + HOUR).unwrap(), "");

    fixture.put("in/c.csv", "x\n1\n2");
    assert_eq!(scan(&mut files, SystemTime::now() + HOUR).unwrap(), "", "a slow copy has an old date");
    assert_eq!(scan(&mut files, SystemTime::now() + 2 * HOUR).unwrap(), "12", "a lasting copy counts");

    fixture.put("in/c.csv", "x\n1\n23");
    let error = scan(&mut files, SystemTime::now()).unwrap_err();
    assert!(error.to_string().contains("is longer now"), "{error}");
}

#[tokio::test]
async fn an_object_that_changes_after_planning_is_not_misread() {
    let Some(fixture) = Fixture::new() else { return };
    fixture.put("in/a.csv", "x,y\n1,2\n");
    let job = fixture.job("in", "out", &[]);
    let register = run_to(&job, Point::Planned).await;
    for content in ["x,y\n3,4\n", "y,x\n1,2\n", ""] {
        fixture.put("in/a.csv", content);
        let error = resume(&job, &register).await.unwrap_err();
        assert!(error.is_final() && error.to_string().contains("a.csv has changed"), "{content}: {error}");
    }

    fixture.remove("in/a.csv");
    assert!(matches!(resume(&job, &register).await, Err(EngineError::Source(SourceError::Missing { .. }))));

    fixture.put("in/renamed.csv", "x,y\n1,2\n");
    resume(&job, &register).await.unwrap();
    assert_eq!(fixture.rows("out"), ["1"]);
}

#[test]
fn a_reader_never_mixes_two_versions_or_calls_them_corrupt() {
    let Some(fixture) = Fixture::new() else { return };
    let mut content = to_parquet(&random_values());
    fixture.put("a", &content);
    let open = || fixture.root.open_input("a").unwrap();
    assert_eq!(io::read_to_string(open_rows(open(), &columns()).unwrap()).unwrap().lines().count(), 400);
    let rows = open_rows(open(), &columns()).unwrap();
    let mut plain = open();

    content.reverse();
    for replacement in [&content[..], b"shorter"] {
        fixture.put("a", replacement);
        assert_eq!(io::copy(&mut plain, &mut io::sink()).unwrap_err().kind(), ErrorKind::NotFound);
    }
    assert_eq!(io::read_to_string(rows).unwrap_err().kind(), ErrorKind::NotFound);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_batches_download_an_object_once_to_plan_and_once_to_read() {
    let Some(fixture) = Fixture::new() else { return };
    let values = random_values();
    let text = format!("x\n{}", values.join("\n")).into_bytes();
    let compressed = zstd::encode_all(&text[..], 1).unwrap();
    for (extension, content) in [("csv", &text), ("csv.zst", &compressed), ("parquet", &to_parquet(&values))]
    {
        fixture.put(&format!("{extension}/a.{extension}"), content);
        let proxy = Proxy::start(fixture.server.port()).await;
        let changes = [("source.endpoint", proxy.endpoint.as_str().into()), ("batch.max_records", 50.into())];
        let out = format!("out-{extension}");
        run(&fixture.job(extension, &out, &changes)).await.unwrap();

        assert!(fixture.rows(&out) == values, "{extension}");
        // Of the Parquet file, only one column is needed.
        let needed = content.len().min(text.len()) as u64;
        let downloaded = proxy.downloaded.load(Ordering::Relaxed);
        assert!(downloaded < needed * 5 / 2, "{extension}: {downloaded} bytes for {needed}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_outage_within_a_response_makes_the_job_wait() {
    let Some(fixture) = Fixture::new() else { return };
    let values = random_values();
    fixture.put("in/a.csv", format!("x\n{}", values.join("\n")));
    let proxy = Proxy::start(fixture.server.port()).await;
    proxy.limit.store(300_000, Ordering::Relaxed);

    let job = fixture.job("in", "out", &[("source.endpoint", proxy.endpoint.as_str().into())]);
    let local = LocalRun::open(&job, 0).unwrap();
    let repair = async {
        let mut polls = tokio::time::interval(Duration::from_millis(50));
        let expected = format!("its source: {}/in/a.csv: ", fixture.root.path.display());
        while !local.progress().waiting_for.is_some_and(|text| text.contains(&expected)) {
            polls.tick().await;
        }
    };
    let (finished, reported) = tokio::join!(local.run_until(std::future::pending()), async {
        let reported = tokio::time::timeout(Duration::from_secs(120), repair).await;
        proxy.limit.store(u64::MAX, Ordering::Relaxed);
        reported
    });
    assert!(finished.unwrap() && reported.is_ok());
    assert!(fixture.rows("out") == values);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_object_is_read_whatever_its_metadata() {
    let headers = [("etag", "1"), ("content-disposition", "attachment; filename=é.csv")];
    let headers = headers.map(|(name, value)| (name, value.as_bytes()));
    let mock = axum::Router::new().fallback(move || std::future::ready((headers, "text")));
    let (endpoint, _server) = serve(mock).await;

    let Some(fixture) = Fixture::new() else { return };
    let job = fixture.job("in", "out", &[("source.endpoint", endpoint.into())]);
    let Input::Files(dir) = &job.source.input else { unreachable!() };
    assert_eq!(io::read_to_string(dir.location().open_input("a").unwrap()).unwrap(), "text");
}

#[test]
fn a_check_names_the_wrong_setting() {
    let Some(fixture) = Fixture::new() else { return };
    fixture.put("in/a.csv", "x\n1\n");
    assert_eq!(check_input(&fixture.job("in", "out", &[])).unwrap().sampled_records, 1);

    let wrong = fixture.dir.path().join("wrong");
    std::fs::write(&wrong, "aws_access_key_id = tepui\naws_secret_access_key = wrong").unwrap();
    for (key, value, expected) in [
        ("source.path", "s3://missing", "NoSuchBucket"),
        ("sink.path", "s3://missing", "check `sink.path`"),
        ("source.path", "s3://streams/missing", "no objects under this prefix"),
        ("sink.credentials_file", wrong.to_str().unwrap(), "check the credentials of [sink]"),
    ] {
        let error = check_input(&fixture.job("in", "out", &[(key, value.into())])).unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }

    let elsewhere = fixture.job("in", "out", &[("source.credentials_file", "only-on-agents".into())]);
    assert!(check_input(&elsewhere).unwrap().warnings[0].contains("source.credentials_file"));

    let nested = fixture.job("in", "in/out", &[]);
    let nested = edit(nested.as_toml(), &[("sink.endpoint", "http://127.0.0.1:1".into())]).unwrap();
    assert!(Job::from_toml_str(&nested).unwrap_err().to_string().contains("the same `endpoint`"));
}

#[test]
fn a_lake_table_is_refused_at_its_root_from_above_and_from_within() {
    let Some(fixture) = Fixture::new() else { return };
    let logs = [
        ("delta", "_delta_log/0.json", "Delta Lake"),
        ("hudi", ".hoodie/hoodie.properties", "Hudi"),
        ("iceberg", "metadata/6f2a-m0.avro", "Iceberg"),
        ("spark", "_spark_metadata/0", "Spark Structured"),
    ];
    for (lake, log, name) in logs {
        fixture.put(&format!("{lake}/t/day=1/a.parquet"), to_parquet(&["a".to_owned()]));
        let check = |path: &str| check_input(&fixture.job(&format!("{lake}{path}"), "out", &[]));
        assert_eq!(check("/t/day=1").unwrap().sampled_records, 1);

        fixture.put(&format!("{lake}/t/{log}"), "{}");
        for path in ["", "/t", "/t/day=1"] {
            let error = check(path).unwrap_err().to_string();
            assert!(error.contains(name), "{path}: {error}");
        }
    }
}
