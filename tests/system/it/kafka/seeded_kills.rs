//! Seeded kills of real processes under two chained jobs: numbered records go over HTTP into Apache Kafka, and their
//! sums from there into PostgreSQL. The topics are read with Kafka's own consumer and the tables with SQL, and
//! `recount.py` checks both.
//!
//! The seed determines where each job's first driver crashes, and which other processes are killed in which order. What
//! those are doing at that moment depends on the machine's timing.

use std::cell::Cell;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context;
use nix::sys::signal::Signal::SIGKILL;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use tepui_streaming::Job;
use tepui_streaming::testing::{Apache, Broker, Postgres, seeds};
use tepui_testkit::{Prerequisite, recount_lines, require, scale};
use tepui_tests::harness::{TestCluster, WAIT_TIMEOUT};
use tokio::time::{MissedTickBehavior, interval};

use crate::streams::fixture::{self, DRIVER, EXECUTOR, SubmittedJob, ensure_exactly_once, signal};

const RECORDS_PER_REQUEST: u64 = 10;
const REQUEST_INTERVAL: Duration = Duration::from_millis(50);
/// Fail points that every batch passes.
const FAIL_POINTS: [&str; 6] =
    ["Planned", "MidSlots", "BeforeCommit", "Committed", "MidPublish", "Published"];
/// Sequence number, and thus event time, of the record that closes all windows except its own.
const CLOSING_SEQ: u64 = 1_000_000_000;

#[derive(Clone, Copy, Debug)]
enum Victim {
    Driver,
    Executor,
    Receiver,
    Leader,
    /// An agent and all processes that run on it.
    Agent,
}

fn topic(seed: u64) -> String {
    format!("numbers-{seed}")
}

fn build_jobs(seed: u64, broker: &Broker, database: &Postgres, dir: &Path) -> anyhow::Result<[Job; 2]> {
    let root = dir.display();
    let kafka = format!("kind = 'kafka'\nbrokers = '{}'\ntopic = '{}'", broker.servers(), topic(seed));
    let job = |name: &str, rest: String| {
        Job::from_toml_str(&format!(
            "name = '{name}-{seed}'\nslots = 2\n[checkpoint]\npath = '{root}/{name}-{seed}'\n[batch]\ninterval_ms = 100\n\
             [backpressure]\nenabled = false\n[executors]\ncount = 2\ncpus = 0.2\n[source]\n\
             columns = [{{ name = 'seed', type = 'int' }}, {{ name = 'seq', type = 'int' }}, {{ name = 'key', type = 'int' }}]\n{rest}"
        ))
    };
    let received = format!(
        "kind = 'http'\nlisten = '127.0.0.1:0'\nwal = '{root}/{{agent}}'\nnumbered = true\n[sink]\n{kafka}"
    );
    // No `sink.key`, which would hide duplicate rows. `CLOSING_SEQ` looks like a date in seconds.
    let summed = format!(
        "{kafka}\ncheck_epoch_unit = false\n\
         event_time = {{ column = 'seq', format = 'unix_ms', watermark_delay = '20ms', max_idle = '0s' }}\n\
         [window]\nsize = '10ms'\n\
         [aggregate]\nkeys = ['key']\nvalues = [{{ function = 'count', as = 'n' }}, {{ function = 'sum', column = 'seq', as = 'sum' }}]\n\
         [sink]\nkind = 'postgres'\nurl = '{}'\ntable = 'sums_{seed}'\ncreate = true",
        database.url()
    );
    Ok([job("received", received)?, job("summed", summed)?])
}

/// Sends records until `done` is set, and counts the acknowledged ones in `sent`.
async fn feed(seed: u64, job: &SubmittedJob, sent: &Cell<u64>, done: &Cell<bool>) -> anyhow::Result<()> {
    let line = |seq: u64| format!("{{\"seed\":{seed},\"seq\":{seq},\"key\":{}}}\n", seq % 997);
    let number = || Some(sent.get() / RECORDS_PER_REQUEST + 1);
    let mut ticker = interval(REQUEST_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while !done.get() {
        ticker.tick().await;
        let last = sent.get() + RECORDS_PER_REQUEST;
        job.send(number(), &(sent.get() + 1..=last).map(line).collect::<String>()).await?;
        sent.set(last);
    }
    job.send(number(), &line(CLOSING_SEQ)).await
}

/// Kills the first or second process of the victim's kind. Masters and agents are restarted immediately.
async fn kill_victim(
    test: &mut TestCluster,
    jobs: [&SubmittedJob; 2],
    victim: Victim,
    index: usize,
) -> anyhow::Result<()> {
    let pids = match victim {
        Victim::Driver => jobs[index].processes(DRIVER).await?,
        Victim::Receiver => jobs[0].processes(EXECUTOR).await?,
        Victim::Executor => jobs[1].processes(EXECUTOR).await?,
        Victim::Leader => {
            let leader = test.cluster.wait_for_leader(WAIT_TIMEOUT).await?;
            test.cluster.kill_master(leader);
            return test.cluster.start_master(leader);
        }
        Victim::Agent => {
            test.cluster.kill_agent_host(index);
            return test.cluster.start_agent(index);
        }
    };
    signal(&[pids[index % pids.len()]], SIGKILL);
    Ok(())
}

/// Runs both jobs to completion and returns the number of records before the closing one.
async fn run(test: &mut TestCluster, seed: u64, [received, summed]: [Job; 2]) -> anyhow::Result<u64> {
    let (mut rng, start) = (SmallRng::seed_from_u64(seed), Instant::now());
    let points = [(); 2].map(|()| {
        format!("{}:{}", FAIL_POINTS[rng.random_range(0..FAIL_POINTS.len())], rng.random_range(1..5))
    });
    let mut victims = [Victim::Driver, Victim::Executor, Victim::Receiver, Victim::Leader, Victim::Agent];
    victims.shuffle(&mut rng);
    let received = SubmittedJob::new(test, received, &[&points[0]]).await?;
    let summed = SubmittedJob::new(test, summed, &[&points[1]]).await?;
    let (sent, done, mut history) = (Cell::new(0), Cell::new(false), points.join(", "));
    let kills = async {
        for job in [&received, &summed] {
            job.wait_until("second driver", |register| register.generation > 1).await?;
        }
        for (turn, victim) in victims.into_iter().enumerate() {
            // Kills alternate between hitting a flowing pipeline and hitting the recovery from the previous kill. At
            // most two come in a row, because a slot that loses three executors stops its job.
            if turn % 2 == usize::from(seed.is_multiple_of(2)) {
                let before = sent.get() + RECORDS_PER_REQUEST;
                summed
                    .wait_until(&format!("record after {history}"), |register| {
                        register.totals.records > before
                    })
                    .await?;
            }
            history += &format!(", {victim:?} at {:.1?}", start.elapsed());
            kill_victim(test, [&received, &summed], victim, rng.random_range(0..2)).await?;
        }
        done.set(true);
        anyhow::Ok(())
    };
    tokio::try_join!(Box::pin(kills), Box::pin(feed(seed, &received, &sent, &done)))?;
    let closing = Some(i64::try_from(CLOSING_SEQ)?);
    summed
        .wait_until(&format!("the closing record after {history}"), |register| {
            register.committed.max_event_ms == closing
        })
        .await?;
    tokio::try_join!(received.stop(), summed.stop())?;
    print_line(&format!("seed {seed}: {history}; {} records in {:.1?}", sent.get(), start.elapsed()));
    Ok(sent.get())
}

#[expect(clippy::print_stdout, reason = "a test's output")]
fn print_line(line: &str) {
    println!("{line}");
}

#[tokio::test(flavor = "multi_thread")]
async fn topic_and_table_have_each_record_once_despite_kills() -> anyhow::Result<()> {
    if !require(Prerequisite::Python) {
        return Ok(());
    }

    let _core = crate::load::reserve_core().await?;
    let dir = tempfile::tempdir()?;
    let mut test = fixture::start_cluster().await?;
    let (Some(apache), Some(database)) = (Apache::start(), Postgres::start().await) else { return Ok(()) };
    let (broker, mut runs) = (Broker::Apache(apache), Vec::new());
    for seed in seeds(scale(1, 2)) {
        // A single partition preserves the order, so that no record is late.
        broker.create_topic(&topic(seed), 1).await;
        let last = Box::pin(run(&mut test, seed, build_jobs(seed, &broker, &database, dir.path())?)).await;
        let last = last.with_context(|| format!("TEPUI_STREAM_SEED={seed}\n{}", test.cluster.log_tails()))?;
        let rows =
            Postgres::query(&database.url(), &format!("SELECT window_start, key, n, sum FROM sums_{seed}"))
                .await;
        let lines: Vec<String> = rows.iter().map(|row| row.join(",")).collect();
        ensure_exactly_once(recount_lines("sums", &lines, last))
            .with_context(|| format!("the table of seed {seed}"))?;
        runs.push((seed, last));
    }
    // Read all topics at once, because the consumer takes seconds to start.
    let messages = broker.committed(&runs.iter().map(|(seed, _)| topic(*seed)).collect::<Vec<_>>()).await;
    for (seed, last) in runs {
        let numbers = messages
            .iter()
            .filter(|message| message["seed"] == seed)
            .map(|message| message["seq"].as_u64().unwrap_or_default());
        let lines: Vec<String> =
            numbers.map(|seq| format!("0,{}", if seq == CLOSING_SEQ { last + 1 } else { seq })).collect();
        ensure_exactly_once(recount_lines("records", &lines, last + 1))
            .with_context(|| format!("the topic of seed {seed}"))?;
    }
    Ok(())
}
