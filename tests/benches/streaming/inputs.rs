//! Stream input benchmarks, in records per second.
//!
//! `kafka` reads from Apache Kafka and writes back to it. `receivers` ingests records over HTTP, each of which is
//! written to two disks. The servers, the senders and the cluster share one machine.

use std::path::Path;
use std::time::Instant;

use anyhow::Context;
use krafka::admin::{CreateTopicsOptions, NewTopic};
use krafka::{Kafka, Record};
use tepui_sdk::operator::Client;
use tepui_streaming::Job;
use tepui_streaming::register::{REGISTER_KEY, Register};
use tepui_testkit::{KafkaServer, Wait};
use tepui_tests::harness::{MachineLock, WAIT_TIMEOUT, eventually, eventually_within, receiver_addresses};
use tokio::task::JoinSet;

use super::streams;
use crate::{Figure, Settings};

const TOPIC: &str = "in";
pub(super) const PARTITIONS: i32 = 4;
/// Maximum number of messages awaiting the broker's acknowledgement.
const MAX_IN_FLIGHT: usize = 10_000;
const SENDERS: u64 = 8;
const RECORDS_PER_REQUEST: u64 = 1_000;

/// Job settings of both benchmarks: large back-to-back batches on two executors.
const BATCH_SETTINGS: &str = "[batch]\ninterval_ms = 10\nmax_records = 200000\n[backpressure]\nenabled = false\n\
                     [executors]\ncount = 2\ncpus = 1\n";

pub(super) async fn create_topic(kafka: &Kafka, name: &str) -> anyhow::Result<()> {
    let topic = NewTopic::new(name, PARTITIONS, 1)?;
    let mut created = kafka.admin().create_topics([topic], CreateTopicsOptions::default()).await?;
    created.remove(name).with_context(|| format!("no response for topic {name}"))??;
    Ok(())
}

async fn produce(kafka: &Kafka, messages: u64) -> anyhow::Result<()> {
    create_topic(kafka, TOPIC).await?;
    let producer = kafka.producer().build().await?;
    let mut in_flight = Vec::new();
    for seq in 0..messages {
        let (key, amount, time) = (seq * 7_919 % 1_000, seq % 1_000, 1_700_000_000_000 + seq);
        let value = format!(r#"{{"seq":{seq},"key":"key-{key}","amount":{amount},"time":{time}}}"#);
        let partition = i32::try_from(seq % 4)?;
        in_flight.push(producer.enqueue(Record::new(TOPIC, value).partition(partition)).await?);
        if in_flight.len() == MAX_IN_FLIGHT {
            for written in in_flight.drain(..) {
                let _ = written.await?;
            }
        }
    }
    for written in in_flight {
        let _ = written.await?;
    }
    Ok(producer.close().await?)
}

fn kafka_job(name: &str, brokers: &str, steps: &str, sink: &str, root: &Path) -> anyhow::Result<Job> {
    let text = format!(
        "name = '{name}'\n{steps}\n[source]\nkind = 'kafka'\nbrokers = '{brokers}'\ntopic = '{TOPIC}'\nfinite = true\n\
         columns = [{{ name = 'seq', type = 'int' }}, {{ name = 'key' }}, {{ name = 'amount', type = 'int' }}, \
         {{ name = 'time', type = 'int' }}]\n\
         event_time = {{ column = 'time', format = 'unix_ms', watermark_delay = '0s' }}\n\
         [sink]\n{sink}\n[checkpoint]\npath = '{}/state-{name}'\n{BATCH_SETTINGS}",
        root.display()
    );
    Ok(Job::from_toml_str(&text)?)
}

/// Runs the `kafka` benchmark. If Apache Kafka is not installed, reports the skip and returns no figures.
pub(crate) async fn kafka(settings: &Settings) -> anyhow::Result<Vec<Figure>> {
    let _lock = MachineLock::exclusive()?;
    let Some(server) = tokio::task::spawn_blocking(KafkaServer::start).await? else { return Ok(Vec::new()) };
    let kafka = Kafka::builder(server.address()).connect().await?;
    Box::pin(produce(&kafka, if settings.short { 20_000 } else { 2_000_000 })).await?;
    let dir = tempfile::Builder::new().prefix("tepui-bench-").tempdir()?;
    let root = dir.path();
    let cluster = streams::start_cluster(settings, root).await?;
    let filter = "operators = [{ filter = 'amount >= 500' }]";
    let count = "window = { size = '10s' }\naggregate = { keys = ['key'], values = [{ function = 'count', as = 'n' }] }";
    let (mut passed, mut counted) = (Vec::new(), Vec::new());
    for run in 0..if settings.short { 1 } else { 3 } {
        let topic = format!("out-{run}");
        create_topic(&kafka, &topic).await?;
        let servers = server.address();
        let sink = format!("kind = 'kafka'\nbrokers = '{servers}'\ntopic = '{topic}'");
        let job = kafka_job(&format!("pass-{run}"), &servers, filter, &sink, root)?;
        passed.push(streams::run(&cluster, &job).await?);
        let sink = format!("kind = 'files'\npath = '{}/counts-{run}'", root.display());
        let job = kafka_job(&format!("count-{run}"), &servers, count, &sink, root)?;
        counted.push(streams::run(&cluster, &job).await?);
    }
    let pass_label = "messages of one Apache Kafka on the same host, half of them back there by transactions";
    let count_label = "such messages, counted by key in windows of 10 s, into CSV files";
    Ok(vec![
        Figure::of("kafka", pass_label, "/s", "", passed),
        Figure::of("kafka", count_label, "/s", "", counted),
    ])
}

fn receiver_job(name: &str, root: &Path) -> anyhow::Result<Job> {
    let root = root.display();
    let text = format!(
        "name = '{name}'\n[source]\nkind = 'http'\nlisten = '127.0.0.1:0'\nwal = '{root}/{name}/{{agent}}'\nnumbered = true\n\
         columns = [{{ name = 'sender', type = 'int' }}, {{ name = 'n', type = 'int' }}]\n\
         [sink]\nkind = 'files'\npath = '{root}/out-{name}'\n[checkpoint]\npath = '{root}/state-{name}'\n{BATCH_SETTINGS}"
    );
    Ok(Job::from_toml_str(&text)?)
}

/// Sends requests sequentially, retrying each until it is accepted.
async fn send(address: String, sender: u64, requests: u64) -> anyhow::Result<()> {
    let http = reqwest::Client::builder().no_proxy().timeout(WAIT_TIMEOUT).build()?;
    for number in 1..=requests {
        let lines = (0..RECORDS_PER_REQUEST)
            .map(|line| format!("{{\"sender\":{sender},\"n\":{}}}\n", number * RECORDS_PER_REQUEST + line));
        let body: String = lines.collect();
        let wait = Wait::up_to(WAIT_TIMEOUT);
        loop {
            let request = http.post(format!("http://{address}/records")).body(body.clone());
            let request = request.header("tepui-sender", sender.to_string()).header("tepui-number", number);
            if request.send().await.is_ok_and(|response| response.status().is_success()) {
                break;
            }
            wait.retry(|| format!("{address} did not accept request {number}")).await?;
        }
    }
    Ok(())
}

async fn wait_for_records(client: &Client, name: &str, records: u64) -> anyhow::Result<()> {
    eventually_within(WAIT_TIMEOUT * 5, "the last record", || async {
        let entry = client.state_get(name, REGISTER_KEY).await.ok()?;
        let register: Register = serde_json::from_slice(&entry.value.unwrap_or_default()).ok()?;
        (register.totals.records >= records).then_some(())
    })
    .await
}

pub(crate) async fn receivers(settings: &Settings) -> anyhow::Result<Vec<Figure>> {
    let _lock = MachineLock::exclusive()?;
    let dir = tempfile::Builder::new().prefix("tepui-bench-").tempdir()?;
    let cluster = streams::start_cluster(settings, dir.path()).await?;
    let client = Client::new(cluster.masters())?;
    let requests = if settings.short { 5 } else { 250 };
    let (mut acknowledged, mut end_to_end) = (Vec::new(), Vec::new());
    for run in 0..if settings.short { 1 } else { 3 } {
        let job = receiver_job(&format!("events-{run}"), dir.path())?;
        tepui::commands::work::submit::submit_job(&cluster.masters(), &job).await?;
        let open = || async { Some(receiver_addresses(&job)).filter(|addresses| addresses.len() == 2) };
        let addresses = eventually("two receivers", open).await?;
        // Warm-up: once one request is committed, the whole pipeline is up.
        let first = addresses.first().context("no receiver found")?.1.clone();
        send(first, SENDERS, 1).await?;
        wait_for_records(&client, &job.name, RECORDS_PER_REQUEST).await?;
        let start = Instant::now();
        let mut senders = JoinSet::new();
        for (sender, (_, address)) in (0..SENDERS).zip(addresses.iter().cycle()) {
            senders.spawn(send(address.clone(), sender, requests));
        }
        while let Some(sent) = senders.join_next().await {
            sent??;
        }
        let records = SENDERS * requests * RECORDS_PER_REQUEST;
        acknowledged.push(records as f64 / start.elapsed().as_secs_f64());
        wait_for_records(&client, &job.name, RECORDS_PER_REQUEST + records).await?;
        end_to_end.push(records as f64 / start.elapsed().as_secs_f64());
        client.kill_driver(&job.name, None).await?;
    }
    let label = "records over HTTP, 1,000 a request, eight senders: on two disks and acknowledged";
    Ok(vec![
        Figure::of("receivers", label, "/s", "", acknowledged),
        Figure::of("receivers", "the same, until they are in CSV files", "/s", "", end_to_end),
    ])
}
