//! End-to-end pipeline on real processes: Apache Kafka messages are counted by page and second into PostgreSQL, while
//! each component is killed in turn. The recount uses only the messages sent and the table's rows.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use krafka::Record;
use krafka::admin::{DeleteRecordsOptions, TopicPartition};
use nix::sys::signal::Signal::SIGKILL;
use tepui_proto::tepui::operator::DriverState;
use tepui_streaming::Job;
use tepui_streaming::job::edit;
use tepui_streaming::submit::driver_spec;
use tepui_streaming::testing::{Apache, Broker, Postgres};
use tepui_tests::harness::{self, PATIENCE, TestCluster};
use toml::Value;

use crate::TEPUI;
use crate::jobs::{DRIVER, Submitted, signal};

const JOB: &str = "clicks";
const PAGES: usize = 7;
const MESSAGES: usize = 40_000;
/// Messages per second of event time.
const PER_SECOND: usize = 500;
/// One in this many messages is malformed.
const BROKEN: usize = 3000;

/// Number of visits and their total milliseconds, by second and page.
type Visits = BTreeMap<(i64, String), (u64, u64)>;

/// Sends the messages and returns the expected counts.
async fn send(broker: &Broker) -> anyhow::Result<Visits> {
    broker.create_topic(JOB, 3).await;
    let producer = broker.connect().await.producer().build().await?;
    // Use recent timestamps, because Kafka deletes messages older than the topic's retention.
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?;
    let began_ms = i64::try_from(now.as_secs())? * 1000 - i64::try_from(MESSAGES * 1000 / PER_SECOND)?;
    let mut expected = Visits::new();
    let mut under_way = Vec::new();
    for number in 0..MESSAGES {
        let at = began_ms + i64::try_from(number * 1000 / PER_SECOND)?;
        let (page, ms) = (format!("/{}", number % PAGES), u64::try_from(number % 101)?);
        let status = if number % 10 == 0 { 500 } else { 200 };
        let value = match number % BROKEN {
            1 => "no JSON".to_owned(),
            _ => format!(r#"{{"page":"{page}","status":{status},"ms":{ms},"more":[{number}]}}"#),
        };
        if status == 200 && value.starts_with('{') {
            let sums = expected.entry((at / 1000, page)).or_default();
            *sums = (sums.0 + 1, sums.1 + ms);
        }
        let partition = i32::try_from(number % 3)?;
        under_way.push(producer.enqueue(Record::new(JOB, value).partition(partition).timestamp(at)).await?);
    }
    for written in under_way {
        let _ = written.await?;
    }
    producer.close().await?;
    Ok(expected)
}

fn job(name: &str, broker: &Broker, database: &Postgres, folder: &Path) -> anyhow::Result<Job> {
    let example = include_str!("../../../examples/clicks.toml");
    let text = |text: String| Value::String(text);
    let changes = [
        ("name", text(name.to_owned())),
        ("source.brokers", text(broker.servers())),
        ("source.finite", Value::Boolean(true)),
        ("window.size", text("1s".to_owned())),
        ("sink.url", text(database.url())),
        ("checkpoint.path", text(folder.join(name).display().to_string())),
        ("batch.interval_ms", Value::Integer(200)),
        ("batch.max_records", Value::Integer(400)),
        ("backpressure.enabled", Value::Boolean(false)),
    ];
    Ok(Job::from_toml_str(&edit(example, &changes)?)?)
}

async fn recount(database: &Postgres) -> Visits {
    let text = "SELECT extract(epoch FROM window_start)::bigint, page, visits, round(average_ms * visits) FROM visits";
    let rows = Postgres::query(&database.url(), text).await;
    let mut found = Visits::new();
    for row in rows {
        let number = |index: usize| row[index].parse::<u64>().expect("a number");
        let key = (row[0].parse().expect("a second"), row[1].clone());
        let before = found.insert(key, (number(2), number(3)));
        assert_eq!(before, None, "{row:?} twice");
    }
    found
}

#[tokio::test(flavor = "multi_thread")]
async fn clicks_are_counted_once_when_any_pipeline_component_crashes() -> anyhow::Result<()> {
    let (Some(apache), Some(mut database)) = (Apache::start(), Postgres::start().await) else {
        return Ok(());
    };
    let mut broker = Broker::Apache(apache);
    let expected = send(&broker).await?;
    let mut test = harness::start(harness::options(TEPUI, 3, 2)).await?;
    let folder = tempfile::tempdir()?;
    let clicks = job(JOB, &broker, &database, folder.path())?;
    let pipeline = Submitted::with_spec(&test, clicks.clone(), driver_spec(&clicks)?).await?;

    pipeline.goes_on().await?;
    signal(&pipeline.processes(DRIVER).await?, SIGKILL);
    pipeline.goes_on().await?;
    let leader = test.cluster.wait_for_leader(PATIENCE).await?;
    test.cluster.kill_master(leader);
    pipeline.goes_on().await?;
    test.cluster.start_master(leader)?;
    let Broker::Apache(server) = &mut broker else { unreachable!("it is Apache Kafka") };
    server.stop();
    pipeline.waits_for(Some("its source")).await?;
    server.begin();
    pipeline.goes_on().await?;
    database.stop();
    pipeline.waits_for(Some("its sink: error connecting")).await?;
    assert!(pipeline.status(&[]).await?.contains(" or more"), "the backlog is a lower bound during a stall");
    database.begin().await;
    pipeline.waits_for(None).await?;
    pipeline.goes_on().await?;

    pipeline.driver(|driver| driver.state() == DriverState::DriverFinished).await?;
    assert_eq!(recount(&database).await, expected);
    let shown: serde_json::Value =
        serde_json::from_str(&pipeline.status(&["--output", "json", "--batches", "1000"]).await?)?;
    let stream = &shown[0];
    assert_eq!(
        (&stream["records"], &stream["bad"]),
        (&MESSAGES.into(), &MESSAGES.div_ceil(BROKEN).into()),
        "{stream}"
    );
    assert_eq!((&stream["late"], &stream["ahead"], &stream["generation"]), (&0.into(), &0.into(), &2.into()));
    // Batch 10 is read from the history, batch 90 from the job's register.
    for number in [10, 90] {
        let batch = &stream["batches"][number - 1];
        assert_eq!(
            (&batch["batch"], &batch["ahead"]),
            (&number.into(), &(MESSAGES - 400 * number).into()),
            "{batch}"
        );
        assert!(
            ["watermark_lag_ms", "state_bytes"].iter().all(|key| batch[key].as_u64() > Some(0)),
            "{batch}"
        );
    }
    let late = job("late", &broker, &database, folder.path())?;
    Box::pin(messages_deleted_below_the_plan_stop_the_job_and_are_named(&test, &broker, late)).await
}

async fn messages_deleted_below_the_plan_stop_the_job_and_are_named(
    test: &TestCluster,
    broker: &Broker,
    job: Job,
) -> anyhow::Result<()> {
    let stream = Submitted::new(test, job, &["Planned:1:pause"]).await?;
    let driver = stream.paused().await?;
    // Delete fewer messages than were planned, so that only the slot that reads them can notice.
    let before = [(TopicPartition::new(JOB, 1), 20)];
    let admin = broker.connect().await.admin();
    for deleted in admin.delete_records(before, DeleteRecordsOptions::default()).await?.into_values() {
        deleted?;
    }
    signal(&[driver], SIGKILL);
    stream.driver(|driver| driver.state() == DriverState::DriverFailed).await?;
    let trouble = stream.trouble().await?;
    assert!(trouble.contains("offsets 0 to 20 of clicks-1 were deleted"), "{trouble}");
    assert_eq!(stream.register().await?.committed.batch, 0);
    Ok(())
}
