//! Compatibility of a Debezium mirror. The fixture has a dump of its database, and a cluster with its position and a
//! committed batch that the database has not received.
//!
//! The job names a broker and a database that no longer exist. So its driver was killed, and the test submits it again
//! with the addresses of its own servers.

use std::fs;
use std::ops::Range;

use anyhow::Context;
use krafka::Record;
use nix::sys::signal::Signal;
use serde_json::json;
use tepui_streaming::testing::{Broker, Postgres};
use tepui_testkit::{find_postgres_dir, run_command};
use tepui_tests::harness::{self, TestCluster, eventually};
use tokio::process::Command;

use super::{
    WITHOUT_LEASE, data_path, on_each_fixture, options, pause_drivers, read_register,
    record_after_power_loss, restore_backup, run, submit, wait_for_records,
};
use crate::compat::previous_build;
use crate::streams::fixture::{signal, wait_for_exit};

const FIXTURE: &str = "mirror.gz";
const DUMP: &str = "data/database.sql";
const TOPIC: &str = "shop.public.orders";
const PARTITIONS: i32 = 2;
const UNCHANGED: &str = "__debezium_unavailable_value";

/// The operation, `id` and `note` of each message. Its index is the row's `version`.
const CHANGES: [(&str, i32, &str); 20] = [
    // `APPLIED`
    ("r", 1, "one"),
    ("r", 2, "two"),
    ("r", 3, "three"),
    ("c", 4, "four"),
    ("c", 5, "five"),
    ("c", 6, "six"),
    ("c", 7, "seven"),
    ("d", 7, ""),
    ("tombstone", 7, ""),
    // `STAGED`
    ("u", 2, UNCHANGED),
    ("d", 3, ""),
    ("tombstone", 3, ""),
    ("c", 8, "eight"),
    ("c", 9, "nine"),
    // `UNREAD`
    ("u", 4, UNCHANGED),
    ("d", 5, ""),
    ("tombstone", 5, ""),
    ("u", 6, "changed"),
    ("c", 7, "again"),
    ("u", 9, UNCHANGED),
];
const APPLIED: Range<usize> = 0..9;
const STAGED: Range<usize> = 9..14;
const UNREAD: Range<usize> = 14..CHANGES.len();

const RECORDED_ROWS: [&str; 6] = ["1 one 0", "2 two 1", "3 three 2", "4 four 3", "5 five 4", "6 six 5"];
const FINAL_ROWS: [&str; 7] =
    ["1 one 0", "2 two 9", "4 four 14", "6 changed 17", "7 again 18", "8 eight 12", "9 nine 19"];

fn job(broker: &Broker, database: &Postgres) -> String {
    format!(
        "name = 'mirror'
        source.kind = 'kafka'
        source.brokers = '{}'
        source.topic = '{TOPIC}'
        source.envelope = 'debezium'
        source.columns = [
            {{ name = 'id', type = 'int' }},
            {{ name = 'note' }},
            {{ name = 'version', type = 'int' }},
            {{ name = 'deleted', from = 'deleted' }},
        ]
        sink = {{ kind = 'postgres', url = '{}', table = 'orders', create = true, key = ['id'], delete_when = 'deleted' }}
        batch.interval_ms = 200
        executors = {{ count = 1, cpus = 0.1 }}",
        broker.servers(),
        database.url()
    )
}

/// The job checks the ID of its topic, which is the same for the first topic of every fake broker.
async fn start_broker() -> Broker {
    let broker = Broker::fake().await;
    broker.create_topic(TOPIC, PARTITIONS).await;
    broker
}

fn create_message(version: usize) -> Record {
    let (operation, id, note) = CHANGES[version];
    let key = json!({ "id": id });
    let source = json!({
        "connector": "postgresql",
        "name": "shop",
        "db": "shop",
        "schema": "public",
        "table": "orders",
        "snapshot": (operation == "r").to_string(),
        "txId": 700 + version,
        "lsn": 24_000_000 + 200 * version,
    });

    let mut event = json!({ "op": operation, "source": source, "before": null, "after": null });
    match operation {
        "tombstone" => return Record::tombstone(TOPIC, key.to_string()).partition(id % PARTITIONS),
        "d" => event["before"] = key.clone(),
        _ => event["after"] = json!({ "id": id, "note": note, "version": version }),
    }
    Record::new(TOPIC, event.to_string()).key(key.to_string()).partition(id % PARTITIONS)
}

async fn produce(broker: &Broker, versions: Range<usize>) -> anyhow::Result<()> {
    let kafka = broker.connect().await;
    let producer = kafka.producer().build().await?;
    for version in versions {
        let _metadata = producer.send(create_message(version)).await?;
    }
    Ok(producer.close().await?)
}

async fn query(database: &Postgres, statement: &str) -> Vec<String> {
    Postgres::query(&database.url(), statement).await.iter().map(|row| row.join(" ")).collect()
}

async fn read_rows(database: &Postgres) -> Vec<String> {
    query(database, "SELECT id, note, version FROM orders ORDER BY id").await
}

async fn check_resumed(test: &TestCluster, database: &Postgres) -> anyhow::Result<()> {
    query(database, "DROP SCHEMA public CASCADE; CREATE SCHEMA public").await;
    query(database, &fs::read_to_string(test.cluster.dir().join(DUMP))?).await;
    assert_eq!(read_rows(database).await, RECORDED_ROWS);

    // A job that started from the beginning would end with the same table, but would write this row again.
    let read_transaction = async || query(database, "SELECT xmin FROM orders WHERE id = 1").await;
    let transaction = read_transaction().await;

    let broker = start_broker().await;
    produce(&broker, APPLIED.start..UNREAD.end).await?;
    submit(test, &job(&broker, database), &[]).await?;
    assert_eq!(wait_for_records(test, "mirror", UNREAD.end as u64).await?, UNREAD.end as u64);
    run(test, &["stream", "stop", "mirror"]).await?;

    assert_eq!(read_rows(database).await, FINAL_ROWS);
    assert_eq!(read_transaction().await, transaction);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_released_mirror_resumes_from_the_work_directories_and_from_a_backup() -> anyhow::Result<()> {
    let Some(database) = Postgres::start().await else { return Ok(()) };
    let check = async |test: &TestCluster| Box::pin(check_resumed(test, &database)).await;

    on_each_fixture(FIXTURE, async |_| Ok(()), &check).await?;
    on_each_fixture(FIXTURE, restore_backup, &check).await
}

/// Returns the database as SQL, without the commands for `psql`.
async fn dump(database: &Postgres) -> anyhow::Result<String> {
    let server = find_postgres_dir().context("find PostgreSQL")?.join("postgres").canonicalize()?;
    let mut command = Command::new(server.with_file_name("pg_dump"));

    let text = run_command(command.args(["--inserts", &database.url()])).await?.ensure_success()?;
    Ok(text.split_inclusive('\n').filter(|line| !line.starts_with('\\')).collect())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "writes a fixture into the source tree"]
async fn record() -> anyhow::Result<()> {
    let mut database = Postgres::start().await.context("install PostgreSQL")?;
    let broker = start_broker().await;
    let test = harness::start(options(&previous_build())).await?;
    fs::create_dir(test.cluster.dir().join("data"))?;

    produce(&broker, APPLIED).await?;
    submit(&test, &job(&broker, &database), WITHOUT_LEASE).await?;
    wait_for_records(&test, "mirror", APPLIED.end as u64).await?;
    eventually("the first rows", || async { (read_rows(&database).await == RECORDED_ROWS).then_some(()) })
        .await?;
    fs::write(test.cluster.dir().join(DUMP), dump(&database).await?)?;

    // Without its database, the job commits only one more batch, which must have all these changes.
    let drivers = pause_drivers(&test).await?;
    database.stop();
    produce(&broker, STAGED).await?;
    signal(&drivers, Signal::SIGCONT);
    wait_for_records(&test, "mirror", STAGED.end as u64).await?;

    run(&test, &["kill-driver", "mirror"]).await?;
    wait_for_exit(&drivers).await?;
    let register = read_register(&test, "mirror").await?;
    assert!(register["committed"]["outputs"][0]["staged"].is_string(), "{register}");

    run(&test, &["raft", "backup", &format!("{}/backup", data_path())]).await?;
    record_after_power_loss(test, FIXTURE)
}
