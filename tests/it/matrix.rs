//! Failure matrix of streams on real processes: the failures that a plain kill does not cause.
//!
//! Each case has its own job. The cases mostly wait, so they share a cluster and run concurrently.

use std::fs;
use std::path::Path;

use anyhow::Context;
use nix::sys::signal::Signal::{SIGCONT, SIGKILL, SIGSTOP};
use tepui_proto::tepui::operator::DriverState;
use tepui_streaming::Job;
use tepui_streaming::job::edit;
use tepui_streaming::testing::{EACH_ONCE, Minio, recount};
use tepui_tests::harness::{TestCluster, eventually, was_logged};

use crate::jobs::{self, EXECUTOR, Submitted, each_once, gone, signal};

const GENERATED: &str =
    "kind = 'generator'\npartitions = 1\nrecords_per_second = 100\n[executors]\ncount = 1";

/// Builds a job with a file sink. `rest` continues the `[source]` table.
fn job(root: &Path, name: &str, rest: &str) -> anyhow::Result<Job> {
    let root = root.display();
    Ok(Job::from_toml_str(&format!(
        "name = '{name}'\nslots = 2\n[sink]\nkind = 'files'\npath = '{root}/{name}'\n[checkpoint]\npath = '{root}/state-{name}'\n\
         [batch]\ninterval_ms = 200\n[source]\n{rest}"
    ))?)
}

fn receiving(root: &Path, name: &str) -> anyhow::Result<Job> {
    let source = format!(
        "kind = 'http'\nlisten = '127.0.0.1:0'\nwal = '{}/wal-{name}/{{agent}}'\n\
         columns = [{{ name = 'partition', type = 'int' }}, {{ name = 'seq', type = 'int' }}]",
        root.display()
    );
    job(root, name, &source)
}

fn record(seq: u64) -> String {
    format!("{{\"partition\":0,\"seq\":{seq}}}\n")
}

async fn counted_once(stream: &Submitted) -> anyhow::Result<()> {
    let last = stream.stop().await?;
    each_once(recount("records", &stream.job.sink.path, 1, last)).context(stream.job.name.clone())
}

async fn an_executor_that_stands_still_is_replaced(test: &TestCluster, root: &Path) -> anyhow::Result<()> {
    let stream = Submitted::new(test, job(root, "silent", GENERATED)?, &[]).await?;
    stream.goes_on().await?;
    let executors = stream.processes(EXECUTOR).await?;
    signal(&executors, SIGSTOP);
    stream.goes_on().await?;
    signal(&executors, SIGCONT);
    assert_eq!(stream.goes_on().await?.generation, 1);
    counted_once(&stream).await
}

async fn a_commit_whose_answer_is_lost_counts_once(test: &TestCluster, root: &Path) -> anyhow::Result<()> {
    let stream = Submitted::new(test, job(root, "unanswered", GENERATED)?, &["Unanswered"]).await?;
    assert_eq!(stream.goes_on().await?.generation, 1, "the driver recognizes its own write");
    assert!(was_logged(test.cluster.dir(), "lost on purpose: Ok(Ok("));
    counted_once(&stream).await
}

async fn damaged_state_stops_the_job_until_it_is_put_back(
    test: &TestCluster,
    root: &Path,
) -> anyhow::Result<()> {
    let counted = format!(
        "{GENERATED}\n[window]\nsize = '1h'\n[aggregate]\nkeys = ['key']\nvalues = [{{ function = 'count', as = 'n' }}]"
    );
    let stream = Submitted::new(test, job(root, "damaged", &counted)?, &["Published:2:pause"]).await?;
    let driver = stream.paused().await?;
    let before = stream.register().await?.committed;
    let name = &before.state.files().next().context("a state file")?.name;
    let path = stream.job.checkpoint.path.join("state").join(name);
    let flip = || {
        let mut content = fs::read(&path)?;
        *content.last_mut().context("a byte")? ^= 1;
        anyhow::Ok(fs::write(&path, content)?)
    };
    flip()?;
    signal(&[driver], SIGKILL);
    stream.driver(|driver| driver.state() == DriverState::DriverFailed).await?;
    let trouble = stream.trouble().await?;
    assert!(trouble.contains(name) && trouble.contains("SHA-256"), "{trouble}");
    assert_eq!(stream.register().await?.committed, before);
    flip()?;
    stream.submit().await?;
    assert_eq!(stream.goes_on().await?.trouble, None);
    stream.stop().await.map(drop)
}

async fn a_bucket_that_refuses_or_is_away_is_waited_for(
    test: &TestCluster,
    root: &Path,
) -> anyhow::Result<()> {
    let Some(mut server) = tokio::task::spawn_blocking(|| Minio::start(true)).await? else { return Ok(()) };
    let summed = format!(
        "records = 500\n{GENERATED}\n[window]\nsize = '1h'\n[aggregate]\nkeys = ['key']\n\
         values = [{{ function = 'count', as = 'n' }}, {{ function = 'sum', column = 'amount', as = 'sum' }}]"
    );
    // Small batches, so that input remains after the second batch even on a slow machine.
    let summed = edit(job(root, "bucket", &summed)?.as_toml(), &[("batch.max_records", 100.into())])?;
    server.hand_out("wrong");
    let stream =
        Submitted::new(test, server.keep(&Job::from_toml_str(&summed)?), &["Published:2:pause"]).await?;
    stream.waits_for(Some("its bucket: SignatureDoesNotMatch")).await?;
    server.hand_out(Minio::SECRET);
    let driver = stream.paused().await?;
    server.stop();
    signal(&[driver], SIGKILL);
    stream.waits_for(Some("its bucket: Connection refused")).await?;
    let _server = tokio::task::spawn_blocking(|| {
        server.begin();
        server
    })
    .await?;
    stream.driver(|driver| driver.state() == DriverState::DriverFinished).await?;
    assert_eq!(stream.register().await?.generation, 2, "waiting costs no restart");
    each_once(recount("sums", &stream.job.sink.path, 1, 500))
}

async fn a_receiver_dies_between_disk_and_answer(
    test: &TestCluster,
    root: &Path,
    numbered: bool,
) -> anyhow::Result<()> {
    let stream =
        Submitted::new(test, receiving(root, &format!("numbered-{numbered}"))?, &["Appended"]).await?;
    stream.send(numbered.then_some(1), &record(1)).await?;
    let request = stream.request(0, numbered.then_some(2), &record(2)).context("a receiver")?;
    let answer = request.header("tepui-fail-point", "Appended").send().await;
    assert!(answer.is_err(), "{answer:?}");
    stream.until("record that was never acknowledged", |register| register.totals.records == 2).await?;
    for seq in [2, 3] {
        stream.send(numbered.then_some(seq), &record(seq)).await?;
    }
    let (records, expected) = if numbered { (3, EACH_ONCE) } else { (4, "0/2 is there twice") };
    stream.until("last record", |register| register.totals.records >= records).await?;
    assert_eq!(stream.stop().await?, records);
    let said = recount("records", &stream.job.sink.path, 1, 3);
    assert!(said.as_ref().is_none_or(|said| said == expected), "{said:?}");
    Ok(())
}

/// Returns a job with one acknowledged and planned record whose receivers have been killed, and the PID of its paused
/// driver.
async fn unread_on_disks(test: &TestCluster, root: &Path, name: &str) -> anyhow::Result<(Submitted, i32)> {
    let stream = Submitted::new(test, receiving(root, name)?, &["Planned:1:pause"]).await?;
    stream.send(Some(1), &record(1)).await?;
    let driver = stream.paused().await?;
    let receivers = stream.processes(EXECUTOR).await?;
    signal(&receivers, SIGKILL);
    gone(&receivers).await?;
    Ok((stream, driver))
}

async fn the_loss_of_both_disks_stops_the_job_and_is_named(
    test: &TestCluster,
    root: &Path,
) -> anyhow::Result<()> {
    let (stream, driver) = unread_on_disks(test, root, "wiped").await?;
    fs::remove_dir_all(root.join("wal-wiped"))?;
    signal(&[driver], SIGKILL);
    let trouble = stream.trouble().await?;
    assert!(trouble.contains("were acknowledged but are no longer on any disk"), "{trouble}");
    assert_eq!(stream.stop().await?, 0);
    Ok(())
}

async fn what_a_lost_disk_had_is_read_from_the_other_one(
    test: &TestCluster,
    root: &Path,
) -> anyhow::Result<()> {
    let (stream, driver) = unread_on_disks(test, root, "halved").await?;
    fs::remove_dir_all(fs::read_dir(root.join("wal-halved"))?.next().context("a disk")??.path())?;
    signal(&[driver], SIGKILL);
    stream.send(Some(2), &record(2)).await?;
    stream.until("last record", |register| register.totals.records >= 2).await?;
    counted_once(&stream).await
}

async fn a_job_without_executors_says_so(test: &TestCluster, root: &Path) -> anyhow::Result<()> {
    let stream = Submitted::new(test, job(root, "greedy", &format!("{GENERATED}\ncpus = 17"))?, &[]).await?;
    stream.waits_for(Some("its executors: none is connected")).await?;
    stream.stop().await?;
    let status = stream.status(&[]).await?;
    assert!(status.contains("FINISHED") && !status.contains("waiting for"), "{status}");
    Ok(())
}

async fn executors_without_a_place_are_named(test: &TestCluster, root: &Path) -> anyhow::Result<()> {
    let crowded = edit(receiving(root, "crowded")?.as_toml(), &[("executors.count", 3.into())])?;
    let stream = Submitted::new(test, Job::from_toml_str(&crowded)?, &[]).await?;
    let told = async || {
        stream.send(None, &record(1)).await.ok()?;
        stream.status(&[]).await.ok()?.contains("2 of 3 executors run").then_some(())
    };
    eventually("the status to report the missing executor", || Box::pin(told())).await?;
    stream.stop().await?;

    let greedy = edit(receiving(root, "deaf")?.as_toml(), &[("executors.cpus", 17.into())])?;
    let stream = Submitted::new(test, Job::from_toml_str(&greedy)?, &[]).await?;
    stream.waits_for(Some("its receivers: 0 of 2 executors run")).await?;
    stream.stop().await.map(drop)
}

async fn logs_that_are_away_are_named(test: &TestCluster, root: &Path) -> anyhow::Result<()> {
    let stream = Submitted::new(test, receiving(root, "away")?, &[]).await?;
    stream.send(Some(1), &record(1)).await?;
    // Simulate the WAL endpoint file left by an agent that never returns.
    let card = stream.job.checkpoint.path.join("receivers/absent.json");
    fs::write(root.join("card"), r#"{"id":"absent","address":"127.0.0.1:1","agent":"absentee"}"#)?;
    fs::rename(root.join("card"), &card)?;
    stream.waits_for(Some("absentee")).await?;
    fs::remove_file(card)?;
    stream.waits_for(None).await?;
    stream.stop().await.map(drop)
}

async fn the_commit_of_a_replaced_driver_is_fenced(test: &TestCluster, root: &Path) -> anyhow::Result<()> {
    let job = job(root, "zombie", GENERATED)?;
    let spec = jobs::failing(&job, &["BeforeCommit:3:pause"])?;
    let stream = Submitted::with_spec(test, job, spec).await?;
    let (successor, said) = stream.wakes_up_replaced(test).await?;
    let fenced = format!("generation 1 of this driver has been replaced by generation {successor}");
    assert!(said.contains(&fenced), "{said}");
    counted_once(&stream).await
}

#[tokio::test(flavor = "multi_thread")]
async fn each_stream_failure_has_its_documented_outcome() -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    let (test, root) = (&jobs::cluster().await?, folder.path());
    tokio::try_join!(
        Box::pin(an_executor_that_stands_still_is_replaced(test, root)),
        Box::pin(a_commit_whose_answer_is_lost_counts_once(test, root)),
        Box::pin(damaged_state_stops_the_job_until_it_is_put_back(test, root)),
        Box::pin(a_receiver_dies_between_disk_and_answer(test, root, true)),
        Box::pin(a_receiver_dies_between_disk_and_answer(test, root, false)),
        Box::pin(the_loss_of_both_disks_stops_the_job_and_is_named(test, root)),
        Box::pin(what_a_lost_disk_had_is_read_from_the_other_one(test, root)),
        Box::pin(a_job_without_executors_says_so(test, root)),
        Box::pin(a_bucket_that_refuses_or_is_away_is_waited_for(test, root)),
        Box::pin(logs_that_are_away_are_named(test, root)),
        Box::pin(executors_without_a_place_are_named(test, root)),
    )?;
    // Runs alone because it pauses an agent.
    Box::pin(the_commit_of_a_replaced_driver_is_fenced(test, root)).await
}

#[test]
fn the_plan_reports_the_guarantee_of_a_job() -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    let plan = |job: Job, format: &str| {
        let path = folder.path().join("job.toml");
        fs::write(&path, job.as_toml())?;
        let output = std::process::Command::new(crate::TEPUI)
            .args(["stream", "plan", "--output", format])
            .arg(path)
            .output()?;
        anyhow::ensure!(output.status.success(), "{output:?}");
        Ok(String::from_utf8(output.stdout)?)
    };
    let once = plan(job(folder.path(), "once", GENERATED)?, "table")?;
    assert!(
        once.starts_with("once: exactly-once") && once.contains("source") && once.contains("sink"),
        "{once}"
    );
    let maybe: serde_json::Value = serde_json::from_str(&plan(receiving(folder.path(), "maybe")?, "json")?)?;
    assert_eq!(maybe["guarantee"], "at-least-once");
    assert!(maybe["because"].as_str().is_some_and(|why| why.contains("sender")), "{maybe}");
    Ok(())
}
