//! Senders of single records to a stream. A record has one column, `n`, whose value no other record has.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::Context;
use krafka::producer::Producer;
use krafka::{Kafka, Record};
use serde_json::Value;
use tempfile::TempDir;
use tepui_testkit::Wait;
use tepui_tests::harness::WAIT_TIMEOUT;

use crate::cluster::{BenchCluster, create_dir};
use crate::streaming::inputs::create_topic;

const TOPIC: &str = "in";
/// Senders that wait for their receivers must not slow down the start of many streams.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// The values of `n` that are reserved for each stream.
pub(super) const RECORDS_PER_STREAM: u64 = 1_000_000_000;

pub(super) enum Input {
    Files(TempDir),
    Http(HttpInput),
    Kafka { producer: Box<Producer>, brokers: String },
}

pub(super) struct HttpInput {
    client: reqwest::Client,
    master: String,
    /// The port of the receiver that acknowledged the last request.
    port: Option<u64>,
}

impl Input {
    pub(super) fn files() -> anyhow::Result<Self> {
        let dir = create_dir()?;
        fs::create_dir(dir.path().join("in"))?;
        fs::write(dir.path().join("in/0.csv"), "n\n")?;
        Ok(Self::Files(dir))
    }

    pub(super) fn http(cluster: &BenchCluster, client: &reqwest::Client) -> Self {
        let master = cluster.servers.masters().swap_remove(0);
        Self::Http(HttpInput { client: client.clone(), master, port: None })
    }

    pub(super) async fn kafka(brokers: String) -> anyhow::Result<Self> {
        // A broker serves a connection's requests in order, so on the reader's connection each would wait for a fetch.
        let kafka = Box::pin(Kafka::builder(brokers.clone()).connect()).await?;
        Box::pin(create_topic(&kafka, TOPIC)).await?;
        let producer = Box::pin(kafka.producer().linger(Duration::ZERO).build()).await?;
        Ok(Self::Kafka { producer: Box::new(producer), brokers })
    }
}

pub(super) fn create_http_client() -> anyhow::Result<reqwest::Client> {
    Ok(reqwest::Client::builder().no_proxy().timeout(WAIT_TIMEOUT).build()?)
}

/// The only sender of a stream. It sends one record at a time.
pub(super) struct Sender {
    pub(super) stream: String,
    input: Input,
    last_record: u64,
}

impl Sender {
    pub(super) fn new(index: u64, input: Input) -> Self {
        Self { stream: format!("s{index}"), input, last_record: index * RECORDS_PER_STREAM }
    }

    pub(super) fn describe_source(&self) -> String {
        let keys = match &self.input {
            Input::Files(dir) => format!("kind = 'files', path = '{}/in'", dir.path().display()),
            Input::Http(_) => {
                "kind = 'http', listen = '127.0.0.1:0', wal = 'wal/{agent}', numbered = true".to_owned()
            }
            Input::Kafka { brokers, .. } => {
                format!("kind = 'kafka', brokers = '{brokers}', topic = '{TOPIC}'")
            }
        };
        format!("source = {{ {keys}, columns = [{{ name = 'n', type = 'int' }}] }}")
    }

    /// Sends `count` records at the times of a Poisson process. Returns each record with the time when it was due, so
    /// that a slow acknowledgement counts against the records that wait behind it.
    pub(super) async fn send_over(
        &mut self,
        count: usize,
        duration: Duration,
    ) -> anyhow::Result<Vec<(u64, Instant)>> {
        let mut sent = Vec::new();
        for due_at in draw_times(count, duration) {
            tokio::time::sleep_until(due_at.into()).await;
            self.last_record += 1;
            Box::pin(self.send(self.last_record)).await?;
            sent.push((self.last_record, due_at));
        }
        Ok(sent)
    }

    async fn send(&mut self, record: u64) -> anyhow::Result<()> {
        match &mut self.input {
            Input::Files(dir) => {
                let staged = dir.path().join("staged");
                fs::write(&staged, format!("n\n{record}\n"))?;
                fs::rename(staged, dir.path().join(format!("in/{record}.csv")))?;
            }
            Input::Http(input) => {
                let wait = Wait::up_to(WAIT_TIMEOUT).every(RETRY_INTERVAL);
                while let Err(error) = input.post(&self.stream, record).await {
                    wait.retry(|| format!("send to stream {}: {error:#}", self.stream)).await?;
                }
            }
            Input::Kafka { producer, .. } => {
                let _metadata = producer.send(Record::new(TOPIC, encode(record))).await?;
            }
        }
        Ok(())
    }
}

impl HttpInput {
    async fn post(&mut self, stream: &str, record: u64) -> anyhow::Result<()> {
        let port = match self.port.take() {
            Some(port) => port,
            None => self.find_port(stream).await?,
        };

        let request = self.client.post(format!("http://127.0.0.1:{port}/records")).body(encode(record));
        let request = request.header("tepui-job", stream).header("tepui-sender", "bench");
        let response = request.header("tepui-number", record % RECORDS_PER_STREAM).send().await?;
        // Only a connection whose response was read to its end is used again.
        let _body = response.error_for_status()?.bytes().await?;

        self.port = Some(port);
        Ok(())
    }

    async fn find_port(&self, stream: &str) -> anyhow::Result<u64> {
        let url = format!("http://{}/tepui/v1/endpoints?service={stream}", self.master);
        let endpoints: Value = self.client.get(url).send().await?.error_for_status()?.json().await?;
        endpoints[0]["port"].as_u64().context("it has no receiver")
    }
}

/// Returns the times of a Poisson process that starts now. Given their number, they are uniform and independent.
pub(super) fn draw_times(count: usize, duration: Duration) -> Vec<Instant> {
    let started_at = Instant::now();
    let mut times: Vec<Instant> = (0..count).map(|_| started_at + duration.mul_f64(rand::random())).collect();
    times.sort_unstable();
    times
}

pub(super) fn encode(record: u64) -> String {
    format!("{{\"n\":{record}}}")
}
