//! Streams whose executors follow their load, on real processes.

use std::path::Path;

use nix::sys::signal::Signal::SIGKILL;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tepui_proto::resources::Resources;
use tepui_proto::stream_scaling::{ScalingReason, StreamScaling};
use tepui_sdk::v1;
use tepui_streaming::Job;
use tepui_streaming::local::published_files;
use tepui_streaming::testing::seeds;
use tepui_tests::harness::{self, TestCluster, receiver_addresses};

use crate::TEPUI;
use crate::streams::fixture::{self, DRIVER, EXECUTOR, SubmittedJob, signal, spec_with_fail_points};

/// A request or a file has many batches of these.
const RECORDS: u64 = 2000;
const BATCHES: &str = "batch = { max_records = 100, interval_ms = 50 }\nbackpressure.enabled = false";

/// Waits until the job has this many running executors, and returns them.
async fn wait_for_executors(
    test: &TestCluster,
    stream: &SubmittedJob,
    count: usize,
) -> anyhow::Result<Vec<v1::Task>> {
    let operator = test.operator()?;
    let name = format!("{} executor", stream.job.name);
    let list = async || {
        let mut tasks = operator.get_tasks().await.ok()?.tasks;
        tasks.retain(|task| task.name() == name && task.state() == v1::TaskState::TaskRunning);
        (tasks.len() == count).then_some(tasks)
    };
    stream.eventually(&format!("{count} executors"), list).await
}

fn sum_cpus(tasks: &[v1::Task]) -> f64 {
    let resources: Vec<_> = tasks.iter().flat_map(|task| task.resources.clone()).collect();
    Resources::from_proto(&resources).map_or(0.0, |resources| resources.scalar("cpus").to_f64())
}

/// Checks that the output has each number below `count` once.
async fn recount(stream: &SubmittedJob, count: u64) -> anyhow::Result<()> {
    let has_all = |register: &tepui_streaming::register::Register| {
        register.totals.records >= count && register.published
    };
    stream.wait_until("all records", has_all).await?;

    let mut numbers = Vec::new();
    for file in published_files(&stream.job.sink.path)? {
        for line in std::fs::read_to_string(file)?.lines().skip(1) {
            numbers.push(line.parse::<u64>()?);
        }
    }
    numbers.sort_unstable();
    anyhow::ensure!(numbers.iter().copied().eq(0..count), "{} rows for {count} records", numbers.len());
    Ok(())
}

fn build_file_job(dir: &Path) -> anyhow::Result<Job> {
    let root = dir.display();
    std::fs::create_dir(dir.join("in"))?;
    Ok(Job::from_toml_str(&format!(
        "name = 'files'
        source = {{ kind = 'files', path = '{root}/in', columns = [{{ name = 'n', type = 'int' }}] }}
        sink = {{ kind = 'files', path = '{root}/out' }}
        {BATCHES}"
    ))?)
}

fn add_file(dir: &Path, numbers: std::ops::Range<u64>) -> anyhow::Result<()> {
    let name = format!("{}.csv", numbers.start);
    let rows: String = numbers.map(|number| format!("{number}\n")).collect();
    std::fs::write(dir.join(&name), format!("n\n{rows}"))?;
    Ok(std::fs::rename(dir.join(&name), dir.join("in").join(name))?)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quiet_stream_gives_its_executors_back_and_regains_them_within_its_quota() -> anyhow::Result<()> {
    let test = harness::start(harness::options(TEPUI, 1, 2)).await?;
    let dir = tempfile::tempdir()?;
    let job = build_file_job(dir.path())?;
    let job = Job::from_toml_str(&format!("role = 'etl'\n{}", job.as_toml()))?;
    test.run(&["quota", "set", "etl", "--limit", "cpus:1.2"]).await?;

    // Its first executors show that the agents share its directories.
    let stream = SubmittedJob::new(&test, job, &[]).await?;
    assert_eq!(sum_cpus(&wait_for_executors(&test, &stream, 2).await?), 0.1);
    wait_for_executors(&test, &stream, 0).await?;

    add_file(dir.path(), 0..10)?;
    recount(&stream, 10).await?;
    wait_for_executors(&test, &stream, 0).await?;
    stream.wait_for_scaling("no executors", |scaling| scaling.executors == 0).await?;
    assert!(stream.status(&[]).await?.contains("the driver runs the batches itself"));

    add_file(dir.path(), 10..RECORDS)?;
    let scaling = stream.wait_for_scaling("executors without room", |scaling| scaling.unplaced == 2).await?;
    assert_eq!(sum_cpus(&wait_for_executors(&test, &stream, 2).await?), 1.0);
    recount(&stream, RECORDS).await?;

    let decisions = Vec::from_iter(scaling.recent.iter().map(|decision| (decision.to, decision.reason)));
    assert_eq!(
        decisions,
        [(2, ScalingReason::Start), (0, ScalingReason::Quiet), (4, ScalingReason::Backlog)]
    );
    let pauses = stream.wait_for_status("a status", |_| true).await?.pauses;
    assert!(pauses.is_empty(), "{pauses:?}");

    test.run(&["stream", "scale", "files", "1"]).await?;
    wait_for_executors(&test, &stream, 1).await?;
    stream.wait_for_scaling("a fixed number", StreamScaling::is_empty).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn executors_give_way_to_their_driver_if_it_needs_their_quota() -> anyhow::Result<()> {
    let test = harness::start(harness::options(TEPUI, 1, 2)).await?;
    let dir = tempfile::tempdir()?;
    let job = build_file_job(dir.path())?;
    let job = Job::from_toml_str(&format!("role = 'etl'\n{}", job.as_toml()))?;
    test.run(&["quota", "set", "etl", "--limit", "mem:400"]).await?;

    add_file(dir.path(), 0..RECORDS)?;
    let stream = SubmittedJob::new(&test, job, &[]).await?;
    wait_for_executors(&test, &stream, 4).await?;

    let mut larger = spec_with_fail_points(&stream.job, &[])?;
    larger.resources = Resources::parse("cpus:0.1;mem:390")?.to_proto();
    test.waiting_operator()?.update_driver(larger, None).await?;
    stream.wait_until("the larger driver", |register| register.generation > 1).await?;

    add_file(dir.path(), RECORDS..2 * RECORDS)?;
    recount(&stream, 2 * RECORDS).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_of_an_earlier_release_keeps_two_full_executors() -> anyhow::Result<()> {
    let test = harness::start(harness::options(TEPUI, 1, 2)).await?;
    let dir = tempfile::tempdir()?;
    let job = build_file_job(dir.path())?;
    let mut spec = spec_with_fail_points(&job, &[])?;
    let variables = &mut spec.command.get_or_insert_default().environment.get_or_insert_default().variables;
    variables.retain(|variable| variable.name() != "TEPUI_ELASTIC");

    add_file(dir.path(), 0..RECORDS)?;
    let stream = SubmittedJob::with_spec(&test, job, spec).await?;
    recount(&stream, RECORDS).await?;
    assert_eq!(sum_cpus(&wait_for_executors(&test, &stream, 2).await?), 1.0);
    assert!(!stream.status(&[]).await?.contains("its load needs"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn extra_executors_read_the_wals_of_two_receivers_despite_kills() -> anyhow::Result<()> {
    let test = fixture::start_cluster().await?;
    for seed in seeds(1) {
        let dir = tempfile::tempdir()?;
        let root = dir.path().display();
        let job = Job::from_toml_str(&format!(
            "name = 'received-{seed}'
            source = {{ kind = 'http', listen = '127.0.0.1:0', numbered = true, columns = [{{ name = 'n', type = 'int' }}] }}
            sink = {{ kind = 'files', path = '{root}/out' }}
            checkpoint.path = '{root}/state'
            {BATCHES}"
        ))?;

        // The first driver dies while it scales.
        let mut rng = SmallRng::seed_from_u64(seed);
        let point = ["Planned", "MidSlots", "BeforeCommit", "Committed"][rng.random_range(0..4)];
        let stream = SubmittedJob::new(&test, job, &[&format!("{point}:{}", rng.random_range(2..8))]).await?;
        assert_eq!(sum_cpus(&wait_for_executors(&test, &stream, 2).await?), 0.1);
        let receivers = stream.processes(EXECUTOR).await?;

        let mut requests = 0;
        let mut send_backlog = async || {
            for _ in 0..RECORDS / 100 {
                let body: String = (0..100).map(|n| format!("{{\"n\":{}}}\n", 100 * requests + n)).collect();
                requests += 1;
                stream.send(Some(requests), &body).await?;
            }
            anyhow::Ok(())
        };
        send_backlog().await?;
        stream.wait_until("the second driver", |register| register.generation > 1).await?;
        send_backlog().await?;
        assert_eq!(sum_cpus(&wait_for_executors(&test, &stream, 4).await?), 1.1);

        let mut victims = stream.processes(EXECUTOR).await?;
        victims.retain(|pid| !receivers.contains(pid));
        victims.extend(stream.processes(DRIVER).await?);
        signal(&[victims[rng.random_range(0..victims.len())]], SIGKILL);
        send_backlog().await?;

        recount(&stream, 3 * RECORDS).await?;
        assert_eq!(receiver_addresses(&stream.job).len(), 2, "TEPUI_STREAM_SEED={seed}");
        stream.stop().await?;
    }
    Ok(())
}
