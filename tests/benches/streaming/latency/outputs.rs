//! Readers of a stream's sink, which note when each record becomes visible.

use std::collections::HashSet;
use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context;
use axum::http::{HeaderMap, HeaderValue};
use krafka::Kafka;
use krafka::consumer::{AutoOffsetReset, Consumer, IsolationLevel};
use serde_json::Value;
use tempfile::TempDir;
use tepui_testkit::KafkaServer;
use tepui_tests::harness::eventually;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::cluster::create_dir;
use crate::streaming::inputs::{PARTITIONS, create_topic};

/// The pause between two reads of a sink that cannot announce a record.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The longest wait for a sink that can.
const WAIT_INTERVAL: Duration = Duration::from_millis(200);
/// The batches up to this far from the newest one with output are searched. Batches without output are rare.
const SEARCHED_BATCHES: u64 = 4;
const MAX_UNREAD_REQUESTS: usize = 10_000;
const TOPIC: &str = "out";

pub(super) trait Output {
    fn describe_sink(&self) -> String;

    /// Waits briefly, and returns the new records, each with the time when it was seen.
    async fn read_new(&mut self) -> anyhow::Result<Vec<(u64, Instant)>>;

    /// Returns the number of files so far, if the sink writes files.
    fn count_files(&self) -> Option<usize> {
        None
    }
}

/// A directory of CSV files by batch.
pub(super) struct FileOutput {
    dir: TempDir,
    read_files: HashSet<PathBuf>,
    newest_batch: u64,
}

impl FileOutput {
    pub(super) fn create() -> anyhow::Result<Self> {
        Ok(Self { dir: create_dir()?, read_files: HashSet::new(), newest_batch: 0 })
    }

    /// Listing all batch directories at each call would take a third of a core from the cluster.
    fn scan(&mut self) -> anyhow::Result<Vec<(u64, Instant)>> {
        let mut records = Vec::new();
        for batch in self.newest_batch.saturating_sub(SEARCHED_BATCHES)..=self.newest_batch + SEARCHED_BATCHES
        {
            for file in list_parts(&self.dir.path().join(format!("batch={batch:010}")))? {
                self.newest_batch = self.newest_batch.max(batch);
                if !self.read_files.insert(file.clone()) {
                    continue;
                }
                for line in fs::read_to_string(&file)?.lines().skip(1) {
                    let record = line.parse::<u64>().with_context(|| format!("read {}", file.display()))?;
                    records.push((record, Instant::now()));
                }
            }
        }
        Ok(records)
    }
}

impl Output for FileOutput {
    fn describe_sink(&self) -> String {
        format!("sink = {{ kind = 'files', path = '{}' }}", self.dir.path().display())
    }

    async fn read_new(&mut self) -> anyhow::Result<Vec<(u64, Instant)>> {
        tokio::time::sleep(POLL_INTERVAL).await;
        self.scan()
    }

    fn count_files(&self) -> Option<usize> {
        Some(self.read_files.len())
    }
}

fn list_parts(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };

    let mut paths = Vec::new();
    for entry in entries {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with("part-") {
            paths.push(entry.path());
        }
    }
    Ok(paths)
}

/// A webhook for any number of streams. It ignores a request whose idempotency key it has seen.
pub(super) struct Webhook {
    address: SocketAddr,
    requests: mpsc::Receiver<WebhookRequest>,
    keys: HashSet<HeaderValue>,
    _server: JoinSet<io::Result<()>>,
}

struct WebhookRequest {
    key: Option<HeaderValue>,
    body: String,
    received_at: Instant,
}

impl Webhook {
    pub(super) async fn start() -> anyhow::Result<Self> {
        let (sender, requests) = mpsc::channel(MAX_UNREAD_REQUESTS);
        let receive = move |headers: HeaderMap, body: String| {
            let sender = sender.clone();
            async move {
                let key = headers.get("idempotency-key").cloned();
                let _closed = sender.send(WebhookRequest { key, body, received_at: Instant::now() }).await;
            }
        };
        let router: axum::Router = axum::Router::new().route("/records", axum::routing::post(receive));

        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let mut server = JoinSet::new();
        server.spawn(async move { axum::serve(listener, router).await });
        Ok(Self { address, requests, keys: HashSet::new(), _server: server })
    }
}

impl Output for Webhook {
    fn describe_sink(&self) -> String {
        format!("sink = {{ kind = 'webhook', url = 'http://{}/records' }}", self.address)
    }

    async fn read_new(&mut self) -> anyhow::Result<Vec<(u64, Instant)>> {
        let Ok(request) = tokio::time::timeout(WAIT_INTERVAL, self.requests.recv()).await else {
            return Ok(Vec::new());
        };
        let WebhookRequest { key, body, received_at } = request.context("the webhook has stopped")?;
        if !self.keys.insert(key.context("a request has no idempotency key")?) {
            return Ok(Vec::new());
        }

        body.lines().map(|line| Ok((decode(line.as_bytes())?, received_at))).collect()
    }
}

/// A topic on a new Kafka server, of which only committed transactions are read.
pub(super) struct KafkaOutput {
    consumer: Consumer,
    pub(super) server: KafkaServer,
}

impl KafkaOutput {
    /// Reports a skip and returns `None` if Kafka is not installed.
    pub(super) async fn start() -> anyhow::Result<Option<Self>> {
        let Some(server) = tokio::task::spawn_blocking(KafkaServer::start).await? else { return Ok(None) };
        let kafka = Box::pin(Kafka::builder(server.address()).connect()).await?;
        Box::pin(create_topic(&kafka, TOPIC)).await?;

        let builder = kafka
            .consumer_without_group()
            .isolation_level(IsolationLevel::ReadCommitted)
            .auto_offset_reset(AutoOffsetReset::Earliest)
            .idle_poll_backoff(POLL_INTERVAL);
        let consumer = Box::pin(builder.build()).await?;
        let assign = || async { Box::pin(consumer.assign(TOPIC, (0..PARTITIONS).collect())).await.ok() };
        eventually("the output topic", assign).await?;
        Ok(Some(Self { consumer, server }))
    }
}

impl Output for KafkaOutput {
    fn describe_sink(&self) -> String {
        format!("sink = {{ kind = 'kafka', brokers = '{}', topic = '{TOPIC}' }}", self.server.address())
    }

    async fn read_new(&mut self) -> anyhow::Result<Vec<(u64, Instant)>> {
        let messages = Box::pin(self.consumer.poll(WAIT_INTERVAL)).await?;
        let seen_at = Instant::now();
        messages
            .iter()
            .map(|message| Ok((decode(message.value.as_deref().unwrap_or_default())?, seen_at)))
            .collect()
    }
}

pub(super) fn decode(json: &[u8]) -> anyhow::Result<u64> {
    let row: Value = serde_json::from_slice(json)?;
    row["n"].as_u64().with_context(|| format!("the row {row} has no `n`"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_file_is_read_once_even_if_its_batch_is_not_the_newest() {
        let mut output = FileOutput::create().unwrap();
        let mut publish = |file: &str, text: &str| {
            let path = output.dir.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
            output.scan().unwrap().into_iter().map(|(record, _)| record).collect::<Vec<_>>()
        };

        assert_eq!(publish("batch=0000000001/part-0.csv", "n\n1\n2\n"), [1, 2]);
        assert_eq!(publish("batch=0000000002/part-0.csv", "n\n4\n"), [4]);
        assert_eq!(publish("batch=0000000001/part-1.csv", "n\n3\n"), [3]);
        assert!(publish(".staging/part-0.csv", "n\n5\n").is_empty());
        assert_eq!(output.count_files(), Some(3));
    }
}
