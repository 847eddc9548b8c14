//! Tests of rolled files: the roller with a given clock, and whole jobs that stop, change and move.

use std::collections::BTreeMap;
use std::fs;
use std::io::Read;
use std::path::Path;
use std::time::Duration;

use parquet::file::reader::{FileReader, SerializedFileReader};
use proptest::prelude::*;
use tempfile::TempDir;

use super::index::{MAX_MERGED_BYTES, MAX_SPOOLS, WaitingIndex};
use super::*;
use crate::connectors::sink::files::FileSink;
use crate::language::job::{Job, edit};
use crate::language::value::Value;
use crate::runtime::driver::{EngineError, Point, Probe, Stopped};
use crate::runtime::environment::DriverOptions;
use crate::runtime::savepoint;
use crate::storage::register::{OutputFile, Register, RegisterStore, WaitingOutput};
use crate::storage::{Disk, FileFault, StorageLocation, shared_dirs};
use crate::tools::local::{LocalRun, MemoryRegister, published_files, run_with_options};

const JOB: &str = "name = 'a'\nslots = 2\nbackpressure.enabled = false\ncheckpoint.path = 'state'\n\
                   batch = { interval_ms = 10, max_records = 10 }\n\
                   source = { kind = 'files', path = 'in', columns = [{ name = 'k' }, { name = 'n', type = 'int' }] }\n\
                   sink = { kind = 'files', path = 'out', partition_by = ['k'] }";

struct Fixture {
    dir: TempDir,
    register: MemoryRegister,
}

/// Stops the driver when it has published this batch.
#[derive(Clone)]
struct StopAfter(u64);

impl Probe for StopAfter {
    async fn reach(&self, point: Point, batch: u64) -> Result<(), Stopped> {
        if point == Point::Published && batch == self.0 { Err(Stopped(point)) } else { Ok(()) }
    }
}

impl Fixture {
    /// Creates an input whose records alternate between two keys.
    fn new(records: u32) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let lines: String = (0..records).map(|n| format!("k{},{n}\n", n % 2)).collect();
        fs::create_dir(dir.path().join("in")).unwrap();
        fs::write(dir.path().join("in/a.csv"), format!("k,n\n{lines}")).unwrap();
        Self { dir, register: MemoryRegister::default() }
    }

    fn job(&self, changes: &[(&str, toml::Value)]) -> Job {
        Job::from_toml_str(&edit(JOB, changes).unwrap()).unwrap().with_base(self.dir.path()).unwrap()
    }

    async fn run(&self, job: &Job, options: DriverOptions, last: u64) -> Result<Register, EngineError> {
        let generation = self.register.next_generation();
        run_with_options(job, &self.register, generation, StopAfter(last), Disk::VOLATILE, options).await
    }

    async fn run_to(&self, job: &Job, last: u64) {
        let result = self.run(job, DriverOptions::default(), last).await;
        assert!(matches!(result, Err(EngineError::Stopped(_))), "{result:?}");
    }

    async fn finish(&self, job: &Job) -> Result<Register, EngineError> {
        self.run(job, DriverOptions::default(), u64::MAX).await
    }

    async fn read_register(&self) -> Vec<u8> {
        self.register.writer(0).get().await.unwrap().unwrap().value
    }

    async fn read_notes(&self) -> String {
        serde_json::from_slice::<serde_json::Value>(&self.read_register().await).unwrap()["notes"].to_string()
    }

    /// Returns the path and the lines of each published text file.
    fn read_output(&self, sink: &str) -> Vec<String> {
        let root = self.dir.path().join(sink);
        let describe = |file: &Path| {
            let text = fs::read_to_string(file).unwrap();
            format!("{}: {}", file.strip_prefix(&root).unwrap().display(), text.trim_end().replace('\n', " "))
        };
        published_files(&root).unwrap().iter().map(|file| describe(file)).collect()
    }
}

fn finite() -> (&'static str, toml::Value) {
    ("source.finite", true.into())
}

/// Commits batches with a roller alone.
struct Committer {
    job: Job,
    sink: FileSink,
    waiting: WaitingOutput,
    files: Vec<OutputFile>,
    max_merged_bytes: u64,
}

impl Committer {
    fn new(job: Job) -> Self {
        let sink = FileSink::new(&job, Disk::VOLATILE);
        sink.prepare().unwrap();
        Self {
            job,
            sink,
            waiting: WaitingOutput::default(),
            files: Vec::new(),
            max_merged_bytes: MAX_MERGED_BYTES,
        }
    }

    fn try_commit(&mut self, now_ms: i64, rows: &[(String, i64)]) -> Result<(), FileFault> {
        let rows: Vec<_> = rows.iter().map(|(k, n)| vec![Value::Text(k.clone()), Value::Int(*n)]).collect();
        let time = RollTime { batch: 1, generation: 1, now_ms, first_number: self.files.len() as u64 };
        let mut roller = Roller::open(&self.job, Disk::VOLATILE, self.waiting.clone(), time)?;
        roller.max_merged_bytes = self.max_merged_bytes;
        if let Some(spool) = self.sink.stage(1, 1, 0, &rows)? {
            roller.add(spool.reference())?;
        }

        let (waiting, closed) = roller.finish()?;
        closed.iter().try_for_each(|file| self.sink.publish(file))?;
        self.waiting = waiting;
        self.files.extend(closed);
        Ok(())
    }

    fn commit(&mut self, now_ms: i64, keys: &[&str]) {
        let rows: Vec<_> = keys.iter().map(|key| ((*key).to_owned(), now_ms)).collect();
        self.try_commit(now_ms, &rows).unwrap();
    }
}

/// Returns the numbers in a file whose only column is `n`.
fn read_numbers(root: &StorageLocation, name: &str, job: &Job) -> Vec<i64> {
    let file = root.open_input(name).unwrap();
    let mut content: Box<dyn Read> = match name.rsplit('.').next().unwrap() {
        "parquet" => {
            Box::new(crate::connectors::parquet::open_rows(file, &job.output_columns()[1..]).unwrap())
        }
        "gz" => Box::new(flate2::read::GzDecoder::new(file)),
        "zst" => Box::new(zstd::Decoder::new(file).unwrap()),
        _ => Box::new(file),
    };
    let mut text = String::new();
    content.read_to_string(&mut text).unwrap();
    text.split(|character: char| !character.is_ascii_digit())
        .filter_map(|digits| digits.parse().ok())
        .collect()
}

#[test]
fn files_have_about_the_roll_size_and_keep_the_order_in_every_format() {
    const ROLL_SIZE: u64 = 4096;
    let scramble = |n: i64| n * 2_654_435_761 % 1_000_000_007;
    for format in ["csv", "tsv", "jsonl", "lines", "parquet"] {
        for compression in ["none", "gzip", "zstd"] {
            let fixture = Fixture::new(0);
            let size = ("sink.roll_size", "4KiB".into());
            let changes = [size, ("sink.format", format.into()), ("sink.compression", compression.into())];
            let mut committer = Committer::new(fixture.job(&changes));
            for batch in 0..12 {
                let rows: Vec<_> =
                    (batch * 300..(batch + 1) * 300).map(|n| ("a".to_owned(), scramble(n))).collect();
                committer.try_commit(0, &rows).unwrap();
            }

            let sizes: Vec<u64> = committer.files.iter().map(|file| file.bytes).collect();
            let fits = |size: &u64| (ROLL_SIZE * 9 / 10..ROLL_SIZE * 3 / 2).contains(size);
            assert!(sizes.len() >= 3 && sizes.iter().all(fits), "{format} {compression}: {sizes:?}");

            committer.commit(1_000_000, &[]);
            let read =
                |file: &OutputFile| read_numbers(committer.sink.root(), &file.published, &committer.job);
            assert!(
                committer.files.iter().flat_map(read).eq((0..3600).map(scramble)),
                "{format} {compression}"
            );
            assert_eq!((committer.waiting.rows, committer.waiting.files().count()), (0, 0));
        }
    }
}

#[test]
fn many_batches_become_few_spools_and_one_row_group() {
    let fixture = Fixture::new(0);
    let mut committer = Committer::new(fixture.job(&[("sink.format", "parquet".into())]));
    for now_ms in 0..200 {
        committer.commit(now_ms, &["a", "b", "c"]);
        assert!(committer.waiting.spools.len() < 8 && committer.files.is_empty());
    }
    assert_eq!((committer.waiting.rows, committer.waiting.partitions), (600, 3));

    committer.commit(600_000, &[]);
    assert_eq!(committer.files.len(), 3);
    for file in &committer.files {
        let root = committer.sink.root();
        assert!(read_numbers(root, &file.published, &committer.job).into_iter().eq(0..200));
        let reader =
            SerializedFileReader::new(fs::File::open(root.path.join(&file.published)).unwrap()).unwrap();
        assert_eq!(reader.num_row_groups(), 1);
    }
}

#[test]
fn a_partition_is_closed_by_its_own_age_or_when_too_many_are_open() {
    let fixture = Fixture::new(0);
    let job = fixture.job(&[("sink.roll_age", "100ms".into()), ("sink.max_open_partitions", 2.into())]);
    let mut committer = Committer::new(job.clone());
    committer.commit(0, &["a", "b"]);
    committer.commit(10, &["a"]);
    committer.commit(20, &["c"]);
    assert_eq!(fixture.read_output("out"), ["k=b/part-0000000000.csv: n 0"]);
    assert_eq!(committer.waiting.early_closes, 1);

    assert!(!has_due_files(&job, &committer.waiting, 99) && has_due_files(&job, &committer.waiting, 100));
    committer.commit(100, &["a"]);
    assert_eq!(fixture.read_output("out")[0], "k=a/part-0000000001.csv: n 0 10 100");
    assert_eq!((committer.waiting.rows, committer.waiting.since_ms), (1, Some(20)));
}

#[test]
fn the_partitions_of_the_oldest_spool_are_closed_when_no_spools_can_be_merged() {
    let fixture = Fixture::new(0);
    let mut committer = Committer { max_merged_bytes: 1, ..Committer::new(fixture.job(&[])) };
    committer.commit(0, &["old"]);
    for now_ms in 1..=MAX_SPOOLS as i64 {
        committer.commit(now_ms, &["new"]);
    }
    assert_eq!(fixture.read_output("out"), ["k=old/part-0000000000.csv: n 0"]);
    assert_eq!((committer.waiting.spools.len(), committer.waiting.early_closes), (MAX_SPOOLS, 1));
}

#[test]
fn a_row_that_parquet_cannot_hold_is_not_staged() {
    let fixture = Fixture::new(0);
    let sink = Committer::new(fixture.job(&[("sink.format", "parquet".into())])).sink;
    let error = sink.stage(1, 1, 0, &[vec![Value::Null, Value::Decimal(1 << 100)]]).unwrap_err();
    assert!(error.is_final() && error.to_string().contains("column `n`"), "{error}");
}

#[tokio::test]
async fn a_job_with_another_column_closes_its_files_even_while_idle() {
    let fixture = Fixture::new(2);
    fixture.run_to(&fixture.job(&[]), 1).await;
    let map = toml::Value::Table("map = 'n + 1'\nas = 'm'".parse().unwrap());
    let changed = fixture.job(&[("operators", vec![map.clone()].into())]);
    fixture.run_to(&changed, 2).await;
    assert_eq!(
        fixture.read_output("out"),
        ["k=k0/part-0000000000.csv: n 0", "k=k1/part-0000000001.csv: n 1"]
    );

    fs::write(fixture.dir.path().join("in/b.csv"), "k,n\nk1,7\n").unwrap();
    fixture.finish(&fixture.job(&[finite(), ("operators", vec![map].into())])).await.unwrap();
    assert_eq!(fixture.read_output("out")[2], "k=k1/part-0000000002.csv: n,m 7,8");
}

#[tokio::test]
async fn an_ordered_job_keeps_its_order_across_files() {
    let fixture = Fixture::new(800);
    let sql = ("sql", "select k, n from source order by n desc".into());
    let job =
        fixture.job(&[finite(), sql, ("sink.roll_size", "1KiB".into()), ("batch.max_records", 400.into())]);
    assert_eq!(fixture.finish(&job).await.unwrap().totals.output_files, 4);

    let root = job.output_dir();
    let mut files = list_rolled_files(&root).unwrap();
    files.sort();
    let numbers = files.iter().flat_map(|(path, _)| read_numbers(&root, path, &job));
    assert!(numbers.eq([0, 1].into_iter().flat_map(|key| (0..400).rev().map(move |n| 2 * n + key))));
}

#[tokio::test]
async fn a_job_from_a_backup_of_the_masters_does_not_repeat_its_files() {
    let fixture = Fixture::new(2);
    let job = fixture.job(&[finite()]);
    fixture.run_to(&job, 1).await;
    fs::write(job.sink.path.join("part-0000000000.csv"), "").unwrap();

    while fixture.register.next_generation() < crate::storage::names::GENERATIONS_PER_RESTORE {}
    let error = fixture.finish(&job).await.unwrap_err().to_string();
    assert!(error.contains("already has files from part-0000000000 on"), "{error}");
}

#[test]
fn a_missing_spool_is_a_permanent_error() {
    let fixture = Fixture::new(0);
    let mut committer = Committer::new(fixture.job(&[]));
    committer.commit(0, &["a"]);
    committer.sink.staging().remove(&[committer.waiting.spools[0].name.clone()]).unwrap();
    assert!(matches!(committer.try_commit(600_000, &[]), Err(FileFault::Lost { .. })));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn a_changed_spool_is_never_misread(at in 0usize..1000, mask in 1u8.., is_cut in any::<bool>()) {
        let fixture = Fixture::new(0);
        let sink = Committer::new(fixture.job(&[])).sink;
        let rows = ["a", "b", "b"].map(|key| vec![Value::Text(key.into()), Value::Int(7)]);
        let spool = sink.stage(1, 1, 0, &rows).unwrap().unwrap().reference();
        prop_assert_eq!(read_first_rows(sink.staging(), &spool, 2, 9).unwrap(), rows.to_vec());

        let path = sink.staging().path.join(&spool.name);
        let mut content = fs::read(&path).unwrap();
        let at = at % content.len();
        if is_cut { content.truncate(at) } else { content[at] ^= mask }
        fs::write(&path, content).unwrap();
        let is_reported = matches!(read_first_rows(sink.staging(), &spool, 2, 9), Err(FileFault::Corrupt { .. }));
        prop_assert!(is_reported);
    }

    #[test]
    fn no_index_refers_to_an_unknown_spool(at in 0usize..1000, byte in any::<u8>()) {
        let fixture = Fixture::new(0);
        let mut committer = Committer::new(fixture.job(&[]));
        committer.commit(0, &["a", "b"]);
        let name = &committer.waiting.index.as_ref().unwrap().name;
        let mut content = fs::read(committer.sink.staging().path.join(name)).unwrap();
        let at = at % content.len();
        content[at] = byte;
        if let Some(index) = WaitingIndex::decode(&content, 1) {
            prop_assert!(index.chunks().all(|waiting| waiting.spool == 0));
        }
    }
}

#[test]
fn settings_that_readers_could_not_use_are_refused() {
    let names = |names: &[&str]| toml::Value::Array(names.iter().map(|name| (*name).into()).collect());
    for (text, columns, expected) in [
        (JOB.to_owned(), names(&["x"]), "sink.partition_by[0]: unknown column `x`"),
        (JOB.to_owned(), names(&["k", "k"]), "listed twice"),
        (JOB.to_owned(), names(&["n", "k"]), "names every column"),
        (JOB.replace("'k'", "'_k'"), names(&["_k"]), "cannot name a directory"),
    ] {
        let error = Job::from_toml_str(&edit(&text, &[("sink.partition_by", columns)]).unwrap()).unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[tokio::test]
async fn a_finite_job_writes_one_file_for_each_partition_and_leaves_nothing_staged() {
    let fixture = Fixture::new(25);
    let job = fixture.job(&[finite()]);
    let totals = fixture.finish(&job).await.unwrap().totals;
    assert_eq!((totals.output_files, totals.output_rows), (2, 25));
    assert_eq!(
        fixture.read_output("out"),
        [
            "k=k0/part-0000000000.csv: n 0 2 4 6 8 10 12 14 16 18 20 22 24",
            "k=k1/part-0000000001.csv: n 1 3 5 7 9 11 13 15 17 19 21 23"
        ]
    );
    assert_eq!(job.staging_dir().list().unwrap(), ["published-2"]);

    let namesake = fixture.job(&[finite(), ("checkpoint.path", "other".into())]);
    assert!(matches!(crate::tools::local::run(&namesake).await, Err(EngineError::Used(_))));

    // A reader may take published files away.
    fs::remove_dir_all(job.sink.path.join("k=k0")).unwrap();
    fixture.finish(&job).await.unwrap();
}

#[tokio::test]
async fn no_layout_joins_the_rolled_files_of_a_finished_job() {
    let fixture = Fixture::new(2);
    fixture.finish(&fixture.job(&[finite()])).await.unwrap();

    for keys in [", partition_by = ['n']", ", roll_age = '1s'", ""] {
        let text = JOB.replace(", partition_by = ['k']", keys);
        let text = edit(&text, &[finite(), ("name", "b".into()), ("checkpoint.path", "b".into())]).unwrap();
        let other = Job::from_toml_str(&text).unwrap().with_base(fixture.dir.path()).unwrap();
        assert!(matches!(crate::tools::local::run(&other).await, Err(EngineError::Used(_))), "{keys}");
    }
}

#[tokio::test]
async fn a_job_that_rolls_files_has_its_sink_before_it_has_input() {
    #[derive(Clone)]
    struct StopAtRecovery;

    impl Probe for StopAtRecovery {
        async fn reach(&self, point: Point, _: u64) -> Result<(), Stopped> {
            if point == Point::Recovered { Err(Stopped(point)) } else { Ok(()) }
        }
    }

    let fixture = Fixture::new(2);
    let job = fixture.job(&[finite()]);
    let register = &fixture.register;
    let options = DriverOptions::default();
    let started =
        run_with_options(&job, register, register.next_generation(), StopAtRecovery, Disk::VOLATILE, options);
    assert!(matches!(started.await, Err(EngineError::Stopped(_))));

    let other = fixture.job(&[finite(), ("name", "b".into()), ("checkpoint.path", "b".into())]);
    assert!(matches!(crate::tools::local::run(&other).await, Err(EngineError::Used(_))));
    // One that has passed that check at the same moment withdraws.
    assert!(!shared_dirs::reserve_sink(&other, Disk::VOLATILE).unwrap());
    assert_eq!(fixture.finish(&job).await.unwrap().totals.output_rows, 2);
}

#[tokio::test]
async fn an_idle_job_closes_its_files_by_age_and_a_stop_closes_them_at_once() {
    let fixture = Fixture::new(4);
    fixture.run_to(&fixture.job(&[]), 1).await;
    assert_eq!(fixture.read_output("out"), [""; 0]);
    assert!(fixture.read_notes().await.contains("4 committed rows wait for their files in 2 partitions"));
    fixture.run_to(&fixture.job(&[("sink.roll_age", "1ms".into())]), 2).await;
    assert_eq!(
        fixture.read_output("out"),
        ["k=k0/part-0000000000.csv: n 0 2", "k=k1/part-0000000001.csv: n 1 3"]
    );

    fs::write(fixture.dir.path().join("in/b.csv"), "k,n\nk0,4\n").unwrap();
    let job = fixture.job(&[]);
    fixture.run_to(&job, 3).await;
    let stop = DriverOptions { publish_only: true, ..DriverOptions::default() };
    assert_eq!(fixture.run(&job, stop, u64::MAX).await.unwrap().totals.output_rows, 5);
    assert_eq!(fixture.read_output("out")[1], "k=k0/part-0000000002.csv: n 4");
    assert!(!fixture.read_notes().await.contains("wait"));
}

#[tokio::test]
async fn waiting_rows_are_written_as_they_were_when_the_layout_changes() {
    let fixture = Fixture::new(12);
    fixture.run_to(&fixture.job(&[]), 1).await;
    let unpartitioned = fixture.job(&[finite(), ("sink.partition_by", toml::Value::Array(Vec::new()))]);
    fixture.finish(&unpartitioned).await.unwrap();
    assert_eq!(
        fixture.read_output("out"),
        [
            "k=k0/part-0000000000.csv: n 0 2 4 6 8",
            "k=k1/part-0000000001.csv: n 1 3 5 7 9",
            "part-0000000002.csv: k,n k0,10 k1,11"
        ]
    );
    assert!(fixture.read_notes().await.contains("the layout of `sink.path` has changed"));
}

#[tokio::test]
async fn waiting_rows_go_with_a_savepoint_to_a_new_job_or_a_new_checkpoint() {
    let fixture = Fixture::new(12);
    let job = fixture.job(&[]);
    fixture.run_to(&job, 1).await;
    let at_first = fixture.read_register().await;
    let mut stored: serde_json::Value = serde_json::from_slice(&at_first).unwrap();
    stored["published"] = true.into();
    let dir = fixture.dir.path().join("savepoint");
    savepoint::take(&job, &dir, Duration::ZERO, async || Ok(stored.to_string().into_bytes())).await.unwrap();

    // The savepoint is all that is left of the rows.
    fs::remove_dir_all(job.staging_dir().path).unwrap();
    let options = DriverOptions { savepoint: Some(dir), ..DriverOptions::default() };
    let expected = ["k=k0/part-0000000000.csv: n 0 2 4 6 8 10", "k=k1/part-0000000001.csv: n 1 3 5 7 9 11"];

    let moved = fixture.job(&[finite(), ("checkpoint.path", "moved".into())]);
    fixture.run(&moved, options.clone(), u64::MAX).await.unwrap();
    assert_eq!(fixture.read_output("out"), expected);

    let second = fixture.job(&[
        finite(),
        ("name", "b".into()),
        ("checkpoint.path", "b".into()),
        ("sink.path", "b-out".into()),
    ]);
    let fixture = Fixture { register: MemoryRegister::default(), ..fixture };
    fixture.run(&second, options, u64::MAX).await.unwrap();
    assert_eq!(fixture.read_output("b-out"), expected);
}

#[tokio::test]
async fn a_value_too_long_for_a_directory_is_a_bad_record_and_empty_text_is_reported() {
    let fixture = Fixture::new(0);
    let long = "x".repeat(300);
    fs::write(fixture.dir.path().join("in/a.csv"), format!("k,n\n{long},1\n,2\n")).unwrap();
    let no_nulls = ("source.null_values", toml::Value::Array(Vec::new()));
    let error = fixture.finish(&fixture.job(&[finite(), no_nulls.clone()])).await.unwrap_err();
    assert!(
        error.is_final() && error.to_string().starts_with("sink.partition_by: a value is too long"),
        "{error}"
    );

    let job = fixture.job(&[finite(), no_nulls, ("source.on_bad_record", "dead_letter".into())]);
    let totals = fixture.finish(&job).await.unwrap().totals;
    assert_eq!((totals.bad_records, totals.output_rows), (1, 1));
    assert_eq!(fixture.read_output("out"), ["k=__HIVE_DEFAULT_PARTITION__/part-0000000000.csv: n 2"]);
    assert!(fixture.read_notes().await.contains("readers see as null: 1"));

    let letter = fs::read(fixture.dir.path().join("state/dead-letters/a-b0000000001-s99999.jsonl")).unwrap();
    let letter: BTreeMap<String, serde_json::Value> = serde_json::from_slice(&letter).unwrap();
    assert_eq!(letter["record"], format!("{{\"k\":\"{long}\",\"n\":1}}"));
}

#[tokio::test]
async fn a_job_does_not_roll_files_into_its_source() {
    let fixture = Fixture::new(1);
    let error = fixture.finish(&fixture.job(&[finite(), ("sink.path", "in".into())])).await.unwrap_err();
    assert!(error.to_string().contains("also `source.path`"), "{error}");
}

#[tokio::test]
async fn an_interrupted_local_run_closes_its_files_and_can_delete_them() {
    let fixture = Fixture::new(3);
    let job = fixture.job(&[]);
    let local = LocalRun::open(&job, 9).unwrap();
    let previewed = async {
        while local.preview().len() < 3 {
            tokio::task::yield_now().await;
        }
    };
    assert!(!local.run_until(previewed).await.unwrap());
    assert_eq!(local.preview()[0], [Some("k0".to_owned()), Some("0".to_owned())]);
    assert_eq!(
        fixture.read_output("out"),
        ["k=k0/part-0000000000.csv: n 0 2", "k=k1/part-0000000001.csv: n 1"]
    );

    drop(local);
    assert!(LocalRun::delete(&job).unwrap());
    assert_eq!(job.output_dir().list().unwrap(), [".staging"]);
}

#[test]
fn an_unreadable_partition_is_not_taken_for_an_empty_one() {
    let fixture = Fixture::new(0);
    let unrolled = Job::from_toml_str(&JOB.replace(", partition_by = ['k']", "")).unwrap();
    let job = unrolled.with_base(fixture.dir.path()).unwrap();
    let partition = job.sink.path.join("k=1");

    fs::create_dir(&job.sink.path).unwrap();
    fs::write(&partition, "not a directory").unwrap();
    assert!(list_rolled_files(&job.output_dir()).unwrap().is_empty());
    assert_eq!(shared_dirs::find_used_dir(&job).unwrap(), None);

    // Not even root can read a link to itself.
    fs::remove_file(&partition).unwrap();
    std::os::unix::fs::symlink(&partition, &partition).unwrap();
    assert!(list_rolled_files(&job.output_dir()).unwrap_err().to_string().contains("k=1"));
    assert!(shared_dirs::find_used_dir(&job).unwrap_err().to_string().contains("k=1"));
}
