//! Savepoint tests: taking one from a running job, starting from it under another name, and rejecting incompatible or
//! corrupt ones.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use tempfile::TempDir;
use toml::Value;

use super::{JOB, MemoryRegister, published_files, run_ordered};
use crate::driver::{EngineError, Point, Probe, Stopped};
use crate::environment::{self, Orders};
use crate::files::Disk;
use crate::job::{Job, edit};
use crate::register::{Register, RegisterStore, StoreError};
use crate::savepoint::{Savepoint, SavepointError, take};
use crate::submit::{begin_from, driver_spec};
use crate::testing::{Minio, Postgres as Server};
use crate::time::format_rfc3339_ms;

/// Records are 3 ms apart, so three windows close every ten batches.
const RECORDS: i64 = 600;
const PATIENCE: Duration = Duration::from_secs(60);

/// Stops a driver at a point of a batch.
#[derive(Clone, Copy)]
struct StopAt(Point, u64);

const NEVER: StopAt = StopAt(Point::Claimed, u64::MAX);

impl Probe for StopAt {
    async fn reach(&self, point: Point, batch: u64) -> Result<(), Stopped> {
        if (point, batch) == (self.0, self.1) { Err(Stopped(point)) } else { Ok(()) }
    }
}

/// Rows by window and key: count and sum.
type Rows = BTreeMap<(String, String), (i64, i64)>;

struct World {
    folder: TempDir,
}

impl World {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        fs::create_dir_all(folder.path().join("in")).unwrap();
        let lines: String = (0..RECORDS).map(|n| format!("{n},k{},{}\n", n % 3, n * 3)).collect();
        fs::write(folder.path().join("in/a.csv"), format!("n,k,t\n{lines}")).unwrap();
        Self { folder }
    }

    fn job(&self, changes: &[(&str, Value)]) -> Job {
        Job::from_toml_str(&edit(JOB, changes).unwrap()).unwrap().with_base(self.folder.path()).unwrap()
    }

    /// Returns the same job with another name and its own directories.
    fn second(&self) -> Job {
        let changes = [("name", "second"), ("sink.path", "out-second"), ("checkpoint.path", "state-second")];
        self.job(&changes.map(|(key, value)| (key, text(value))))
    }

    fn savepoint(&self) -> PathBuf {
        self.folder.path().join("savepoints/one")
    }

    async fn take(
        &self,
        job: &Job,
        register: &MemoryRegister,
        patience: Duration,
    ) -> Result<Register, SavepointError> {
        take(job, &self.savepoint(), patience, async || read(register).await).await
    }

    /// Takes a savepoint after the seventh batch of the first job.
    async fn rested(&self) -> MemoryRegister {
        let (job, register) = (self.job(&[]), MemoryRegister::default());
        run(&job, &register, Orders::default(), StopAt(Point::Published, 7)).await.unwrap_err();
        run(&job, &register, rests(), NEVER).await.unwrap();
        self.take(&job, &register, Duration::ZERO).await.unwrap();
        register
    }
}

fn text(value: &str) -> Value {
    Value::String(value.to_owned())
}

fn rests() -> Orders {
    Orders { rests: true, ..Orders::default() }
}

fn from(folder: PathBuf) -> Orders {
    Orders { from: Some(folder), ..Orders::default() }
}

async fn run(
    job: &Job,
    register: &MemoryRegister,
    orders: Orders,
    stop: StopAt,
) -> Result<Register, EngineError> {
    run_ordered(job, register, register.next_generation(), stop, Disk::VOLATILE, orders).await
}

async fn read(register: &MemoryRegister) -> Result<Vec<u8>, StoreError> {
    Ok(register.writer(0).get().await?.map(|found| found.value).unwrap_or_default())
}

/// Adds the rows that a job has published up to a batch. Panics on duplicates.
fn add_rows(rows: &mut Rows, job: &Job, up_to: u64) {
    for file in published_files(&job.sink.path).unwrap() {
        let folder = file.parent().unwrap().file_name().unwrap().to_str().unwrap();
        if folder.strip_prefix("batch=").unwrap().parse::<u64>().unwrap() > up_to {
            continue;
        }
        for record in csv::Reader::from_path(&file).unwrap().records() {
            let record = record.unwrap();
            let number = |index: usize| record[index].parse::<i64>().unwrap();
            let key = (record[0].to_owned(), record[2].to_owned());
            assert_eq!(rows.insert(key, (number(3), number(4))), None, "{record:?} twice");
        }
    }
}

fn expected() -> Rows {
    let mut rows = Rows::new();
    for n in 0..RECORDS {
        let window = format_rfc3339_ms(n * 3 / 100 * 100);
        let row = rows.entry((window, format!("k{}", n % 3))).or_default();
        *row = (row.0 + 1, row.1 + n);
    }
    rows
}

#[tokio::test]
async fn a_job_starts_from_the_savepoint_of_a_running_job() {
    let world = World::new();
    let (endless, register) =
        (world.job(&[("source.finite", Value::Boolean(false))]), MemoryRegister::default());
    let taking = async {
        let batch = async || {
            let register: serde_json::Value =
                serde_json::from_slice(&read(&register).await.unwrap()).unwrap_or_default();
            register["committed"]["batch"].as_u64().unwrap_or_default()
        };
        while batch().await < 5 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        world.take(&endless, &register, PATIENCE).await.unwrap()
    };
    let taken = tokio::select! {
        end = run(&endless, &register, Orders::default(), NEVER) => panic!("{end:?}"),
        taken = taking => taken,
    };
    let (second, batch) = (world.second(), taken.committed.batch);
    let end = run(&second, &MemoryRegister::default(), from(world.savepoint()), NEVER).await.unwrap();
    assert_eq!((end.totals.records, end.totals.dropped_late, end.finished), (600, 0, true));
    let mut rows = Rows::new();
    add_rows(&mut rows, &world.job(&[]), batch);
    add_rows(&mut rows, &second, u64::MAX);
    assert_eq!(rows, expected(), "the first job's output up to batch {batch}, plus the second's");

    // The first job is unaffected.
    run(&world.job(&[]), &register, Orders::default(), NEVER).await.unwrap();
    let mut rows = Rows::new();
    add_rows(&mut rows, &world.job(&[]), u64::MAX);
    assert_eq!(rows, expected());
}

#[tokio::test]
async fn a_savepoint_requires_published_output() {
    let world = World::new();
    let (job, register) = (world.job(&[]), MemoryRegister::default());
    assert!(matches!(world.take(&job, &register, PATIENCE).await, Err(SavepointError::Nothing)));
    // The fourth batch closes the first window, and its driver dies before publishing it.
    run(&job, &register, Orders::default(), StopAt(Point::Committed, 4)).await.unwrap_err();
    let mut rows = Rows::new();
    add_rows(&mut rows, &job, u64::MAX);
    assert!(rows.is_empty(), "{rows:?}");
    let error = world.take(&job, &register, Duration::ZERO).await.unwrap_err();
    assert!(matches!(error, SavepointError::NotPublished { batch: 4 }), "{error}");
    assert!(
        error.to_string().starts_with("the output of batch 4 is not confirmed"),
        "a dead driver may have published it: {error}"
    );
    let left = fs::read_dir(world.savepoint().parent().unwrap()).unwrap().count();
    assert_eq!(left, 0, "nothing is left of the attempt");

    let rested = run(&job, &register, rests(), NEVER).await.unwrap();
    assert_eq!((rested.committed.batch, rested.published), (4, true));
    world.take(&job, &register, Duration::ZERO).await.unwrap();
    let error = world.take(&job, &register, Duration::ZERO).await.unwrap_err();
    assert!(matches!(error, SavepointError::Occupied(_)), "{error}");
    let second = world.second();
    run(&second, &MemoryRegister::default(), from(world.savepoint()), NEVER).await.unwrap();
    add_rows(&mut rows, &job, u64::MAX);
    add_rows(&mut rows, &second, u64::MAX);
    assert_eq!(rows, expected());

    run(&job, &register, Orders::default(), NEVER).await.unwrap();
    fs::remove_dir_all(world.savepoint()).unwrap();
    let error = world.take(&job, &register, PATIENCE).await.unwrap_err();
    assert!(matches!(error, SavepointError::Finished), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_jobs_fill_one_table_once() {
    let Some(server) = Server::start().await else { return };
    let (world, register) = (World::new(), MemoryRegister::default());
    let mut sink = toml::toml! { kind = "postgres" table = "rows" create = true };
    sink.insert("url".to_owned(), text(&server.url()));
    let sink = ("sink", Value::Table(sink));
    let first = world.job(std::slice::from_ref(&sink));
    let second = world.job(&[sink, ("name", text("second")), ("checkpoint.path", text("state-second"))]);
    run(&first, &register, Orders::default(), StopAt(Point::Committed, 4)).await.unwrap_err();
    run(&first, &register, rests(), NEVER).await.unwrap();
    world.take(&first, &register, Duration::ZERO).await.unwrap();
    run(&second, &MemoryRegister::default(), from(world.savepoint()), NEVER).await.unwrap();
    let sums = "SELECT count(*), sum(\"count\"), sum(\"sum\") FROM rows";
    let windows = expected().len().to_string();
    assert_eq!(Server::query(&server.url(), sums).await, [[windows.as_str(), "600", "179700"]]);
}

#[tokio::test]
async fn a_driver_crash_during_restore_is_harmless() {
    let world = World::new();
    let first = world.rested().await;
    let (second, register, orders) = (world.second(), MemoryRegister::default(), from(world.savepoint()));
    // A driver that died before writing the register has left copies behind.
    let left = second.checkpoint.path.join("state/b0000000000-g000001-savepoint-0");
    fs::create_dir_all(left.parent().unwrap()).unwrap();
    fs::write(&left, "").unwrap();
    run(&second, &register, orders.clone(), StopAt(Point::Claimed, 0)).await.unwrap_err();
    // The savepoint is no longer needed.
    fs::remove_dir_all(world.savepoint()).unwrap();
    run(&second, &register, orders.clone(), StopAt(Point::Published, 5)).await.unwrap_err();
    assert!(!left.exists(), "it was swept");
    assert_eq!(run(&second, &register, orders.clone(), NEVER).await.unwrap().totals.records, 600);
    let error = run(&world.job(&[]), &first, orders, NEVER).await.unwrap_err();
    assert!(matches!(error, EngineError::Savepoint(SavepointError::HasPosition(_))), "{error}");
}

#[tokio::test]
async fn an_incompatible_job_is_rejected_with_the_differing_keys() {
    let world = World::new();
    world.rested().await;
    let savepoint = Savepoint::open(&world.savepoint()).unwrap();
    savepoint.check(&world.second()).unwrap();
    let own = |more: &[(&str, Value)]| {
        let own = ["name", "sink.path", "checkpoint.path"].map(|key| (key, text("other")));
        world.job(&[&own[..], more].concat())
    };
    let null_values = Value::Array(vec![text("NA")]);
    let other = own(&[("window.size", text("50ms")), ("source.null_values", null_values)]);
    let error = savepoint.check(&other).unwrap_err().to_string();
    assert!(error.ends_with("differ in `source.null_values`, `window`"), "{error}");
    let refused = run(&other, &MemoryRegister::default(), from(world.savepoint()), NEVER).await.unwrap_err();
    assert!(refused.is_final() && refused.to_string().contains(&error), "{refused}");
    let (second, folder) = (world.second(), world.savepoint());
    let mut spec = driver_spec(&second).unwrap();
    assert!(begin_from(&mut spec, &other, &folder).is_err());
    begin_from(&mut spec, &second, &folder).unwrap();
    assert_eq!(environment::get(&spec.command.unwrap(), environment::SAVEPOINT), folder.to_str());
    savepoint.check(&own(&[("slots", Value::Integer(1)), ("batch.max_records", Value::Integer(7))])).unwrap();

    for (key, used) in [("sink.path", "out"), ("checkpoint.path", "state")] {
        let error = savepoint.check(&own(&[(key, text(used))])).unwrap_err();
        let used = world.folder.path().join(used);
        assert!(matches!(&error, SavepointError::Used(folder) if folder.starts_with(&used)), "{error}");
    }
}

#[tokio::test]
async fn corrupt_or_invalid_savepoints_are_rejected() {
    let world = World::new();
    world.rested().await;
    let folder = world.savepoint();
    let refused = || Savepoint::open(&folder).unwrap_err().to_string();
    let state = fs::read_dir(folder.join("state")).unwrap().next().unwrap().unwrap().path();
    let whole = fs::read(&state).unwrap();
    let mut damaged = whole.clone();
    damaged[10] ^= 1;
    fs::write(&state, damaged).unwrap();
    assert!(refused().contains("SHA-256") && refused().contains(state.to_str().unwrap()), "{}", refused());
    fs::remove_file(&state).unwrap();
    assert!(refused().contains(state.to_str().unwrap()), "{}", refused());
    fs::write(&state, whole).unwrap();
    Savepoint::open(&folder).unwrap();

    let file = folder.join("savepoint.json");
    let whole = fs::read_to_string(&file).unwrap();
    for (text, expected) in [
        (whole.replacen("\"batch\":7", "\"batch\":8", 1), "SHA-256"),
        (whole.replacen("\"format\":2", "\"format\":9", 1), "format 9"),
        ("{}".to_owned(), "is not a valid savepoint"),
    ] {
        assert_ne!(text, whole);
        fs::write(&file, text).unwrap();
        assert!(refused().contains(expected), "{}", refused());
    }
    fs::remove_file(&file).unwrap();
    assert!(refused().contains("savepoint.json: No such file"), "{}", refused());
}

#[tokio::test]
async fn state_moves_from_a_bucket_to_a_bucket_which_keeps_dead_letters_and_is_swept() {
    let Some(server) = Minio::start(false) else { return };
    let (world, register) = (World::new(), MemoryRegister::default());
    fs::write(world.folder.path().join("in/0.csv"), "n,k,t\nnone,k,0\n").unwrap();
    let first = server.keep(&world.job(&[("source.on_bad_record", text("dead_letter"))]));
    for stop in [StopAt(Point::BeforeCommit, 1), StopAt(Point::Published, 50)] {
        assert!(matches!(
            run(&first, &register, Orders::default(), stop).await,
            Err(EngineError::Stopped(_))
        ));
    }
    let letters = first.checkpoint.dead_letter_folder();
    let [name] = &letters.names().unwrap()[..] else { panic!("one file, however often its slot has run") };
    assert!(std::io::read_to_string(letters.open(name).unwrap()).unwrap().contains("none,k,0"));
    run(&first, &register, rests(), NEVER).await.unwrap();
    let taken = world.take(&first, &register, Duration::ZERO).await.unwrap();
    assert_ne!(taken.committed.state.files().count(), 0);
    let used = Savepoint::open(&world.savepoint()).unwrap().check(&first).unwrap_err();
    assert!(used.to_string().starts_with("s3://streams/jobs/t/state contains files"), "{used}");

    let second = server.keep(&world.second());
    run(&second, &MemoryRegister::default(), from(world.savepoint()), NEVER).await.unwrap();
    let mut rows = Rows::new();
    add_rows(&mut rows, &first, u64::MAX);
    add_rows(&mut rows, &second, u64::MAX);
    assert_eq!(rows, expected());
    assert_eq!(second.checkpoint.state_folder().names().unwrap(), [""; 0]);
    assert!(!second.checkpoint.path.exists(), "a bucket URI was used as a local path");
}

#[tokio::test]
async fn a_job_reports_directories_that_are_in_use_or_lack_its_state() {
    let world = World::new();
    let (register, other) = (world.rested().await, MemoryRegister::default());
    let copied = world.job(&[("name", text("copied")), ("sink.path", text("out-copied"))]);
    let mistyped = world.job(&[("checkpoint.path", text("stat"))]);
    let same_sink = world.job(&[("name", text("beside")), ("checkpoint.path", text("state-beside"))]);
    let same_name = world.job(&[("sink.path", text("out-elsewhere"))]);
    let paths = [("source.path", "nope"), ("sink.path", "out-nope"), ("checkpoint.path", "state-nope")];
    let no_input = world.job(&paths.map(|(key, path)| (key, text(path))));
    let [beside, elsewhere, fresh] = [(); 3].map(|()| MemoryRegister::default());
    for (job, register, words) in [
        (copied, &other, "already used by job `t`"),
        (mistyped, &register, "/stat/state/b"),
        (same_sink, &beside, "contains files from batches"),
        (same_name, &elsewhere, "/state contains files from batches"),
        (no_input, &fresh, "/nope does not exist"),
    ] {
        let error = run(&job, register, Orders::default(), NEVER).await.unwrap_err();
        assert!(error.is_final(), "{error}");
        let said: serde_json::Value = serde_json::from_slice(&read(register).await.unwrap()).unwrap();
        assert!(said["trouble"].as_str().is_some_and(|trouble| trouble.contains(words)), "{said}");
    }
    run(&world.job(&[]), &register, Orders::default(), NEVER).await.unwrap();
    let mut rows = Rows::new();
    add_rows(&mut rows, &world.job(&[]), u64::MAX);
    assert_eq!(rows, expected());
}
