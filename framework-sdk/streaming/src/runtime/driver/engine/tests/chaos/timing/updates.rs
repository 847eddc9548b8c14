//! Windows that emit updates and live top Ns, into the sinks that keep a row for each key.
//!
//! Once the last record is published, and with its windows still open, the sink must hold the batch result.

use std::cmp::Reverse;

use super::*;
use crate::language::job::Window;
use crate::runtime::environment::DriverOptions;
use crate::storage::register::TABLE_KEY;
use crate::testing::Postgres;
use crate::tools::local::run_with_options;

const PLACES: usize = 2;
/// The groups are ranked by a remainder, with which they also fall and tie.
const MODULUS: i64 = 7;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Query {
    Tumbling,
    Hopping,
    TopOfWindows,
    RunningTop,
}

const QUERIES: [Query; 4] = [Query::Tumbling, Query::Hopping, Query::TopOfWindows, Query::RunningTop];

enum KeyedSink {
    Register,
    Postgres(String),
    /// The topic `out` of the source's broker.
    Topic,
}

/// The key, the count and the sum, by the window's start and by the key or the place.
type Table = BTreeMap<(i64, i64), (i64, i64, i64)>;

impl Query {
    fn is_ranked(self) -> bool {
        matches!(self, Self::TopOfWindows | Self::RunningTop)
    }

    /// Returns the keys of the job file, without the sink's target.
    fn write_keys(self, timing: Timing) -> String {
        let window = match self {
            Self::RunningTop => "",
            Self::Tumbling | Self::TopOfWindows => "window = { size = '5s', emit = 'updates' }",
            // Without updates, these windows would be stored as panes.
            Self::Hopping if timing == Timing::Replay => {
                "window = { size = '20s', every = '5s', emit = 'updates' }"
            }
            // A record that is late in part is then in exactly one window.
            Self::Hopping => "window = { size = '10s', every = '5s', emit = 'updates' }",
        };
        let key = match self {
            Self::Tumbling | Self::Hopping => return format!("{window}\nsink.key = ['window_start', 'key']"),
            Self::TopOfWindows => "'window_start', 'place'",
            Self::RunningTop => "'place'",
        };
        format!(
            "{window}\nsink.key = [{key}]\n\
             aggregate.rank.n = {PLACES}\naggregate.rank.as = 'place'\n\
             aggregate.rank.by = [{{ column = 'sum % {MODULUS}', descending = true }}]"
        )
    }

    fn compute(self, window: Window, records: &[Record], late: &BTreeMap<i64, String>) -> Table {
        let mut groups = Table::new();
        for record in records {
            let mut starts: Vec<i64> = match self {
                Self::RunningTop => vec![0],
                _ => window_sums(window, &[(record.key, record.time_ms, 0)])
                    .keys()
                    .map(|group| group.0)
                    .collect(),
            };
            match late.get(&record.id) {
                Some(reason) if reason.starts_with("late in part") => _ = starts.remove(0),
                Some(_) => starts.clear(),
                None => {}
            }

            let key = i64::from(record.key);
            for start in starts {
                let group = groups.entry((start, key)).or_default();
                *group = (key, group.1 + 1, group.2 + record.id);
            }
        }
        if !self.is_ranked() {
            return groups;
        }

        let mut ranked: Vec<_> = groups.into_iter().map(|((start, _), group)| (start, group)).collect();
        ranked.sort_by_key(|(start, (key, _, sum))| (*start, Reverse(sum % MODULUS), *key));
        let top = ranked.chunk_by(|a, b| a.0 == b.0).flat_map(|window| window.iter().take(PLACES).zip(1..));
        top.map(|((start, group), place)| ((*start, place), *group)).collect()
    }
}

impl KeyedSink {
    fn write_keys(&self, transport: &Transport, table: &str) -> String {
        match (self, transport) {
            (Self::Register, _) => "sink.kind = 'register'".to_owned(),
            (Self::Postgres(url), _) => {
                format!(
                    "sink.kind = 'postgres'\nsink.url = '{url}'\nsink.table = '{table}'\nsink.create = true"
                )
            }
            (Self::Topic, Transport::Topic(broker)) => {
                format!("sink.kind = 'kafka'\nsink.brokers = '{}'\nsink.topic = 'out'", broker.servers())
            }
            (Self::Topic, _) => unreachable!("a topic needs a broker"),
        }
    }

    /// Returns the rows. Those of a topic are in order, and include the outdated ones.
    async fn read(&self, trial: &Trial, table: &str) -> Vec<Value> {
        match (self, &trial.transport) {
            (Self::Register, _) => {
                let note = trial.register.writer(0).read_note(TABLE_KEY).await.unwrap();
                let note: Value = serde_json::from_slice(&note).unwrap();
                note["rows"].as_object().unwrap().values().cloned().collect()
            }
            (Self::Postgres(url), _) => {
                let rows = Postgres::query(url, &format!("SELECT row_to_json(t) FROM {table} t")).await;
                rows.iter().map(|row| serde_json::from_str(&row[0]).unwrap()).collect()
            }
            (Self::Topic, Transport::Topic(broker)) => broker.committed(&["out".to_owned()]).await,
            (Self::Topic, _) => unreachable!("a topic needs a broker"),
        }
    }
}

fn to_table(rows: &[Value]) -> Table {
    let read = |row: &Value| {
        let number = |name: &str| row[name].as_i64().unwrap();
        let start = row["window_start"].as_str().map_or(0, |text| parse_rfc3339_ms(text).unwrap());
        ((start, row["place"].as_i64().unwrap_or(number("key"))), (number("key"), number("n"), number("sum")))
    };

    let mut table = Table::new();
    table.extend(rows.iter().map(read));
    table
}

/// Returns the number of late records.
async fn check(seed: u64, timing: Timing, query: Query, transport: Transport, sink: &KeyedSink) -> usize {
    let context = format!("TEPUI_STREAM_SEED={seed}, {timing:?}, {query:?}");
    let table = format!("{query:?}_{timing:?}_{seed}").to_lowercase();
    let output_keys = format!("{}\n{}", query.write_keys(timing), sink.write_keys(&transport, &table));
    let trial = Trial::new(seed, timing, transport, output_keys);
    let mut rng = SmallRng::seed_from_u64(seed);
    let records = Box::pin(trial.run_live(&mut rng)).await;

    // The last driver may have died between its commit and the publication.
    let job = trial.build_job(false, &mut rng);
    let options = DriverOptions { publish_only: true, ..DriverOptions::default() };
    let generation = trial.register.next_generation();
    Box::pin(run_with_options(&job, &trial.register, generation, NoProbe, Disk::VOLATILE, options))
        .await
        .unwrap();

    let totals = trial.read_totals().await;
    let late = trial.read_late_records();
    assert_eq!(totals.dropped_late, late.len() as u64, "{context}");
    assert!(timing != Timing::Replay || late.is_empty(), "{context}: {late:?} are late");
    assert!(query == Query::RunningTop || totals.windows_closed >= 5, "{context}: no window closes");

    let expected = query.compute(job.aggregate.unwrap().window, &records, &late);
    assert_eq!(to_table(&sink.read(&trial, &table).await), expected, "{context}");

    let job = trial.build_job(true, &mut rng);
    let generation = trial.register.next_generation();
    Box::pin(run_generation(&job, &trial.register, generation, NoProbe, Disk::VOLATILE)).await.unwrap();
    assert_eq!(to_table(&sink.read(&trial, &table).await), expected, "{context}, at the end of the input");
    late.len()
}

async fn check_partitions(sink: &KeyedSink) {
    let mut late = 0;
    for seed in seeds(scale(1, 2)) {
        for query in scale(vec![Query::Hopping, Query::RunningTop], QUERIES.to_vec()) {
            for timing in scale(vec![Timing::Straggling], vec![Timing::Replay, Timing::Straggling]) {
                let broker = Broker::fake().await;
                broker.create_topic("in", i32::try_from(PRODUCERS).unwrap()).await;
                broker.create_topic("out", 1).await;

                // A database knows a job by its name, and all these have the same.
                if let KeyedSink::Postgres(url) = sink {
                    Postgres::query(url, "DROP TABLE IF EXISTS tepui_stream_commit").await;
                }
                late += Box::pin(check(seed, timing, query, Transport::Topic(Box::new(broker)), sink)).await;
            }
        }
    }
    assert!(late > 0, "no straggler was late");
}

#[tokio::test(start_paused = true)]
async fn a_register_has_the_batch_result_while_its_windows_are_open() {
    let mut late = 0;
    for seed in seeds(scale(2, 8)) {
        for query in QUERIES {
            for timing in [Timing::Replay, Timing::Pausing, Timing::Straggling] {
                let transport = if seed % 2 == 0 { Transport::GrowingFiles } else { Transport::NewFiles };
                late += Box::pin(check(seed, timing, query, transport, &KeyedSink::Register)).await;
            }
        }
    }
    assert!(late > 0, "no record was late");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_table_has_the_batch_result_while_its_windows_are_open() {
    let Some(server) = Postgres::start().await else { return };
    check_partitions(&KeyedSink::Postgres(server.url())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_topic_ends_with_the_batch_result_while_its_windows_are_open() {
    check_partitions(&KeyedSink::Topic).await;
}
