//! Exactly-once test on real processes: stream drivers crash at every fail point. A Python program that reads only the
//! published output recounts it.

use std::path::{Path, PathBuf};

use anyhow::Context;
use tepui_proto::tepui::operator::{Driver, DriverSpec, DriverState};
use tepui_sdk::operator::Client;
use tepui_streaming::Job;
use tepui_testkit::{Prerequisite, recount, require};
use tepui_tests::harness;

use crate::TEPUI;
use crate::streams::fixture::{ensure_exactly_once, spec_with_fail_points};

const PARTITIONS: u64 = 3;
/// Number of records per partition.
const RECORDS: u64 = 10_000;
/// Fail point of each driver generation, optionally with the first batch at which it triggers.
const FAIL_POINTS: [&str; 10] = [
    "Claimed",
    "Recovered",
    "Planned:2",
    "MidSlots:4",
    "BeforeCommit:6",
    "Committed:8",
    "MidPublish:10",
    "Published:12",
    "Claimed",
    "Recovered",
];

/// Returns the driver spec of a job over numbered records whose drivers crash at `points`, and its output directory.
fn stream_spec(
    root: &Path,
    name: &str,
    steps: &str,
    points: &[&str],
) -> anyhow::Result<(DriverSpec, PathBuf)> {
    let dir = root.display();
    let text = format!(
        "name = '{name}'\nslots = 3\n[source]\nkind = 'generator'\npartitions = {PARTITIONS}\nrecords = {RECORDS}\n\
         records_per_second = 100000\n{steps}\n[sink]\nkind = 'files'\npath = '{dir}/{name}'\n\
         [checkpoint]\npath = '{dir}/state-{name}'\n[batch]\ninterval_ms = 50\nmax_records = 600\n\
         [backpressure]\nenabled = false\n[executors]\ncpus = 0.2\n"
    );
    Ok((spec_with_fail_points(&Job::from_toml_str(&text)?, points)?, root.join(name)))
}

async fn wait_for_finish(operator: &Client, name: &str) -> anyhow::Result<Driver> {
    harness::eventually(&format!("{name} to finish"), || async {
        let drivers = operator.get_drivers(Some(name)).await.ok()?;
        drivers.into_iter().find(|driver| driver.state() == DriverState::DriverFinished)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn driver_crashes_at_every_fail_point_lose_and_duplicate_nothing() -> anyhow::Result<()> {
    if !require(Prerequisite::Python) {
        return Ok(());
    }

    let _core = crate::load::reserve_core().await?;
    let test = harness::start(harness::options(TEPUI, 3, 2)).await?;
    let dir = tempfile::tempdir()?;
    let operator = test.operator()?;
    let passed = "[[operators]]\nproject = [{ column = 'partition' }, { column = 'seq' }]";
    let (spec, records) = stream_spec(dir.path(), "records", passed, &FAIL_POINTS)?;
    operator.submit_driver(spec).await?;
    let summed = "[window]\nsize = '20ms'\n[aggregate]\nkeys = ['key']\n\
                  values = [{ function = 'count', as = 'n' }, { function = 'sum', column = 'amount', as = 'sum' }]";
    // Few batches of this job close a window, and those publish a single file, so `MidPublish` is skipped.
    let points: Vec<&str> =
        FAIL_POINTS.into_iter().filter(|point| !point.starts_with("MidPublish")).collect();
    let (spec, sums) = stream_spec(dir.path(), "sums", summed, &points)?;
    operator.submit_driver(spec).await?;
    for (name, crashes) in [("records", FAIL_POINTS.len()), ("sums", points.len())] {
        let driver = wait_for_finish(&operator, name).await.with_context(|| test.cluster.log_tails())?;
        let killed = |message: &str| message.contains("SIGKILL");
        let kills = driver.attempts.iter().filter(|attempt| killed(attempt.message())).count();
        assert_eq!((kills, driver.attempts.len()), (crashes, crashes + 1), "{name}: {:#?}", driver.attempts);
    }

    for (what, dir) in [("records", &records), ("sums", &sums)] {
        ensure_exactly_once(recount(what, dir, PARTITIONS, RECORDS)).context(what)?;
    }
    // The recount must detect duplicated and lost output.
    let mut files = tepui_streaming::local::published_files(&records)?;
    let file = files.pop().context("a published file")?;
    std::fs::copy(&file, file.with_file_name("part-more.csv"))?;
    let finds = |word| recount("records", &records, PARTITIONS, RECORDS).contains(word);
    assert!(finds("twice"));
    std::fs::remove_file(file.with_file_name("part-more.csv"))?;
    std::fs::remove_file(&file)?;
    assert!(finds("lost"));
    Ok(())
}
