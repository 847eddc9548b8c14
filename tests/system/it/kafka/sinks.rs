//! Apache Kafka and PostgreSQL sinks on real processes: a replaced driver resumes in the middle of publishing, and
//! Kafka has an outage. The topic is read with Kafka's own consumer and the table with SQL, and `recount.py` checks
//! both.

use std::path::Path;

use anyhow::Context;
use tepui_streaming::Job;
use tepui_streaming::testing::{Apache, Broker, Postgres};
use tepui_testkit::{Prerequisite, recount_lines, require};
use tepui_tests::harness::TestCluster;

use crate::streams::fixture::{self, SubmittedJob, ensure_exactly_once};

/// Starts a job of numbered records. Returns it after its first driver, paused with a batch half published, has been
/// replaced and then resumed.
async fn start_with_zombie_driver(
    test: &TestCluster,
    root: &Path,
    name: &str,
    sink: &str,
) -> anyhow::Result<SubmittedJob> {
    let job = Job::from_toml_str(&format!(
        "name = '{name}'\nslots = 2\n[source]\nkind = 'generator'\npartitions = 1\nrecords_per_second = 100\n\
         [executors]\ncount = 1\n[checkpoint]\npath = '{}/{name}'\n[batch]\ninterval_ms = 200\n[sink]\n{sink}",
        root.display()
    ))?;
    let spec = fixture::spec_with_fail_points(&job, &["MidPublish:3:pause"])?;
    let stream = SubmittedJob::with_spec(test, job, spec).await?;
    let (successor, log) = stream.resume_after_replacement(test).await.context(name.to_owned())?;
    assert!(successor > 1 && log.contains("the stream stops"), "{log}");
    Ok(stream)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replaced_driver_adds_nothing_to_topic_or_table() -> anyhow::Result<()> {
    if !require(Prerequisite::Python) {
        return Ok(());
    }

    let _core = crate::load::reserve_core().await?;
    let dir = tempfile::tempdir()?;
    let test = fixture::start_cluster().await?;
    let (Some(apache), Some(database)) = (Apache::start(), Postgres::start().await) else { return Ok(()) };
    let mut broker = Broker::Apache(apache);

    let table = format!("kind = 'postgres'\nurl = '{}'\ntable = 'numbers'\ncreate = true", database.url());
    let last = Box::pin(start_with_zombie_driver(&test, dir.path(), "table", &table)).await?.stop().await?;
    let rows = Postgres::query(&database.url(), "SELECT partition, seq FROM numbers").await;
    let lines: Vec<String> = rows.iter().map(|row| row.join(",")).collect();
    ensure_exactly_once(recount_lines("records", &lines, last)).context("the table")?;

    broker.create_topic("numbers", 2).await;
    let topic = format!("kind = 'kafka'\nbrokers = '{}'\ntopic = 'numbers'", broker.servers());
    let stream = Box::pin(start_with_zombie_driver(&test, dir.path(), "topic", &topic)).await?;
    let Broker::Apache(server) = &mut broker else { unreachable!("it is Apache Kafka") };
    server.stop();
    stream.wait_for_stall(Some("its sink")).await?;
    server.begin();
    stream.wait_for_progress().await?;
    let last = stream.stop().await?;
    let messages = broker.committed(&["numbers".to_owned()]).await;
    let lines: Vec<String> =
        messages.iter().map(|message| format!("{},{}", message["partition"], message["seq"])).collect();
    ensure_exactly_once(recount_lines("records", &lines, last)).context("the topic")
}
