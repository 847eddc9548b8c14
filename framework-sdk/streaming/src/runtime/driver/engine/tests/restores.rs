//! Tests of jobs that resume from a backup of the masters, or with a damaged file.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tepui_testkit::scale;

use crate::language::job::{Job, edit};
use crate::runtime::driver::{EngineError, Point, Probe, Stopped};
use crate::runtime::environment::DriverOptions;
use crate::runtime::savepoint;
use crate::storage::Disk;
use crate::storage::backends::cluster::memory::MemoryStore;
use crate::storage::dead_letters::DeadLetterDirectory;
use crate::storage::register::{Register, RegisterStore};
use crate::testing::{Broker, Minio, Postgres, seeds};
use crate::tools::local::{MemoryRegister, published_files, run_with_options};

const RECORDS: u64 = 50;
const ROLLED: &str = "sink = { kind = 'files', path = 'out', partition_by = ['k'] }";
const BY_BATCH: &str = "sink = { kind = 'files', path = 'out' }";

#[derive(Clone)]
struct StopAt(Point, u64);

impl Probe for StopAt {
    async fn reach(&self, point: Point, batch: u64) -> Result<(), Stopped> {
        if point == self.0 && batch == self.1 { Err(Stopped(point)) } else { Ok(()) }
    }
}

/// What the masters keep of a job.
#[derive(Default)]
struct Masters {
    register: MemoryRegister,
    store: MemoryStore,
}

impl Masters {
    fn back_up(&self) -> Self {
        Self { register: self.register.back_up(), store: self.store.back_up() }
    }

    async fn run(&self, job: &Job, stop: StopAt, options: DriverOptions) -> Result<Register, EngineError> {
        let job = if job.checkpoint.is_in_cluster() { self.store.keep(job) } else { job.clone() };
        run_with_options(&job, &self.register, self.register.next_generation(), stop, Disk::VOLATILE, options)
            .await
    }

    async fn run_to(&self, job: &Job, point: Point, batch: u64) {
        let result = self.run(job, StopAt(point, batch), DriverOptions::default()).await;
        assert!(matches!(result, Err(EngineError::Stopped(_))), "{result:?}");
    }

    async fn finish(&self, job: &Job, options: DriverOptions) -> Result<Register, EngineError> {
        let finite =
            Job::from_toml_str(&edit(job.as_toml(), &[("source.finite", true.into())]).unwrap()).unwrap();
        self.run(&finite, StopAt(Point::Published, u64::MAX), options).await
    }

    /// Checks that the job stops, even with a request from the former cluster, and follows the error's advice.
    async fn finish_with_realignment(&self, job: &Job) {
        let request =
            |generation| DriverOptions { realignment: Some(generation), ..DriverOptions::default() };
        let error = self.finish(job, request(1)).await.unwrap_err();
        assert!(error.is_final() && error.to_string().contains("`tepui stream realign a`"), "{error}");

        let register = self.finish(job, request(self.register.next_generation())).await.unwrap();
        assert_eq!(register.totals.records, RECORDS);
    }

    async fn read_register(&self) -> serde_json::Value {
        serde_json::from_slice(&self.register.writer(0).get().await.unwrap().unwrap().value).unwrap()
    }
}

/// Returns an endless job whose input makes five batches. Its last column counts the records.
fn create_job(dir: &Path, settings: &str) -> Job {
    let lines: String = (0..RECORDS).map(|n| format!("k{},{n}\n", n % 2)).collect();
    fs::create_dir(dir.join("in")).unwrap();
    fs::write(dir.join("in/a.csv"), format!("k,n\n{lines}")).unwrap();

    let text = format!(
        "name = 'a'\nslots = 2\nbackpressure.enabled = false\nbatch = {{ interval_ms = 10, max_records = 10 }}\n\
         source = {{ kind = 'files', path = 'in', columns = [{{ name = 'k' }}, {{ name = 'n', type = 'int' }}] }}\n\
         {settings}"
    );
    Job::from_toml_str(&text).unwrap().with_base(dir).unwrap()
}

/// Runs a job to its end, and returns the backup that was taken in its second batch.
async fn run_past_backup(job: &Job, point: Point) -> Masters {
    let masters = Masters::default();
    masters.run_to(job, point, 2).await;
    let backup = masters.back_up();
    masters.finish(job, DriverOptions::default()).await.unwrap();
    backup
}

fn assert_each_row_once(sink: &Path, context: &str) {
    let mut numbers: Vec<u64> = Vec::new();
    for file in published_files(sink).unwrap() {
        for line in fs::read_to_string(&file).unwrap().lines().skip(1) {
            let number: u64 = line.rsplit(',').next().unwrap().parse().unwrap();
            let key = format!("k{}", number % 2);
            assert!(
                line.starts_with(&key) || file.parent().unwrap().ends_with(format!("k={key}")),
                "{context}"
            );
            numbers.push(number);
        }
    }
    numbers.sort_unstable();
    assert_eq!(numbers, Vec::from_iter(0..RECORDS), "{context}");
}

fn list_files(path: &Path) -> Vec<PathBuf> {
    if !path.is_dir() {
        return vec![path.to_owned()];
    }
    let mut files: Vec<_> =
        fs::read_dir(path).unwrap().flat_map(|entry| list_files(&entry.unwrap().path())).collect();
    files.sort();
    files
}

/// Flips a bit in, truncates or removes one file under `dir`. Consecutive seeds cover each file in each way.
fn damage(dir: &Path, seed: u64) -> PathBuf {
    let mut files = list_files(dir);
    files.retain(|file| file.metadata().unwrap().len() > 0);
    let file = files.swap_remove(seed as usize / 3 % files.len());

    let mut random = StdRng::seed_from_u64(seed);
    let mut content = fs::read(&file).unwrap();
    let offset = random.random_range(0..content.len());
    match seed % 3 {
        0 => {
            content[offset] ^= 1_u8 << random.random_range(0..8_u8);
            fs::write(&file, content).unwrap();
        }
        1 => fs::write(&file, &content[..offset]).unwrap(),
        _ => fs::remove_file(&file).unwrap(),
    }
    file
}

#[tokio::test]
async fn a_file_sink_is_exact_after_a_backup_at_any_step_and_keeps_the_later_files() {
    let closing = ROLLED.replace("['k']", "['k'], max_open_partitions = 1");
    for sink in [ROLLED, closing.as_str(), BY_BATCH] {
        for point in [Point::BeforeCommit, Point::Committed, Point::Published] {
            let dir = tempfile::tempdir().unwrap();
            let job = create_job(dir.path(), sink);
            run_past_backup(&job, point).await.finish_with_realignment(&job).await;

            assert_each_row_once(&job.sink.path, &format!("{sink} at {point:?}"));
            let kept = list_files(&job.sink.path.join(".superseded"));
            assert!(kept.iter().any(|file| fs::read_to_string(file).unwrap().ends_with("49\n")));
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sink_in_s3_is_exact_after_a_backup() {
    let Some(server) = Minio::start(false) else { return };
    for (prefix, sink) in [("rolled", ROLLED), ("batches", BY_BATCH)] {
        let dir = tempfile::tempdir().unwrap();
        let job = server.redirect(&create_job(dir.path(), sink), "sink", prefix);
        run_past_backup(&job, Point::Committed).await.finish_with_realignment(&job).await;

        server.download_output(prefix, &dir.path().join("out"));
        assert_each_row_once(&dir.path().join("out"), sink);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_topic_gets_only_the_rows_since_the_backup_again() {
    let broker = Broker::fake().await;
    broker.create_topic("rows", 1).await;
    let dir = tempfile::tempdir().unwrap();
    let job = create_job(
        dir.path(),
        &format!("sink = {{ kind = 'kafka', brokers = '{}', topic = 'rows' }}", broker.servers()),
    );
    let backup = run_past_backup(&job, Point::Committed).await;
    backup.finish_with_realignment(&job).await;
    assert!(backup.read_register().await.to_string().contains("sink_realigned"));

    let rows = broker.committed(&["rows".to_owned()]).await;
    assert_eq!(rows.len() as u64, RECORDS + 30);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_database_from_before_at_or_after_the_backup_continues() {
    let Some(server) = Postgres::start().await else { return };
    let url = server.url();
    let dir = tempfile::tempdir().unwrap();
    let job = create_job(
        dir.path(),
        &format!("sink = {{ kind = 'postgres', url = '{url}', table = 'rows', create = true }}"),
    );
    let backup = run_past_backup(&job, Point::Committed).await;

    // The last batch of the database's copy, and the rows in the end.
    for (batch, rows) in [(4, "70"), (2, "50"), (1, "50"), (0, "40")] {
        let roll_back = format!(
            "DELETE FROM rows WHERE n >= {batch} * 10; UPDATE tepui_stream_commit SET batch = {batch}"
        );
        Postgres::query(&url, &roll_back).await;

        let restored = backup.back_up();
        if rows == "50" {
            restored.finish(&job, DriverOptions::default()).await.unwrap();
        } else {
            restored.finish_with_realignment(&job).await;
        }
        assert_eq!(Postgres::query(&url, "SELECT count(*) FROM rows").await, [[rows]], "batch {batch}");
    }
}

#[tokio::test]
async fn a_backup_from_before_the_first_batch_resumes_twice_and_no_later_file_is_lost() {
    for sink in [ROLLED, BY_BATCH] {
        let dir = tempfile::tempdir().unwrap();
        let job = create_job(dir.path(), sink);
        let masters = Masters::default();
        masters.run_to(&job, Point::Recovered, 0).await;
        let backups = [masters.back_up(), masters.back_up()];
        masters.finish(&job, DriverOptions::default()).await.unwrap();

        let files = published_files(&job.sink.path).unwrap().len();
        for backup in backups {
            backup.finish_with_realignment(&job).await;
            assert_each_row_once(&job.sink.path, sink);
        }
        assert_eq!(list_files(&job.sink.path.join(".superseded")).len(), 2 * files);
    }
}

#[tokio::test]
async fn later_files_that_a_reader_has_taken_stop_the_job_and_become_a_problem() {
    for taken in 0..=2 {
        let dir = tempfile::tempdir().unwrap();
        let job = create_job(dir.path(), ROLLED);
        let backup = run_past_backup(&job, Point::Published).await;
        for file in &published_files(&job.sink.path).unwrap()[..taken] {
            fs::remove_file(file).unwrap();
        }

        backup.finish_with_realignment(&job).await;
        assert_each_row_once(&job.sink.path, "after the realignment");
        let register = backup.read_register().await.to_string();
        assert_eq!(register.contains(&format!("repeat the rows of {taken} file")), taken > 0, "{register}");
    }
}

#[tokio::test]
async fn a_job_that_cannot_resume_leaves_its_sink_alone() {
    let dir = tempfile::tempdir().unwrap();
    let job = create_job(dir.path(), &format!("{ROLLED}\ncheckpoint.max_waiting_size = 0"));
    let backup = run_past_backup(&job, Point::Published).await;

    let options =
        DriverOptions { realignment: Some(backup.register.next_generation()), ..DriverOptions::default() };
    let error = backup.finish(&job, options).await.unwrap_err();
    assert!(error.to_string().contains("was not realigned"), "{error}");
    assert_each_row_once(&job.sink.path, "after the refusal");
}

#[tokio::test]
async fn a_full_store_delays_the_copies_of_waiting_rows_and_no_commit() {
    let dir = tempfile::tempdir().unwrap();
    let job = create_job(dir.path(), ROLLED);
    let masters = Masters::default();
    for (batch, is_full) in [(1, false), (2, true), (3, false)] {
        masters.store.set_full(is_full);
        masters.run_to(&job, Point::Published, batch).await;
        assert_eq!(masters.read_register().await["waiting_output"]["is_copied"] == true, !is_full);
    }
}

#[tokio::test]
async fn damage_sweep_repairs_waiting_rows() {
    for seed in seeds(scale(9, 300)) {
        let dir = tempfile::tempdir().unwrap();
        let job = create_job(dir.path(), ROLLED);
        let masters = Masters::default();
        masters.run_to(&job, Point::Published, 1).await;

        let file = damage(&job.staging_dir().path, seed);
        masters.finish(&job, DriverOptions::default()).await.unwrap();
        assert_each_row_once(&job.sink.path, &format!("seed {seed}, {}", file.display()));
    }
}

#[tokio::test]
async fn damage_sweep_of_files_without_a_copy_stops_the_job_or_changes_nothing() {
    let state = "checkpoint.shards = 1\ndeduplicate = { keys = ['n'], within = '1h' }";
    let closing = ROLLED.replace("['k']", "['k'], max_open_partitions = 1");
    let kinds = [
        ("state/state", format!("{BY_BATCH}\n{state}")),
        ("out/.staging", BY_BATCH.to_owned()),
        ("out/.staging", closing),
        ("savepoint", format!("{ROLLED}\n{state}")),
    ];

    for (place, settings) in kinds {
        let mut stops = 0;
        for seed in seeds(scale(15, 300)) {
            let dir = tempfile::tempdir().unwrap();
            let mut job = create_job(dir.path(), &format!("{settings}\ncheckpoint.path = 'state'"));
            let masters = Masters::default();
            masters.run_to(&job, Point::Committed, 1).await;

            let mut options = DriverOptions::default();
            if place == "savepoint" {
                options.savepoint = Some(dir.path().join(place));
                job = move_checkpoint(&masters, &job, &dir.path().join(place)).await;
            }

            let file = damage(&dir.path().join(place), seed);
            let context = format!("seed {seed}, {}", file.display());
            match masters.finish(&job, options).await {
                Ok(_) => assert_each_row_once(&job.sink.path, &context),
                Err(error) => {
                    assert!(error.to_string().contains(dir.path().to_str().unwrap()), "{context}: {error}");
                    stops += 1;
                }
            }
        }
        assert!(stops > 0, "{place}");
    }
}

#[tokio::test]
async fn damage_sweep_of_dead_letters_in_a_directory_names_the_file() {
    for seed in seeds(scale(6, 120)) {
        let dir = tempfile::tempdir().unwrap();
        let job = create_job(dir.path(), &format!("{BY_BATCH}\ncheckpoint.path = 'state'"));
        let text = edit(job.as_toml(), &[("source.on_bad_record", "dead_letter".into())]).unwrap();
        let job = Job::from_toml_str(&text).unwrap();
        fs::write(dir.path().join("in/a.csv"), format!("k,n\n{}", "k,1\nk,x\n".repeat(10))).unwrap();
        Masters::default().finish(&job, DriverOptions::default()).await.unwrap();

        let letters = DeadLetterDirectory::of(&job);
        let damaged = damage(&job.checkpoint.dead_letter_dir().path, seed);
        let checksums = letters.list_checksums().unwrap();
        let errors = checksums.iter().filter_map(|(name, checksums)| letters.read(name, checksums).err());
        let errors = Vec::from_iter(errors.map(|error| error.to_string()));
        assert!(checksums.len() > 1 && errors.len() == 1, "seed {seed}: {errors:?}");
        assert!(errors[0].contains(damaged.to_str().unwrap()), "seed {seed}: {errors:?}");

        if errors[0].contains("move it away") {
            fs::rename(job.checkpoint.dead_letter_dir().path.join(&damaged), dir.path().join("moved"))
                .unwrap();
        }
        let names = job.checkpoint.dead_letter_dir().list().unwrap();
        assert_eq!(names.len(), checksums.len() - 1);
        assert!(names.iter().all(|name| letters.read(name, &checksums[name]).is_ok()), "seed {seed}");

        letters.remove(|_| true).unwrap();
        assert!(letters.list_checksums().unwrap().is_empty());
    }
}

/// Takes a savepoint, and returns the job with another checkpoint directory.
async fn move_checkpoint(masters: &Masters, job: &Job, dir: &Path) -> Job {
    let mut stored = masters.read_register().await;
    stored["published"] = true.into();
    savepoint::take(job, dir, Duration::ZERO, async || Ok(stored.to_string().into_bytes())).await.unwrap();

    let moved = dir.with_file_name("moved").display().to_string();
    Job::from_toml_str(&edit(job.as_toml(), &[("checkpoint.path", moved.into())]).unwrap()).unwrap()
}
