//! Spark Streaming with a socket receiver, a write-ahead log, `updateStateByKey` and a checkpoint.
//!
//! A socket cannot replay, so each kill comes when a round of words is logged but not yet processed.

use std::io::Write;
use std::net::{TcpListener, TcpStream};

use super::job::{Counts, Job, ROUND_WORDS, generate_words, recount};
use crate::harness::Cluster;

on_both_versions!(counts_survive_kills_of_the_receiver_and_the_driver);
async fn counts_survive_kills_of_the_receiver_and_the_driver(cluster: &mut Cluster) -> anyhow::Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    listener.set_nonblocking(true)?;
    let accept = async || {
        cluster.wait_for("the receiver", async || Ok(listener.accept().ok().map(|(socket, _)| socket))).await
    };
    let job = Job::new(cluster, "totals")?;
    let options = ["--num-executors=1", "--executor-cores=2", "spark.authenticate=true"];
    let port = listener.local_addr()?.port().to_string();
    job.submit(cluster, &options, "tests/external/engines/spark/dstream_job.py", &[&port]).await?;

    let mut socket = accept().await?;
    socket.write_all(generate_words(1).as_bytes())?;
    check_totals(cluster, &job, 1).await?;

    send_while_held(cluster, &job, &mut socket, 2).await?;
    cluster.kill_task(&cluster.wait_for_tasks(job.name, 1).await?[0])?;
    job.remove("hold")?;
    socket = accept().await?;
    check_totals(cluster, &job, 2).await?;

    send_while_held(cluster, &job, &mut socket, 3).await?;
    let driver = cluster.wait_for_driver(job.name, 1).await?;
    // A successor on another host cannot read this sandbox, so the restored settings must not refer to it.
    std::fs::remove_file(cluster.sandbox(&driver)?.join("job_files.py"))?;
    cluster.kill_task(&driver)?;
    job.remove("hold")?;
    socket = accept().await?;
    check_totals(cluster, &job, 3).await?;
    socket.write_all(generate_words(4).as_bytes())?;
    check_totals(cluster, &job, 4).await?;
    assert_eq!(cluster.driver(job.name).await?.generation(), 2);
    Ok(())
}

async fn send_while_held(
    cluster: &Cluster,
    job: &Job,
    socket: &mut TcpStream,
    round: usize,
) -> anyhow::Result<()> {
    job.write("hold", "")?;
    job.wait_for_file(cluster, "held").await?;
    job.remove("held")?;
    socket.write_all(generate_words(round).as_bytes())?;
    cluster
        .wait_until("the words to be logged", async || Ok(job.read("received")? == Some(round * ROUND_WORDS)))
        .await
}

async fn check_totals(cluster: &Cluster, job: &Job, rounds: usize) -> anyhow::Result<()> {
    let is_complete = |totals: &Counts| totals.values().sum::<usize>() >= rounds * ROUND_WORDS;
    let totals = cluster.wait_for("the totals", async || Ok(job.read("totals")?.filter(is_complete))).await?;
    assert_eq!(totals, recount(&(1..=rounds).map(generate_words).collect::<String>()));
    Ok(())
}
