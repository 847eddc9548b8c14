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
use tepui_streaming::testing::Minio;
use tepui_testkit::{EACH_ONCE, Prerequisite, recount, require};
use tepui_tests::harness::{TestCluster, eventually, was_logged};

use crate::streams::fixture::{self, EXECUTOR, SubmittedJob, ensure_exactly_once, signal, wait_for_exit};

const GENERATOR_SOURCE: &str =
    "kind = 'generator'\npartitions = 1\nrecords_per_second = 100\n[executors]\ncount = 1";

/// Builds a job with a file sink. `rest` continues the `[source]` table.
fn job(root: &Path, name: &str, rest: &str) -> anyhow::Result<Job> {
    let root = root.display();
    Ok(Job::from_toml_str(&format!(
        "name = '{name}'\nslots = 2\n[sink]\nkind = 'files'\npath = '{root}/{name}'\n[checkpoint]\npath = '{root}/state-{name}'\n\
         [batch]\ninterval_ms = 200\n[source]\n{rest}"
    ))?)
}

fn receiver_job(root: &Path, name: &str) -> anyhow::Result<Job> {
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

async fn ensure_counted_once(stream: &SubmittedJob) -> anyhow::Result<()> {
    let last = stream.stop().await?;
    ensure_exactly_once(recount("records", &stream.job.sink.path, 1, last)).context(stream.job.name.clone())
}

async fn a_stalled_executor_is_replaced(test: &TestCluster, root: &Path) -> anyhow::Result<()> {
    let stream = SubmittedJob::new(test, job(root, "silent", GENERATOR_SOURCE)?, &[]).await?;
    stream.wait_for_progress().await?;
    let executors = stream.processes(EXECUTOR).await?;
    signal(&executors, SIGSTOP);
    stream.wait_for_progress().await?;
    signal(&executors, SIGCONT);
    assert_eq!(stream.wait_for_progress().await?.generation, 1);
    ensure_counted_once(&stream).await
}

async fn a_commit_whose_response_is_lost_counts_once(test: &TestCluster, root: &Path) -> anyhow::Result<()> {
    let stream = SubmittedJob::new(test, job(root, "unanswered", GENERATOR_SOURCE)?, &["Unanswered"]).await?;
    assert_eq!(stream.wait_for_progress().await?.generation, 1, "the driver recognizes its own write");
    assert!(was_logged(test.cluster.dir(), "lost on purpose: Ok(Ok("));
    ensure_counted_once(&stream).await
}

async fn corrupt_state_stops_the_job_until_it_is_restored(
    test: &TestCluster,
    root: &Path,
) -> anyhow::Result<()> {
    let counted = format!(
        "{GENERATOR_SOURCE}\n[window]\nsize = '1h'\n[aggregate]\nkeys = ['key']\nvalues = [{{ function = 'count', as = 'n' }}]"
    );
    let stream = SubmittedJob::new(test, job(root, "damaged", &counted)?, &["Published:2:pause"]).await?;
    let driver = stream.wait_for_pause().await?;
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
    stream.wait_for_driver(|driver| driver.state() == DriverState::DriverFailed).await?;
    let error = stream.wait_for_error().await?;
    assert!(error.contains(name) && error.contains("SHA-256"), "{error}");
    assert_eq!(stream.register().await?.committed, before);
    flip()?;
    stream.submit().await?;
    assert_eq!(stream.wait_for_progress().await?.trouble, None);
    stream.stop().await.map(drop)
}

async fn an_unavailable_bucket_stalls_the_job(test: &TestCluster, root: &Path) -> anyhow::Result<()> {
    let Some(mut server) = tokio::task::spawn_blocking(|| Minio::start(true)).await? else { return Ok(()) };
    let summed = format!(
        "records = 500\n{GENERATOR_SOURCE}\n[window]\nsize = '1h'\n[aggregate]\nkeys = ['key']\n\
         values = [{{ function = 'count', as = 'n' }}, {{ function = 'sum', column = 'amount', as = 'sum' }}]"
    );
    // Small batches, so that input remains after the second batch even on a slow machine.
    let summed = edit(job(root, "bucket", &summed)?.as_toml(), &[("batch.max_records", 100.into())])?;
    server.hand_out("wrong");
    let stream =
        SubmittedJob::new(test, server.keep(&Job::from_toml_str(&summed)?), &["Published:2:pause"]).await?;
    stream.wait_for_stall(Some("its bucket: SignatureDoesNotMatch")).await?;
    server.hand_out(Minio::SECRET);
    let driver = stream.wait_for_pause().await?;
    server.stop();
    signal(&[driver], SIGKILL);
    stream.wait_for_stall(Some("its bucket: Connection refused")).await?;
    let _server = tokio::task::spawn_blocking(|| {
        server.begin();
        server
    })
    .await?;
    stream.wait_for_driver(|driver| driver.state() == DriverState::DriverFinished).await?;
    assert_eq!(stream.register().await?.generation, 2, "waiting costs no restart");
    ensure_exactly_once(recount("sums", &stream.job.sink.path, 1, 500))
}

async fn a_receiver_crashes_between_append_and_response(
    test: &TestCluster,
    root: &Path,
    numbered: bool,
) -> anyhow::Result<()> {
    let stream =
        SubmittedJob::new(test, receiver_job(root, &format!("numbered-{numbered}"))?, &["Appended"]).await?;
    stream.send(numbered.then_some(1), &record(1)).await?;
    let request = stream.request(0, numbered.then_some(2), &record(2)).context("a receiver")?;
    let response = request.header("tepui-fail-point", "Appended").send().await;
    assert!(response.is_err(), "{response:?}");
    stream.wait_until("record that was never acknowledged", |register| register.totals.records == 2).await?;
    for seq in [2, 3] {
        stream.send(numbered.then_some(seq), &record(seq)).await?;
    }
    let (records, expected) = if numbered { (3, EACH_ONCE) } else { (4, "0/2 is there twice") };
    stream.wait_until("last record", |register| register.totals.records >= records).await?;
    assert_eq!(stream.stop().await?, records);
    let verdict = recount("records", &stream.job.sink.path, 1, 3);
    assert_eq!(verdict, expected);
    Ok(())
}

/// Returns a job with one acknowledged and planned record whose receivers have been killed, and the PID of its paused
/// driver.
async fn job_with_unread_wal(
    test: &TestCluster,
    root: &Path,
    name: &str,
) -> anyhow::Result<(SubmittedJob, i32)> {
    let stream = SubmittedJob::new(test, receiver_job(root, name)?, &["Planned:1:pause"]).await?;
    stream.send(Some(1), &record(1)).await?;
    let driver = stream.wait_for_pause().await?;
    let receivers = stream.processes(EXECUTOR).await?;
    signal(&receivers, SIGKILL);
    wait_for_exit(&receivers).await?;
    Ok((stream, driver))
}

async fn losing_both_disks_fails_the_job(test: &TestCluster, root: &Path) -> anyhow::Result<()> {
    let (stream, driver) = Box::pin(job_with_unread_wal(test, root, "wiped")).await?;
    fs::remove_dir_all(root.join("wal-wiped"))?;
    signal(&[driver], SIGKILL);
    let error = stream.wait_for_error().await?;
    assert!(error.contains("were acknowledged but are no longer on any disk"), "{error}");
    assert_eq!(stream.stop().await?, 0);
    Ok(())
}

async fn a_lost_wal_is_read_from_its_replica(test: &TestCluster, root: &Path) -> anyhow::Result<()> {
    let (stream, driver) = Box::pin(job_with_unread_wal(test, root, "halved")).await?;
    fs::remove_dir_all(fs::read_dir(root.join("wal-halved"))?.next().context("a disk")??.path())?;
    signal(&[driver], SIGKILL);
    stream.send(Some(2), &record(2)).await?;
    stream.wait_until("last record", |register| register.totals.records >= 2).await?;
    ensure_counted_once(&stream).await
}

async fn a_job_without_executors_reports_a_stall(test: &TestCluster, root: &Path) -> anyhow::Result<()> {
    let stream =
        SubmittedJob::new(test, job(root, "greedy", &format!("{GENERATOR_SOURCE}\ncpus = 17"))?, &[]).await?;
    stream.wait_for_stall(Some("its executors: none is connected")).await?;
    stream.stop().await?;
    let status = stream.status(&[]).await?;
    assert!(status.contains("FINISHED") && !status.contains("waiting for"), "{status}");
    Ok(())
}

async fn unplaced_executors_are_reported(test: &TestCluster, root: &Path) -> anyhow::Result<()> {
    let crowded = edit(receiver_job(root, "crowded")?.as_toml(), &[("executors.count", 3.into())])?;
    let stream = SubmittedJob::new(test, Job::from_toml_str(&crowded)?, &[]).await?;
    let is_reported = async || {
        stream.send(None, &record(1)).await.ok()?;
        stream.status(&[]).await.ok()?.contains("2 of 3 executors run").then_some(())
    };
    eventually("the status to report the missing executor", || Box::pin(is_reported())).await?;
    stream.stop().await?;

    let greedy = edit(receiver_job(root, "deaf")?.as_toml(), &[("executors.cpus", 17.into())])?;
    let stream = SubmittedJob::new(test, Job::from_toml_str(&greedy)?, &[]).await?;
    stream.wait_for_stall(Some("its receivers: 0 of 2 executors run")).await?;
    stream.stop().await.map(drop)
}

async fn unreachable_wals_are_reported(test: &TestCluster, root: &Path) -> anyhow::Result<()> {
    let stream = SubmittedJob::new(test, receiver_job(root, "away")?, &[]).await?;
    stream.send(Some(1), &record(1)).await?;

    // Simulate the WAL endpoint files of two agents that never return. Together they may hide both copies of a WAL.
    let mut endpoint_files = Vec::new();
    for id in ["absent1", "absent2"] {
        let file = stream.job.checkpoint.path.join(format!("receivers/{id}.json"));
        let endpoint = format!(r#"{{"id":"{id}","address":"127.0.0.1:1","agent":"absentee-{id}"}}"#);
        fs::write(root.join("card"), endpoint)?;
        fs::rename(root.join("card"), &file)?;
        endpoint_files.push(file);
    }
    stream.wait_for_stall(Some("absentee")).await?;

    for file in endpoint_files {
        fs::remove_file(file)?;
    }
    stream.wait_for_stall(None).await?;
    stream.stop().await.map(drop)
}

async fn the_commit_of_a_replaced_driver_is_fenced(test: &TestCluster, root: &Path) -> anyhow::Result<()> {
    let job = job(root, "zombie", GENERATOR_SOURCE)?;
    let spec = fixture::spec_with_fail_points(&job, &["BeforeCommit:3:pause"])?;
    let stream = SubmittedJob::with_spec(test, job, spec).await?;
    let (successor, log) = stream.resume_after_replacement(test).await?;
    let fenced = format!("generation 1 of this driver has been replaced by generation {successor}");
    assert!(log.contains(&fenced), "{log}");
    ensure_counted_once(&stream).await
}

#[tokio::test(flavor = "multi_thread")]
async fn each_stream_failure_has_its_documented_outcome() -> anyhow::Result<()> {
    if !require(Prerequisite::Python) {
        return Ok(());
    }

    let _cores = crate::load::reserve_all_cores().await?;
    let dir = tempfile::tempdir()?;
    let root = dir.path();
    let test = &fixture::start_stable_cluster().await?;

    tokio::try_join!(
        Box::pin(a_stalled_executor_is_replaced(test, root)),
        Box::pin(a_commit_whose_response_is_lost_counts_once(test, root)),
        Box::pin(corrupt_state_stops_the_job_until_it_is_restored(test, root)),
        Box::pin(a_receiver_crashes_between_append_and_response(test, root, true)),
        Box::pin(a_receiver_crashes_between_append_and_response(test, root, false)),
        Box::pin(losing_both_disks_fails_the_job(test, root)),
        Box::pin(a_lost_wal_is_read_from_its_replica(test, root)),
        Box::pin(a_job_without_executors_reports_a_stall(test, root)),
        Box::pin(an_unavailable_bucket_stalls_the_job(test, root)),
        Box::pin(unreachable_wals_are_reported(test, root)),
        Box::pin(unplaced_executors_are_reported(test, root)),
    )?;
    // Runs alone because it pauses an agent.
    Box::pin(the_commit_of_a_replaced_driver_is_fenced(test, root)).await
}

#[test]
fn the_plan_reports_the_guarantee_of_a_job() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let plan = |job: Job, format: &str| {
        let path = dir.path().join("job.toml");
        fs::write(&path, job.as_toml())?;
        let output = std::process::Command::new(crate::TEPUI)
            .args(["stream", "plan", "--offline", "--output", format])
            .arg(path)
            .output()?;
        anyhow::ensure!(output.status.success(), "{output:?}");
        Ok(String::from_utf8(output.stdout)?)
    };
    let once = plan(job(dir.path(), "once", GENERATOR_SOURCE)?, "table")?;
    assert!(
        once.starts_with("once: exactly-once") && once.contains("source") && once.contains("sink"),
        "{once}"
    );
    let maybe: serde_json::Value = serde_json::from_str(&plan(receiver_job(dir.path(), "maybe")?, "json")?)?;
    assert_eq!(maybe["guarantee"], "at-least-once");
    assert!(maybe["because"].as_str().is_some_and(|reason| reason.contains("sender")), "{maybe}");
    Ok(())
}
