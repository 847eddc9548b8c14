//! Crash tests: drivers die or pause at named points, successors take over, and stale drivers wake up and continue.
//!
//! Each seed is one run over its own numbered records: from files to files, to a PostgreSQL table or to a register, or
//! from one Kafka topic to another. The final recount reads only the input and the published output.
//!
//! The negative controls disable the protections. For files these are the register's fencing and the sink's no-replace
//! rule (which alone stops most stale drivers); for tables and topics, the commit markers. Both the recount and
//! `recount.py` must then find errors.

mod backlog;
mod bounded_topic;
mod chains;
mod changes;
mod cluster;
mod final_rows;
mod live;
mod mirror;
mod objects;
mod python;
mod schemas;
mod sinks;
mod stale_publisher;
mod stateful;
mod tables;
mod timing;
mod unnest;
mod updates;
mod watermark;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};

use krafka::Record;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tepui_testkit::{EACH_ONCE, Prerequisite, recount_lines, require, scale};
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinSet;

use crate::language::job::{Job, Window};
use crate::operators::tests::reference;
use crate::runtime::driver::{EngineError, Point, Probe, Stopped};
use crate::storage::Disk;
use crate::storage::backends::cluster::memory::MemoryStore;
use crate::storage::register::{RegisterStore, TABLE_KEY};
use crate::testing::{Apache, Broker, Minio, Postgres as Server, seeds};
use crate::tools::local::{MemoryRegister, published_files, run_generation};

const MAX_GENERATIONS: u32 = 12;

/// The fault injected into one generation.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    None,
    /// Dies the n-th time it reaches the point.
    Crash(Point, u32),
    /// Pauses there until it is woken, and then continues as if nothing had happened.
    Pause(Point, u32),
}

#[derive(Clone)]
struct ChaosProbe {
    fault: Fault,
    remaining: Arc<AtomicU32>,
    paused: mpsc::UnboundedSender<()>,
    resume: Arc<Notify>,
}

impl Probe for ChaosProbe {
    async fn reach(&self, point: Point, _: u64) -> Result<(), Stopped> {
        let due = |at: Point| at == point && self.remaining.fetch_sub(1, Ordering::Relaxed) == 1;
        match self.fault {
            Fault::Crash(at, _) if due(at) => return Err(Stopped(point)),
            Fault::Pause(at, _) if due(at) => {
                let _ = self.paused.send(());
                self.resume.notified().await;
            }
            _ => {}
        }
        Ok(())
    }
}

/// The sink of a seed. With Kafka it is also the source.
#[derive(Clone)]
enum SinkKind {
    Files,
    Register,
    Postgres(String),
    Kafka(Arc<Broker>),
}

/// The environment of a seed, and which protections are enabled.
#[derive(Clone)]
struct Scenario {
    sink_kind: SinkKind,
    fenced: bool,
    disk: Disk,
    /// If set, state is stored here instead of in a directory.
    bucket: Option<Arc<Minio>>,
    is_in_cluster: bool,
}

impl Scenario {
    fn new(sink_kind: SinkKind) -> Self {
        Self { sink_kind, fenced: true, disk: Disk::WITH_SMALL_PARTS, bucket: None, is_in_cluster: false }
    }
}

/// The input of one seed, from which the expected output is computed.
struct TestInput {
    seed: u64,
    aggregate: bool,
    records: Vec<(u64, u8, i64, i64)>,
}

impl TestInput {
    fn write(seed: u64, rng: &mut SmallRng, dir: &Path, sink_kind: &SinkKind) -> Self {
        // A register holds 64 KiB.
        let max_records = if matches!(sink_kind, SinkKind::Register) { 20 } else { 70 };
        std::fs::create_dir_all(dir).unwrap();
        let (mut records, mut time) = (Vec::new(), 0);
        for file in 0..rng.random_range(2..6) {
            let mut text = String::from("time,seq,key,amount\n");
            for _ in 0..rng.random_range(0..max_records) {
                time += rng.random_range(0..40);
                let record = (records.len() as u64, rng.random_range(0..4), rng.random_range(-9..99), time);
                text.push_str(&format!("{},{},k{},{}\n", record.3, record.0, record.1, record.2));
                records.push(record);
            }
            std::fs::write(dir.join(format!("f{file}.csv")), text).unwrap();
        }
        Self { seed, aggregate: rng.random_bool(0.6), records }
    }

    /// Writes the records to a topic's partitions in transactions, some of which are aborted and repeated.
    async fn produce(&self, rng: &mut SmallRng, broker: &Broker) {
        let topic = format!("in-{}", self.seed);
        let partitions = rng.random_range(1..4);
        broker.create_topic(&topic, partitions).await;
        broker.create_topic(&format!("out-{}", self.seed), 2).await;
        let kafka = broker.connect().await;
        let producer = kafka.producer().build_transactional(format!("writer-{}", self.seed)).await.unwrap();
        for records in self.records.chunks(rng.random_range(1..60)) {
            for commits in if rng.random_bool(0.3) { vec![false, true] } else { vec![true] } {
                producer.begin().unwrap();
                for (seq, key, amount, time) in records {
                    let value = format!(r#"{{"time":{time},"seq":{seq},"key":"k{key}","amount":{amount}}}"#);
                    let partition = i32::try_from(seq % u64::try_from(partitions).unwrap()).unwrap();
                    let _ = producer.send(Record::new(&topic, value).partition(partition)).await.unwrap();
                }
                if commits { producer.commit().await.unwrap() } else { producer.abort().await.unwrap() }
            }
        }
        producer.close().await.unwrap();
    }

    fn job(&self, rng: &mut SmallRng, root: &Path, scenario: &Scenario) -> Job {
        let files = format!("kind = 'files'\npath = '{}/in'", root.display());
        let (source, sink) = match &scenario.sink_kind {
            SinkKind::Files => (files, format!("kind = 'files'\npath = '{}/out'", root.display())),
            SinkKind::Register => {
                let key = if self.aggregate { "'window_start', 'key'" } else { "'seq'" };
                (files, format!("kind = 'register'\nkey = [{key}]"))
            }
            SinkKind::Postgres(url) => {
                let table = format!("table = 'chaos_{}'\ncreate = true", self.seed);
                (files, format!("kind = 'postgres'\nurl = '{url}'\n{table}"))
            }
            SinkKind::Kafka(broker) => {
                let of = |topic: &str| {
                    let brokers = broker.servers();
                    format!("kind = 'kafka'\nbrokers = '{brokers}'\ntopic = '{topic}-{}'", self.seed)
                };
                (of("in"), of("out"))
            }
        };
        let pipeline = if self.aggregate {
            "[window]\nsize = '100ms'\n[aggregate]\nkeys = ['key']\n\
             values = [{ function = 'count', as = 'n' }, { function = 'sum', column = 'amount', as = 'sum' }]\n"
        } else {
            "[[operators]]\nproject = [{ column = 'seq' }, { column = 'amount' }]\n"
        };
        let text = format!(
            "name = 'chaos-{}'\nslots = {}\n[source]\n{source}\nfinite = true\n\
             columns = [{{ name = 'seq', type = 'int' }}, {{ name = 'key' }}, {{ name = 'amount', type = 'int' }}, \
             {{ name = 'time', type = 'int' }}]\n\
             event_time = {{ column = 'time', format = 'unix_ms', watermark_delay = '20ms' }}\n{pipeline}\
             [sink]\n{sink}\n[checkpoint]\npath = '{root}/state'\n\
             [batch]\ninterval_ms = 10\nmax_records = {}\n[backpressure]\nenabled = false\n",
            self.seed,
            rng.random_range(1..4),
            rng.random_range(4..25),
            root = root.display(),
        );
        let job = Job::from_toml_str(&text.replace("size = '100ms'", self.window().0)).unwrap();
        scenario.bucket.as_ref().map(|server| server.keep(&job)).unwrap_or(job)
    }

    /// Reads the published output directly from the sink.
    async fn output(&self, out: &Path, register: &MemoryRegister, scenario: &Scenario) -> Vec<Vec<String>> {
        let url = match &scenario.sink_kind {
            SinkKind::Postgres(url) => url,
            SinkKind::Kafka(broker) => {
                return self.rows(&broker.committed(&[format!("out-{}", self.seed)]).await);
            }
            SinkKind::Register => {
                let table = register.writer(0).read_note(TABLE_KEY).await.unwrap();
                let table: serde_json::Value = serde_json::from_slice(&table).unwrap_or_default();
                return self.rows(table["rows"].as_object().into_iter().flat_map(|rows| rows.values()));
            }
            SinkKind::Files => {
                let mut output = Vec::new();
                for file in published_files(out).unwrap() {
                    for record in csv::Reader::from_path(file).unwrap().records() {
                        output.push(record.unwrap().iter().map(str::to_owned).collect());
                    }
                }
                return output;
            }
        };
        let columns = if self.aggregate {
            "to_char(window_start AT TIME ZONE 'UTC', 'YYYY-MM-DD\"T\"HH24:MI:SS.MS\"Z\"'), '', key, n, sum"
        } else {
            "seq, amount"
        };
        let mut rows = Server::query(url, &format!("SELECT {columns} FROM chaos_{}", self.seed)).await;
        for row in &mut rows {
            row[0] = row[0].replace(".000Z", "Z");
        }
        rows
    }

    fn rows<'a>(&self, rows: impl IntoIterator<Item = &'a serde_json::Value>) -> Vec<Vec<String>> {
        let columns = if self.aggregate {
            ["window_start", "window_end", "key", "n", "sum"].as_slice()
        } else {
            ["seq", "amount"].as_slice()
        };
        let text =
            |value: &serde_json::Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        rows.into_iter().map(|row| columns.iter().map(|name| text(&row[*name])).collect()).collect()
    }

    /// Compares the output with the input and reports lost, duplicated or wrong rows.
    fn recount(&self, output: Vec<Vec<String>>) -> Result<(), String> {
        let mut seen: BTreeMap<(String, String), (i64, i64)> = BTreeMap::new();
        for record in output {
            let number = |index: usize| record[index].parse::<i64>().unwrap();
            let (key, value) = if self.aggregate {
                ((record[0].clone(), record[2].clone()), (number(3), number(4)))
            } else {
                ((String::new(), record[0].clone()), (1, number(1)))
            };
            if let Some(before) = seen.insert(key.clone(), value) {
                return Err(format!("{key:?} twice: {before:?} and {value:?}"));
            }
        }
        let mut expected: BTreeMap<(String, String), (i64, i64)> = BTreeMap::new();
        if self.aggregate {
            let records: Vec<_> = self.records.iter().map(|r| (r.1, r.3, r.2)).collect();
            for ((start, _, key), sums) in reference::window_sums(self.window().1, &records) {
                expected.insert((crate::language::time::format_rfc3339_ms(start), format!("k{key}")), sums);
            }
        } else {
            expected.extend(self.records.iter().map(|r| ((String::new(), r.0.to_string()), (1, r.2))));
        }
        if seen == expected {
            return Ok(());
        }
        let missing = expected.keys().filter(|key| !seen.contains_key(*key)).count();
        let wrong =
            expected.iter().filter(|(key, value)| seen.get(*key).is_some_and(|v| v != *value)).count();
        Err(format!("{missing} lost, {wrong} wrong, {} of {} rows", seen.len(), expected.len()))
    }

    /// Returns the window of an aggregating job, as job file text and as a value.
    fn window(&self) -> (&'static str, Window) {
        match self.records.len() % 3 {
            0 => ("size = '100ms'", Window::Tumbling { size_ms: 100, offset_ms: 0 }),
            1 => {
                let window = Window::Hopping { size_ms: 100, every_ms: 30, offset_ms: 0 };
                ("size = '100ms'\nevery = '30ms'", window)
            }
            _ => ("session_gap = '60ms'", Window::Session { session_gap_ms: 60 }),
        }
    }
}

#[derive(Default)]
struct SeedReport {
    generations: u32,
    pauses: u32,
    rejected: u64,
    errors: Vec<String>,
    recount: Option<String>,
    /// For a pass-through job: its output in the format of `recount.py`, and the number of input records.
    pass_through: Option<(Vec<String>, u64)>,
}

type Outcomes = Arc<Mutex<Vec<(u64, Result<(), EngineError>)>>>;

async fn run_seed(seed: u64, scenario: &Scenario) -> SeedReport {
    let mut rng = SmallRng::seed_from_u64(seed);
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path();
    let data = TestInput::write(seed, &mut rng, &root.join("in"), &scenario.sink_kind);
    if let SinkKind::Kafka(broker) = &scenario.sink_kind {
        data.produce(&mut rng, broker).await;
    }
    let (register, mut report) =
        run_with_faults(&mut rng, scenario, |rng| data.job(rng, root, scenario)).await;
    let output = data.output(&root.join("out"), &register, scenario).await;
    let line = |row: &Vec<String>| format!("0,{}", row[0].parse::<u64>().unwrap() + 1);
    report.pass_through =
        (!data.aggregate).then(|| (output.iter().map(line).collect(), data.records.len() as u64));
    report.recount = data.recount(output).err();
    report
}

/// Runs generations with random faults until the job has finished and all stale drivers have exited.
async fn run_with_faults(
    rng: &mut SmallRng,
    scenario: &Scenario,
    build_job: impl Fn(&mut SmallRng) -> Job,
) -> (MemoryRegister, SeedReport) {
    run_observed_with_faults(rng, scenario, move |rng, _| build_job(rng)).await
}

/// Like [`run_with_faults`], but `build_job` also gets the register as the last generation left it.
async fn run_observed_with_faults(
    rng: &mut SmallRng,
    scenario: &Scenario,
    build_job: impl Fn(&mut SmallRng, &MemoryRegister) -> Job,
) -> (MemoryRegister, SeedReport) {
    let register = if scenario.fenced { MemoryRegister::default() } else { MemoryRegister::without_fence() };
    let (mut tasks, outcomes) = (JoinSet::new(), Outcomes::default());
    let mut stale_drivers: Vec<(u64, Arc<Notify>)> = Vec::new();
    let mut report = SeedReport::default();
    let cluster = MemoryStore::default();
    loop {
        report.generations += 1;
        let generation = register.next_generation();
        let point = Point::ALL[rng.random_range(0..Point::ALL.len())];
        let fault = match rng.random_range(0..10) {
            _ if report.generations >= MAX_GENERATIONS => Fault::None,
            0..4 => Fault::Crash(point, rng.random_range(1..4)),
            4..9 => Fault::Pause(point, rng.random_range(1..4)),
            _ => Fault::None,
        };
        let count = match fault {
            Fault::None => 0,
            Fault::Crash(_, count) | Fault::Pause(_, count) => count,
        };
        let (paused, mut on_pause) = mpsc::unbounded_channel();
        let resume = Arc::new(Notify::new());
        let probe =
            ChaosProbe { fault, remaining: Arc::new(AtomicU32::new(count)), paused, resume: resume.clone() };
        let (job, writer) = (build_job(rng, &register), register.clone());
        let job = if scenario.is_in_cluster { cluster.keep(&job) } else { job };
        let all_outcomes = outcomes.clone();
        let mut disk = scenario.disk;
        disk.inlines_rows = generation % 2 == 1;
        tasks.spawn(async move {
            let result = run_generation(&job, &writer, generation, probe, disk).await.map(drop);
            all_outcomes.lock().unwrap().push((generation, result));
            generation
        });
        // Stale drivers wake up while the new generation runs.
        stale_drivers.retain(|(_, resume)| {
            let now = rng.random_bool(0.5);
            if now {
                resume.notify_one();
            }
            !now
        });
        let finished = loop {
            tokio::select! {
                Some(()) = on_pause.recv() => {
                    report.pauses += 1;
                    stale_drivers.push((generation, resume));
                    break false;
                }
                Some(ended) = tasks.join_next() => {
                    if ended.unwrap() == generation {
                        let outcomes = outcomes.lock().unwrap();
                        let result = outcomes.iter().find(|(g, _)| *g == generation).unwrap();
                        break match &result.1 {
                            Ok(()) => true,
                            Err(EngineError::Stopped(_)) => false,
                            Err(EngineError::Slot(failure)) if failure.message.contains("stopped at") => false,
                            Err(error) => {
                                report.errors.push(format!("generation {generation}: {error}"));
                                false
                            }
                        };
                    }
                }
            }
        };
        if finished || report.errors.len() > 3 {
            break;
        }
    }
    let current = u64::from(report.generations);
    for (_, resume) in stale_drivers {
        resume.notify_one();
    }
    while let Some(ended) = tasks.join_next().await {
        ended.unwrap();
    }
    for (generation, result) in
        outcomes.lock().unwrap().iter().filter(|(generation, _)| *generation != current)
    {
        match result {
            // A stale driver that paused after the last commit has nothing left to do.
            Ok(()) | Err(EngineError::Stopped(_) | EngineError::Fenced { .. }) => {}
            Err(EngineError::Slot(failure)) if failure.message.contains("stopped at") => {}
            // Its staged files and state may have been swept meanwhile. Stopping is then correct.
            Err(EngineError::File(_) | EngineError::State(_) | EngineError::Slot(_)) if scenario.fenced => {}
            Err(EngineError::Sink(rejection))
                if matches!(scenario.sink_kind, SinkKind::Register) && rejection.key == "checkpoint.path" => {
            }
            Err(error) => report.errors.push(format!("stale driver {generation}: {error}")),
        }
    }
    report.rejected = register.rejected_writes();
    (register, report)
}

/// Runs several seeds concurrently, since each one mostly waits.
async fn run_seeds(seeds: std::ops::Range<u64>, scenario: Scenario) -> Vec<(u64, SeedReport)> {
    run_concurrently(seeds, |seed| {
        let mut scenario = scenario.clone();
        async move {
            scenario.sink_kind = renew_fake_broker(scenario.sink_kind).await;
            (seed, run_seed(seed, &scenario).await)
        }
    })
    .await
}

/// Runs a few seeds at a time. A long run has more seeds than a database allows connections.
async fn run_concurrently<F>(seeds: std::ops::Range<u64>, run: impl Fn(u64) -> F) -> Vec<(u64, SeedReport)>
where
    F: Future<Output = (u64, SeedReport)> + Send + 'static,
{
    const MAX_CONCURRENT_SEEDS: usize = 8;
    let mut running = JoinSet::new();
    let mut reports = Vec::new();
    for seed in seeds {
        if running.len() == MAX_CONCURRENT_SEEDS {
            reports.push(running.join_next().await.unwrap().unwrap());
        }
        running.spawn(run(seed));
    }
    reports.extend(running.join_all().await);
    reports
}

/// A fake broker gets slower with every topic, so each seed has its own.
async fn renew_fake_broker(sink_kind: SinkKind) -> SinkKind {
    if matches!(&sink_kind, SinkKind::Kafka(broker) if matches!(**broker, Broker::Fake(_))) {
        return SinkKind::Kafka(Arc::new(Broker::fake().await));
    }
    sink_kind
}

/// Panics if any record was lost or duplicated, or if no seed has interrupted a driver. Returns the number of stale
/// drivers and of their rejected writes.
fn assert_exactly_once(reports: Vec<(u64, SeedReport)>) -> (u32, u64) {
    let has_faults = reports.iter().any(|(_, report)| report.generations > 1);
    let (mut generations, mut pauses, mut rejected) = (0, 0, 0);
    for (seed, report) in reports {
        let is_ok = report.recount.is_none() && report.errors.is_empty();
        let (recount, errors) = (report.recount, report.errors);
        assert!(is_ok, "TEPUI_STREAM_SEED={seed} fails: recount {recount:?}, complaints {errors:?}");
        generations += report.generations;
        pauses += report.pauses;
        rejected += report.rejected;
    }
    println!("{generations} generations, {pauses} stale drivers, {rejected} writes rejected");
    assert!(
        has_faults || std::env::var_os("TEPUI_STREAM_SEED").is_some(),
        "no seed has interrupted a driver"
    );
    (pauses, rejected)
}

/// Panics unless the seeds produced stale drivers. The floors apply at full scale, because races decide how many writes
/// are fenced.
fn assert_stale_drivers((pauses, rejected): (u32, u64), pauses_floor: u32, rejected_floor: u64) {
    if std::env::var_os("TEPUI_STREAM_SEED").is_none() {
        let is_enough = scale(pauses > 0, pauses > pauses_floor && rejected > rejected_floor);
        assert!(is_enough, "the seeds produced only {pauses} stale drivers and {rejected} fenced writes");
    }
}

/// Panics unless both recounts report an error that contains `expected`. A seed does not determine who wins a race, so
/// this tries seeds until one fails.
async fn assert_recount_fails(scenario: Scenario, expected: &str) {
    if !require(Prerequisite::Python) {
        return;
    }

    for first in (0..400).step_by(10) {
        let reports =
            run_seeds(first..first + 10, scenario.clone()).await.into_iter().map(|(_, report)| report);
        let wrong =
            reports.filter(|report| report.recount.as_ref().is_some_and(|found| found.contains(expected)));
        let passed: Vec<_> = wrong.filter_map(|report| report.pass_through).collect();
        for verdict in passed.iter().map(|(lines, last)| recount_lines("records", lines, *last)) {
            assert!(verdict != EACH_ONCE && verdict.contains(expected), "{verdict}");
        }
        if !passed.is_empty() {
            return;
        }
    }
    panic!("the recount found no error with the protection disabled");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_register_has_each_row_despite_driver_faults() {
    let scenario = Scenario::new(SinkKind::Register);
    let faults = assert_exactly_once(run_seeds(seeds(scale(12, 60)), scenario).await);
    assert_stale_drivers(faults, 15, 5);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn files_have_each_row_once_despite_driver_faults() {
    let scenario = Scenario::new(SinkKind::Files);
    let faults = assert_exactly_once(run_seeds(seeds(scale(24, 220)), scenario).await);
    assert_stale_drivers(faults, 100, 50);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_fencing_the_recount_finds_errors() {
    let scenario = Scenario { fenced: false, disk: Disk::OVERWRITING, ..Scenario::new(SinkKind::Files) };
    assert_recount_fails(scenario, "").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_table_has_each_row_once_despite_driver_faults() {
    let Some(server) = Server::start().await else { return };
    let scenario = Scenario::new(SinkKind::Postgres(server.url()));
    let faults = assert_exactly_once(run_seeds(seeds(scale(12, 40)), scenario).await);
    assert_stale_drivers(faults, 20, 10);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_the_marker_the_recount_finds_duplicate_rows() {
    let Some(server) = Server::start().await else { return };
    let scenario = Scenario { disk: Disk::OVERWRITING, ..Scenario::new(SinkKind::Postgres(server.url())) };
    assert_recount_fails(scenario, "twice").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_topic_has_each_message_once_despite_driver_faults() {
    let broker = Arc::new(Broker::fake().await);
    let scenario = Scenario::new(SinkKind::Kafka(broker));
    let faults = assert_exactly_once(run_seeds(seeds(scale(8, 30)), scenario).await);
    assert_stale_drivers(faults, 15, 5);
}

/// Runs four seeds unless `TEPUI_STREAM_SEEDS` is set. No driver dies in the first two.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn apache_kafka_has_each_message_once_as_well() {
    let Some(server) = Apache::start() else { return };
    let scenario = Scenario::new(SinkKind::Kafka(Arc::new(Broker::Apache(server))));
    assert_exactly_once(run_seeds(seeds(4), scenario).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_the_marker_the_recount_finds_messages_twice() {
    let broker = Arc::new(Broker::fake().await);
    let scenario = Scenario { disk: Disk::OVERWRITING, ..Scenario::new(SinkKind::Kafka(broker)) };
    assert_recount_fails(scenario, "twice").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_sink_has_each_row_once_with_state_in_a_bucket() {
    let database = Server::start().await;
    let sink_kinds = [SinkKind::Files, SinkKind::Register, SinkKind::Kafka(Arc::new(Broker::fake().await))];
    for sink_kind in
        sink_kinds.into_iter().chain(database.as_ref().map(|server| SinkKind::Postgres(server.url())))
    {
        let Some(server) = Minio::start(false) else { return };
        assert_exactly_once(
            run_seeds(seeds(6), Scenario { bucket: Some(Arc::new(server)), ..Scenario::new(sink_kind) })
                .await,
        );
    }
}
