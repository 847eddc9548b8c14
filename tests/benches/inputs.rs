//! Stream input benchmarks, in records per second.
//!
//! `kafka` reads from Apache Kafka and writes back to it. `receivers` ingests records over HTTP, each of which is
//! written to two disks. The servers, the senders and the cluster share one machine.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context;
use krafka::admin::{CreateTopicsOptions, NewTopic};
use krafka::{Kafka, Record};
use tepui_sdk::operator::Client;
use tepui_streaming::Job;
use tepui_streaming::register::{REGISTER_KEY, Register};
use tepui_testkit::KafkaServer;
use tokio::task::JoinSet;

use super::{Figure, Settings, streams};
use crate::harness::{MachineLock, PATIENCE, doors, eventually, within};

const TOPIC: &str = "in";
const PARTITIONS: i32 = 4;
/// Maximum number of messages awaiting the broker's acknowledgement.
const TOGETHER: usize = 10_000;
const SENDERS: u64 = 8;
/// Records per request.
const LINES: u64 = 1_000;

/// Job settings of both benchmarks: large back-to-back batches on two executors.
const QUICK: &str = "[batch]\ninterval_ms = 10\nmax_records = 200000\n[backpressure]\nenabled = false\n\
                     [executors]\ncount = 2\ncpus = 1\n";

async fn create_topic(kafka: &Kafka, name: &str) -> anyhow::Result<()> {
    let topic = NewTopic::new(name, PARTITIONS, 1)?;
    let mut created = kafka.admin().create_topics([topic], CreateTopicsOptions::default()).await?;
    created.remove(name).with_context(|| format!("no response for topic {name}"))??;
    Ok(())
}

async fn produce(kafka: &Kafka, messages: u64) -> anyhow::Result<()> {
    create_topic(kafka, TOPIC).await?;
    let producer = kafka.producer().build().await?;
    let mut under_way = Vec::new();
    for seq in 0..messages {
        let (key, amount, time) = (seq * 7_919 % 1_000, seq % 1_000, 1_700_000_000_000 + seq);
        let value = format!(r#"{{"seq":{seq},"key":"key-{key}","amount":{amount},"time":{time}}}"#);
        let partition = i32::try_from(seq % 4)?;
        under_way.push(producer.enqueue(Record::new(TOPIC, value).partition(partition)).await?);
        if under_way.len() == TOGETHER {
            for written in under_way.drain(..) {
                let _ = written.await?;
            }
        }
    }
    for written in under_way {
        let _ = written.await?;
    }
    Ok(producer.close().await?)
}

fn from_kafka(name: &str, brokers: &str, steps: &str, sink: &str, root: &Path) -> anyhow::Result<Job> {
    let text = format!(
        "name = '{name}'\n{steps}\n[source]\nkind = 'kafka'\nbrokers = '{brokers}'\ntopic = '{TOPIC}'\nfinite = true\n\
         columns = [{{ name = 'seq', type = 'int' }}, {{ name = 'key' }}, {{ name = 'amount', type = 'int' }}, \
         {{ name = 'time', type = 'int' }}]\nevent_time = {{ column = 'time', format = 'unix_ms' }}\n\
         [sink]\n{sink}\n[checkpoint]\npath = '{}/state-{name}'\n{QUICK}",
        root.display()
    );
    Ok(Job::from_toml_str(&text)?)
}

/// Runs the `kafka` benchmark. If Apache Kafka is not installed, reports the skip and returns no figures.
pub(super) async fn kafka(settings: &Settings) -> anyhow::Result<Vec<Figure>> {
    let _lock = MachineLock::exclusive()?;
    let Some(server) = tokio::task::spawn_blocking(KafkaServer::start).await? else { return Ok(Vec::new()) };
    let kafka = Kafka::builder(server.address()).connect().await?;
    Box::pin(produce(&kafka, if settings.short { 20_000 } else { 2_000_000 })).await?;
    let folder = tempfile::Builder::new().prefix("tepui-bench-").tempdir()?;
    let root = folder.path();
    let cluster = streams::cluster(settings, root).await?;
    let filter = "operators = [{ filter = 'amount >= 500' }]";
    let count = "window = { size = '10s' }\naggregate = { keys = ['key'], values = [{ function = 'count', as = 'n' }] }";
    let (mut passed, mut counted) = (Vec::new(), Vec::new());
    for run in 0..if settings.short { 1 } else { 3 } {
        let topic = format!("out-{run}");
        create_topic(&kafka, &topic).await?;
        let servers = server.address();
        let sink = format!("kind = 'kafka'\nbrokers = '{servers}'\ntopic = '{topic}'");
        let job = from_kafka(&format!("pass-{run}"), &servers, filter, &sink, root)?;
        passed.push(streams::run(&cluster, &job).await?.0);
        let sink = format!("kind = 'files'\npath = '{}/counts-{run}'", root.display());
        let job = from_kafka(&format!("count-{run}"), &servers, count, &sink, root)?;
        counted.push(streams::run(&cluster, &job).await?.0);
    }
    let one = "messages of one Apache Kafka on the same host, half of them back there by transactions";
    let other = "such messages, counted by key in windows of 10 s, into CSV files";
    Ok(vec![Figure::of("kafka", one, "/s", "", passed), Figure::of("kafka", other, "/s", "", counted)])
}

fn from_senders(name: &str, root: &Path) -> anyhow::Result<Job> {
    let root = root.display();
    let text = format!(
        "name = '{name}'\n[source]\nkind = 'http'\nlisten = '127.0.0.1:0'\nwal = '{root}/{name}/{{agent}}'\nnumbered = true\n\
         columns = [{{ name = 'sender', type = 'int' }}, {{ name = 'n', type = 'int' }}]\n\
         [sink]\nkind = 'files'\npath = '{root}/out-{name}'\n[checkpoint]\npath = '{root}/state-{name}'\n{QUICK}"
    );
    Ok(Job::from_toml_str(&text)?)
}

/// Sends requests sequentially, retrying each until it is accepted.
async fn send(door: String, sender: u64, requests: u64) -> anyhow::Result<()> {
    let http = reqwest::Client::builder().no_proxy().timeout(PATIENCE).build()?;
    for number in 1..=requests {
        let lines =
            (0..LINES).map(|line| format!("{{\"sender\":{sender},\"n\":{}}}\n", number * LINES + line));
        let body: String = lines.collect();
        let deadline = Instant::now() + PATIENCE;
        loop {
            let request = http.post(format!("http://{door}/records")).body(body.clone());
            let request = request.header("tepui-sender", sender.to_string()).header("tepui-number", number);
            if request.send().await.is_ok_and(|answer| answer.status().is_success()) {
                break;
            }
            anyhow::ensure!(Instant::now() < deadline, "{door} did not accept request {number}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    Ok(())
}

/// Waits until the stream has committed `records` records.
async fn committed(client: &Client, name: &str, records: u64) -> anyhow::Result<()> {
    within(PATIENCE * 5, "the last record", || async {
        let found = client.state_get(name, REGISTER_KEY).await.ok()?;
        let register: Register = serde_json::from_slice(&found.value.unwrap_or_default()).ok()?;
        (register.totals.records >= records).then_some(())
    })
    .await
}

pub(super) async fn receivers(settings: &Settings) -> anyhow::Result<Vec<Figure>> {
    let _lock = MachineLock::exclusive()?;
    let folder = tempfile::Builder::new().prefix("tepui-bench-").tempdir()?;
    let cluster = streams::cluster(settings, folder.path()).await?;
    let client = Client::new(cluster.masters())?;
    let requests = if settings.short { 5 } else { 250 };
    let (mut acknowledged, mut through) = (Vec::new(), Vec::new());
    for run in 0..if settings.short { 1 } else { 3 } {
        let job = from_senders(&format!("events-{run}"), folder.path())?;
        tepui::commands::submit::submit_job(&cluster.masters(), &job).await?;
        let open = || async { Some(doors(&job)).filter(|doors| doors.len() == 2) };
        let doors = eventually("two receivers", open).await?;
        // Warm-up: once one request is committed, the whole pipeline is up.
        let first = doors.first().context("no receiver found")?.1.clone();
        send(first, SENDERS, 1).await?;
        committed(&client, &job.name, LINES).await?;
        let began = Instant::now();
        let mut senders = JoinSet::new();
        for (sender, (_, door)) in (0..SENDERS).zip(doors.iter().cycle()) {
            senders.spawn(send(door.clone(), sender, requests));
        }
        while let Some(sent) = senders.join_next().await {
            sent??;
        }
        let records = SENDERS * requests * LINES;
        acknowledged.push(records as f64 / began.elapsed().as_secs_f64());
        committed(&client, &job.name, LINES + records).await?;
        through.push(records as f64 / began.elapsed().as_secs_f64());
        client.kill_driver(&job.name, None).await?;
    }
    let one = "records over HTTP, 1,000 a request, eight senders: on two disks and acknowledged";
    Ok(vec![
        Figure::of("receivers", one, "/s", "", acknowledged),
        Figure::of("receivers", "the same, until they are in CSV files", "/s", "", through),
    ])
}
