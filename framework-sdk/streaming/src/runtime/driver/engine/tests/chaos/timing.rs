//! The same records with different timing: lagging and idle producers, late files, outliers, restarts and batch sizes.
//!
//! The output must equal a batch result over all records but those that are kept and counted as late. If no producer
//! pauses for longer than the job waits, there must be none of those.

mod updates;

use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, OpenOptions};
use std::io::Write;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use tempfile::TempDir;
use tepui_std_ext::clock::unix_time_ms;
use tepui_testkit::{Wait, scale};

use crate::language::job::Job;
use crate::language::time::parse_rfc3339_ms;
use crate::operators::tests::reference::{WindowSums, window_sums};
use crate::runtime::driver::engine::tests::engine::FnProbe;
use crate::runtime::driver::{EngineError, NoProbe, Point};
use crate::storage::Disk;
use crate::storage::register::{RegisterStore, RegisterSummary, Totals};
use crate::testing::{Broker, seeds};
use crate::tools::local::{MemoryRegister, published_files, run_generation};

const PRODUCERS: usize = 3;
const RECORDS_PER_PRODUCER: i64 = 60;
const START_MS: i64 = 1_700_000_000_000;
const DAY_MS: i64 = 86_400_000;
/// The job filters the records of this key.
const TEST_KEY: u8 = 9;
/// In simulated time. A steady producer skips at most one round.
const ROUND: Duration = Duration::from_secs(3);

#[derive(Clone, Copy)]
struct Record {
    id: i64,
    key: u8,
    time_ms: i64,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Timing {
    /// Everything is there from the start.
    Replay,
    /// Producers lag, but none is idle.
    Steady,
    /// Likewise, but they pause for up to 24 of the 30 seconds that the job waits, and most records are filtered.
    Sparse,
    /// One is silent for longer than the job waits.
    Pausing,
    /// Producers are steady, but some records are out of order: by less than the watermark's delay, or by more.
    Straggling,
}

enum Transport {
    GrowingFiles,
    NewFiles,
    Topic(Box<Broker>),
}

/// Returns a producer's records: in order, except for lone outliers and a run of filtered ones.
fn generate(producer: i64, timing: Timing, rng: &mut SmallRng) -> VecDeque<Record> {
    let outlier = rng.random_range(0..25);
    let first_filtered = rng.random_range(1..RECORDS_PER_PRODUCER);
    let wrong_times =
        [START_MS + DAY_MS, START_MS + 365 * DAY_MS, unix_time_ms().cast_signed() + DAY_MS / 12];

    let mut time_ms = START_MS;
    let mut records = VecDeque::new();
    for number in 0..RECORDS_PER_PRODUCER {
        time_ms += rng.random_range(0..3000);
        let mut record =
            Record { id: producer * RECORDS_PER_PRODUCER + number, key: rng.random_range(0..3), time_ms };
        if (first_filtered..first_filtered + 2).contains(&number) {
            record.key = TEST_KEY;
        }
        if record.key == TEST_KEY || number % 25 == outlier {
            record.time_ms = wrong_times[rng.random_range(0..wrong_times.len())];
        } else if timing == Timing::Sparse && number % 5 != 0 {
            record.key = TEST_KEY;
        } else if timing == Timing::Straggling && number % 4 == 3 {
            record.time_ms -= rng.random_range(0..60_000);
        }
        records.push_back(record);
    }
    records
}

struct Trial {
    seed: u64,
    timing: Timing,
    transport: Transport,
    /// The keys of the job file that differ between the tests: the window, the ranking and the sink.
    output_keys: String,
    dir: TempDir,
    register: MemoryRegister,
}

impl Trial {
    fn new(seed: u64, timing: Timing, transport: Transport, output_keys: String) -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("in")).unwrap();
        Self { seed, timing, transport, output_keys, dir, register: MemoryRegister::default() }
    }

    fn build_job(&self, is_finite: bool, rng: &mut SmallRng) -> Job {
        let source = match &self.transport {
            // A broker needs real time, on which no assertion may depend.
            Transport::Topic(broker) => format!(
                "batch.interval_ms = 10\nsource.kind = 'kafka'\nsource.brokers = '{}'\nsource.topic = 'in'\n\
                 source.event_time.max_idle = '{}'",
                broker.servers(),
                if self.timing == Timing::Pausing { "1ms" } else { "1h" }
            ),
            _ if self.timing == Timing::Sparse => "batch.interval_ms = 1000\nsource.kind = 'files'\n\
                source.path = 'in'\nsource.event_time.max_idle = '30s'"
                .to_owned(),
            _ => "batch.interval_ms = 250\nsource.kind = 'files'\nsource.path = 'in'".to_owned(),
        };
        let delay = if self.timing == Timing::Straggling { "10s" } else { "0s" };
        let output_keys = &self.output_keys;

        let text = format!(
            "name = 'timing'\nslots = {}\nbatch.max_records = {}\nbackpressure.enabled = false\n{source}
            source.finite = {is_finite}
            source.columns = [{{ name = 'id', type = 'int' }}, {{ name = 'key', type = 'int' }}, \
                              {{ name = 't', type = 'int' }}]
            source.event_time.column = 't'
            source.event_time.format = 'unix_ms'
            source.event_time.watermark_delay = '{delay}'
            operators = [{{ filter = 'key != {TEST_KEY}' }}]
            aggregate.keys = ['key']
            aggregate.values = [{{ function = 'count', as = 'n' }}, {{ function = 'sum', column = 'id', as = 'sum' }}]
            {output_keys}
            checkpoint = {{ path = 'state', shards = 1 }}",
            rng.random_range(1..4),
            [3, 8, 20, 500][rng.random_range(0..4)],
        );
        Job::from_toml_str(&text).unwrap().with_base(self.dir.path()).unwrap()
    }

    /// Runs drivers that die at random points, each with its own batch size. It does not return.
    async fn run_drivers(&self, mut rng: SmallRng) {
        loop {
            let stop = [Point::Planned, Point::BeforeCommit, Point::Committed][rng.random_range(0..3)];
            let mut left = rng.random_range(1..12);
            let probe = FnProbe::new(move |point, _| {
                left -= i32::from(point == stop);
                left == 0
            });

            let job = self.build_job(false, &mut rng);
            let generation = self.register.next_generation();
            let ended = run_generation(&job, &self.register, generation, probe, Disk::VOLATILE).await;
            assert!(matches!(ended, Err(EngineError::Stopped(_))), "seed {}: {ended:?}", self.seed);
        }
    }

    async fn deliver(&self, producer: usize, round: u32, records: Vec<Record>) {
        let lines = records
            .iter()
            .map(|record| json!({ "id": record.id, "key": record.key, "t": record.time_ms }).to_string());
        let name = match &self.transport {
            Transport::GrowingFiles => format!("in/{producer}.jsonl"),
            Transport::NewFiles => format!("in/{producer}-{round:03}.jsonl"),
            Transport::Topic(broker) => {
                let client = broker.connect().await.producer().build().await.unwrap();
                for line in lines {
                    let message = krafka::Record::new("in", line).partition(i32::try_from(producer).unwrap());
                    let _ = client.send(message).await.unwrap();
                }
                client.close().await.unwrap();
                return;
            }
        };

        let text: String = lines.map(|line| line + "\n").collect();
        let mut file = OpenOptions::new().create(true).append(true).open(self.dir.path().join(name)).unwrap();
        file.write_all(text.as_bytes()).unwrap();
    }

    async fn feed(&self, mut queues: Vec<VecDeque<Record>>, mut rng: SmallRng) {
        let total = PRODUCERS * RECORDS_PER_PRODUCER as usize;
        let mut has_skipped = [false; PRODUCERS];
        for round in 0.. {
            for (producer, queue) in queues.iter_mut().enumerate() {
                let is_pausing = self.timing == Timing::Pausing && producer == 0 && (2..15).contains(&round);
                has_skipped[producer] = !has_skipped[producer] && rng.random_bool(0.3);
                let count = rng.random_range(4..6 + 4 * producer).min(queue.len());
                if !is_pausing && !has_skipped[producer] && count > 0 {
                    Box::pin(self.deliver(producer, round, queue.drain(..count).collect())).await;
                }
            }

            let delivered = total - queues.iter().map(VecDeque::len).sum::<usize>();
            let wait = Wait::up_to(Duration::from_secs(120));
            if !matches!(self.transport, Transport::Topic(_)) {
                tokio::time::sleep(if delivered == total || self.timing == Timing::Sparse {
                    4 * ROUND
                } else {
                    ROUND
                })
                .await;
            }
            while self.read_totals().await.records < delivered as u64 {
                wait.retry(|| format!("seed {} has not read {delivered} records", self.seed)).await.unwrap();
            }
            if delivered == total {
                return;
            }
        }
    }

    async fn read_totals(&self) -> Totals {
        let stored = self.register.writer(0).get().await.unwrap();
        stored.and_then(|stored| RegisterSummary::parse(&stored.value)).unwrap_or_default().totals
    }

    fn read_output(&self) -> WindowSums {
        let mut sums = WindowSums::new();
        for file in published_files(&self.dir.path().join("out")).unwrap() {
            for line in fs::read_to_string(file).unwrap().lines() {
                let row: Value = serde_json::from_str(line).unwrap();
                let time = |name: &str| parse_rfc3339_ms(row[name].as_str().unwrap()).unwrap();
                let number = |name: &str| row[name].as_i64().unwrap();
                let group = (time("window_start"), time("window_end"), u8::try_from(number("key")).unwrap());
                assert_eq!(
                    sums.insert(group, (number("n"), number("sum"))),
                    None,
                    "seed {}: {row}",
                    self.seed
                );
            }
        }
        sums
    }

    fn read_late_records(&self) -> BTreeMap<i64, String> {
        let mut late = BTreeMap::new();
        for file in fs::read_dir(self.dir.path().join("state/dead-letters")).into_iter().flatten() {
            for line in fs::read_to_string(file.unwrap().path()).unwrap().lines() {
                let letter: Value = serde_json::from_str(line).unwrap();
                let record: Value = serde_json::from_str(letter["record"].as_str().unwrap()).unwrap();
                let reason = letter["reason"].as_str().unwrap().to_owned();
                let earlier = late.insert(record["id"].as_i64().unwrap(), reason);
                assert_eq!(earlier, None, "seed {}: {letter}", self.seed);
            }
        }
        late
    }

    /// Delivers all records while drivers die, and returns those that the job does not filter.
    async fn run_live(&self, rng: &mut SmallRng) -> Vec<Record> {
        let mut queues: Vec<_> =
            (0..).take(PRODUCERS).map(|producer| generate(producer, self.timing, rng)).collect();
        let records = queues.iter().flatten().filter(|record| record.key != TEST_KEY).copied().collect();
        if self.timing == Timing::Replay {
            for (producer, queue) in queues.iter_mut().enumerate() {
                Box::pin(self.deliver(producer, 0, queue.drain(..).collect())).await;
            }
        }

        let drivers = Box::pin(self.run_drivers(SmallRng::from_rng(rng)));
        let feeding = Box::pin(self.feed(queues, SmallRng::from_rng(rng)));
        tokio::select! {
            biased;
            () = feeding => {}
            () = drivers => {}
        }
        records
    }
}

/// Returns the number of late records.
async fn check(seed: u64, timing: Timing, transport: Transport) -> usize {
    let context = format!("TEPUI_STREAM_SEED={seed}, {timing:?}");
    let mut rng = SmallRng::seed_from_u64(seed);
    let window = ["size = '5s'", "session_gap = '2s'"][(seed as usize / 2 + timing as usize) % 2];
    let output_keys =
        format!("window = {{ {window} }}\nsink = {{ kind = 'files', path = 'out', format = 'jsonl' }}");
    let trial = Trial::new(seed, timing, transport, output_keys);
    let records = Box::pin(trial.run_live(&mut rng)).await;
    assert!(trial.read_totals().await.windows_closed >= 5, "{context}: the watermark has not advanced");

    // The end of the input closes the remaining windows.
    let job = trial.build_job(true, &mut rng);
    let generation = trial.register.next_generation();
    let totals =
        run_generation(&job, &trial.register, generation, NoProbe, Disk::VOLATILE).await.unwrap().totals;

    let late = trial.read_late_records();
    assert_eq!(totals.dropped_late, late.len() as u64, "{context}");
    assert!(timing == Timing::Pausing || late.is_empty(), "{context}: {late:?} are late");

    let counted = records.iter().filter(|record| !late.contains_key(&record.id));
    let counted: Vec<_> = counted.map(|record| (record.key, record.time_ms, record.id)).collect();
    assert_eq!(trial.read_output(), window_sums(job.aggregate.unwrap().window, &counted), "{context}");
    late.len()
}

#[tokio::test(start_paused = true)]
async fn files_give_the_batch_result_with_any_timing_or_keep_what_is_missing() {
    let mut late = 0;
    for seed in seeds(scale(2, 8)) {
        for timing in [Timing::Replay, Timing::Steady, Timing::Sparse, Timing::Pausing] {
            let transport = if seed % 2 == 0 { Transport::GrowingFiles } else { Transport::NewFiles };
            late += Box::pin(check(seed, timing, transport)).await;
        }
    }
    assert!(late > 0, "no pause has made a record late");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitions_give_the_batch_result_with_any_timing_or_keep_what_is_missing() {
    for seed in seeds(scale(1, 3)) {
        for timing in [Timing::Replay, Timing::Steady, Timing::Pausing] {
            let broker = Broker::fake().await;
            broker.create_topic("in", i32::try_from(PRODUCERS).unwrap()).await;
            Box::pin(check(seed, timing, Transport::Topic(Box::new(broker)))).await;
        }
    }
}
