//! Structured Streaming to files, with the example job: kills of every process, a partition, and leader changes.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Context;

use super::job::{Job, assert_contains};
use crate::harness::{Cluster, Kafka};

const EXAMPLE: &str = "examples/spark/copy_stream.py";
const PRODUCE_INTERVAL: Duration = Duration::from_millis(200);

on_both_versions!(kafka_records_are_copied_once_despite_kills);
async fn kafka_records_are_copied_once_despite_kills(cluster: &mut Cluster) -> anyhow::Result<()> {
    copy_from_kafka(cluster, async |cluster, job| {
        let executor = cluster.wait_for_tasks(job.name, 1).await?.remove(0);
        cluster.kill_task(&executor)?;
        cluster.wait_for_replacement(job.name, &executor, 1).await?;
        wait_for_progress(cluster, job).await?;

        cluster.kill_driver(job.name).await?;
        let driver = cluster.wait_for_driver(job.name, 2).await?;
        wait_for_progress(cluster, job).await?;

        cluster.kill_host(driver.agent).await?;
        cluster.wait_for_driver(job.name, 3).await?;
        cluster.restart_host(driver.agent).await?;
        wait_for_progress(cluster, job).await?;

        let executors = cluster.wait_for_tasks(job.name, 1).await?;
        cluster.kill_leader().await?;
        wait_for_progress(cluster, job).await?;
        assert_eq!(cluster.tasks(job.name).await?, executors);
        assert_eq!(cluster.driver(job.name).await?.generation(), 3);
        Ok(())
    })
    .await
}

on_both_versions!(a_driver_that_is_cut_off_halts_before_its_successor_starts);
async fn a_driver_that_is_cut_off_halts_before_its_successor_starts(
    cluster: &mut Cluster,
) -> anyhow::Result<()> {
    copy_from_kafka(cluster, async |cluster, job| {
        let driver = cluster.wait_for_driver(job.name, 1).await?;
        assert!(cluster.pids(&driver).len() >= 2, "the driver is a JVM and a Python process");
        cluster.cut_off(driver.agent).await?;
        cluster
            .wait_until("the successor's launch", async || {
                Ok(cluster.driver(job.name).await?.generation() > 1)
            })
            .await?;
        assert_eq!(cluster.pids(&driver), Vec::<i32>::new());
        assert_contains(&cluster.task_log(&driver), "halting driver");
        wait_for_progress(cluster, job).await?;
        cluster.heal()?;
        wait_for_progress(cluster, job).await
    })
    .await
}

on_both_versions!(twenty_leader_kills_restart_nothing);
async fn twenty_leader_kills_restart_nothing(cluster: &mut Cluster) -> anyhow::Result<()> {
    let job = Job::new(cluster, "copy")?;
    job.submit(cluster, &["--num-executors=2"], EXAMPLE, &[]).await?;
    wait_for_progress(cluster, &job).await?;
    let executors = cluster.wait_for_tasks(job.name, 2).await?;
    for _ in 0..20 {
        cluster.kill_leader().await?;
        wait_for_progress(cluster, &job).await?;
        assert_eq!(cluster.tasks(job.name).await?, executors);
    }
    // The driver still gets updates and offers, and has launched nothing in between.
    cluster.kill_task(&executors[0])?;
    assert_eq!(cluster.wait_for_replacement(job.name, &executors[0], 2).await?[1].id, "executor-3.g1");
    wait_for_progress(cluster, &job).await?;
    stop(cluster, &job).await?;
    let output = read_output(&job)?;
    assert_eq!(output, (0..output.len()).collect::<Vec<_>>());
    Ok(())
}

on_both_versions!(a_driver_halts_during_a_long_outage_and_resumes_after_it);
async fn a_driver_halts_during_a_long_outage_and_resumes_after_it(
    cluster: &mut Cluster,
) -> anyhow::Result<()> {
    let job = Job::new(cluster, "copy")?;
    job.submit(cluster, &["--num-executors=1"], EXAMPLE, &[]).await?;
    wait_for_progress(cluster, &job).await?;
    let mut tasks = cluster.wait_for_tasks(job.name, 1).await?;
    tasks.push(cluster.wait_for_driver(job.name, 1).await?);
    cluster.allow_failures(".g1");
    for master in 0..3 {
        cluster.servers.kill_master(master);
    }
    let have_exited = async || Ok(tasks.iter().all(|task| cluster.pids(task).is_empty()));
    cluster.wait_until("the driver and its executor to exit", have_exited).await?;
    (0..3).try_for_each(|master| cluster.servers.start_master(master))?;
    wait_for_progress(cluster, &job).await?;
    stop(cluster, &job).await?;
    let output = read_output(&job)?;
    assert_eq!(output, (0..output.len()).collect::<Vec<_>>());
    Ok(())
}

/// Produces numbers for as long as `faults` runs, and then checks that the output has each once.
async fn copy_from_kafka(
    cluster: &mut Cluster,
    faults: impl AsyncFnOnce(&mut Cluster, &Job) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let kafka = Box::pin(Kafka::start("numbers", 2)).await?;
    let job = Job::new(cluster, "copy")?;
    let options = ["--num-executors=1", "--jars", &cluster.engine.kafka_jars()?];
    job.submit(cluster, &options, EXAMPLE, &["--kafka", &kafka.address(), "numbers"]).await?;
    let is_done = Cell::new(false);
    let producing = Box::pin(async {
        let (mut produced, mut ticks) = (0, tokio::time::interval(PRODUCE_INTERVAL));
        while !is_done.get() {
            ticks.tick().await;
            kafka.produce((produced..produced + 20).map(|number: usize| number.to_string())).await?;
            produced += 20;
        }
        anyhow::Ok(produced)
    });
    let injecting = Box::pin(async {
        wait_for_progress(cluster, &job).await?;
        faults(cluster, &job).await.map(|()| is_done.set(true))
    });
    let (produced, ()) = tokio::try_join!(producing, injecting)?;
    cluster
        .wait_until(&format!("{produced} records"), async || Ok(read_output(&job)?.len() >= produced))
        .await?;
    stop(cluster, &job).await?;
    assert_eq!(read_output(&job)?, (0..produced).collect::<Vec<_>>());
    Ok(())
}

async fn stop(cluster: &Cluster, job: &Job) -> anyhow::Result<()> {
    // An executor fails if its driver exits before stopping it.
    cluster.allow_failures("executor");
    cluster.tepui(&["kill-driver", job.name]).await?;
    cluster.wait_until_idle().await
}

async fn wait_for_progress(cluster: &Cluster, job: &Job) -> anyhow::Result<()> {
    let before = read_output(job)?.len();
    cluster
        .wait_until(&format!("more than {before} records"), async || Ok(read_output(job)?.len() > before))
        .await
}

/// Returns the sorted numbers in the files that the sink's log lists as committed.
fn read_output(job: &Job) -> anyhow::Result<Vec<usize>> {
    let dir = job.dir.join("output");
    let mut files = BTreeSet::new();
    for entry in std::fs::read_dir(dir.join("_spark_metadata")).into_iter().flatten() {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with('.') {
            continue;
        }
        // The first line is the format's version. A compacted log repeats the entries of earlier ones.
        for line in std::fs::read_to_string(entry.path())?.lines().skip(1) {
            let record: serde_json::Value = serde_json::from_str(line)?;
            let name = record["path"].as_str().and_then(|path| path.rsplit('/').next());
            files.insert(dir.join(name.context("an entry has no path")?));
        }
    }
    let mut numbers = Vec::new();
    for file in files {
        for line in std::fs::read_to_string(file)?.lines() {
            numbers.push(line.parse()?);
        }
    }
    numbers.sort_unstable();
    Ok(numbers)
}
