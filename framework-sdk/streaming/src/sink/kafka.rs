//! The exactly-once Kafka sink. Each batch is one transaction, which also writes the job's commit marker: a message
//! with the batch number, in a separate topic.
//!
//! All drivers of a job share one transactional ID. A new driver therefore first aborts any transaction that its
//! predecessor left open, and then reads the last marker to learn whether the newest batch was published. A stale
//! driver that wakes up briefly takes the ID from its successor, reads the same marker and finds nothing to do; the
//! successor then takes the ID back.

use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesOrdered;
use krafka::admin::{CreateTopicsOptions, NewTopic, OffsetSpec};
use krafka::consumer::{AutoOffsetReset, IsolationLevel};
use krafka::error::{ErrorCode, KrafkaError};
use krafka::producer::TransactionalProducer;
use krafka::{Kafka, Record};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use tokio::time::timeout;

use super::Trouble;
use crate::files::fetch_verified;
use crate::job::{Job, KafkaTarget};
use crate::kafka::{KafkaFault, connect, describe, offsets};
use crate::place::Place;
use crate::register::{OutputFile, Register};

/// Name prefix of a job's marker topic. Jobs do not share the topic, because one job's open transaction would block
/// reading the markers of all others.
const MARKERS: &str = "tepui-stream-commit-";
/// The brokers abort the transaction of a dead driver after this time.
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(5 * 60);
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(2 * 60);
/// Maximum number of messages in flight.
const WINDOW: usize = 10_000;
const POLL: Duration = Duration::from_millis(500);
/// Timeout for reading the last marker.
const PATIENCE: Duration = Duration::from_secs(60);

/// Publishes committed batches to one topic.
pub(crate) struct KafkaPublisher {
    job: String,
    markers: String,
    target: KafkaTarget,
    staging: Place,
    producer: Option<TransactionalProducer>,
    /// The newest batch that this driver knows to be published.
    arrived: u64,
    /// False only in negative-control tests.
    heeds_marker: bool,
}

#[derive(Serialize, Deserialize)]
struct Marker {
    run: String,
    batch: u64,
}

impl KafkaPublisher {
    pub(crate) fn new(job: &Job, target: &KafkaTarget, staging: Place, heeds_marker: bool) -> Self {
        Self {
            job: job.name.clone(),
            markers: format!("{MARKERS}{}", job.name),
            target: target.clone(),
            staging,
            producer: None,
            arrived: 0,
            heeds_marker,
        }
    }

    /// Sends the last committed batch in an open transaction. Returns `false` if it is empty or already published.
    pub(crate) async fn send(&mut self, register: &Register) -> Result<bool, Trouble> {
        let outputs = &register.committed.outputs;
        if outputs.is_empty() {
            return Ok(false);
        }
        let producer = match self.producer.take() {
            Some(producer) => producer,
            None => self.open(register).await?,
        };
        if self.arrived >= register.committed.batch {
            self.producer = Some(producer);
            return Ok(false);
        }
        producer.begin().map_err(KafkaFault::from)?;
        for file in outputs {
            let sent = self.send_part(&producer, file).await;
            if let Err(Trouble::Refused(_)) = &sent {
                // Another driver may have published the batch and removed the staged files since the marker was read.
                drop(self.open(register).await?);
                if self.arrived >= register.committed.batch {
                    return Ok(false);
                }
            }
            sent?;
        }
        let marker = Marker { run: register.run().to_owned(), batch: register.committed.batch };
        let marker = serde_json::to_vec(&marker).map_err(|error| Trouble::Passing(error.to_string()))?;
        let marker = Record::new(&self.markers, marker).key(self.job.clone()).partition(0);
        let _written = producer.send(marker).await.map_err(KafkaFault::from)?;
        // Keep the producer only on success. After a failure a new one is built, which aborts the transaction.
        self.producer = Some(producer);
        Ok(true)
    }

    /// Commits the open transaction.
    pub(crate) async fn commit(&mut self, register: &Register) -> Result<(), Trouble> {
        let lost = || Trouble::Passing("the transaction is no longer open".to_owned());
        let producer = self.producer.take().ok_or_else(lost)?;
        producer.commit().await.map_err(KafkaFault::from)?;
        self.producer = Some(producer);
        self.arrived = register.committed.batch;
        Ok(())
    }

    async fn send_part(&self, producer: &TransactionalProducer, file: &OutputFile) -> Result<(), Trouble> {
        let content = bytes::Bytes::from(fetch_verified(&self.staging, file.reference()).await?);
        let mut under_way = FuturesOrdered::new();
        for line in content.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()) {
            let mut record = Record::new(&self.target.topic, content.slice_ref(line));
            if !self.target.key.is_empty() {
                record = record.key(key(&self.target.key, line)?);
            }
            under_way.push_back(producer.enqueue(record).await.map_err(KafkaFault::from)?);
            if under_way.len() > WINDOW {
                under_way.next().await.transpose().map_err(KafkaFault::from)?;
            }
        }
        while let Some(written) = under_way.next().await {
            let _ = written.map_err(KafkaFault::from)?;
        }
        Ok(())
    }

    /// Takes over the job's transactional ID, which aborts open transactions of other drivers, and reads the last
    /// marker.
    async fn open(&mut self, register: &Register) -> Result<TransactionalProducer, Trouble> {
        let kafka = connect(&self.target.cluster, &self.job).await?;
        // Require the topic to exist: brokers may auto-create it, with too few partitions.
        describe(&kafka.admin(), &self.target.topic).await?;
        make_markers(&kafka, &self.markers).await?;
        let producer = kafka
            .producer()
            .transaction_timeout(TRANSACTION_TIMEOUT)
            .delivery_timeout(DELIVERY_TIMEOUT)
            .metrics_push(false)
            .build_transactional(format!("tepui-{}", self.job))
            .await
            .map_err(KafkaFault::from)?;
        let marker = if self.heeds_marker { read_marker(&kafka, &self.markers).await? } else { None };
        self.arrived = match marker {
            Some(marker) if marker.run != register.run() => {
                return Err(Trouble::refused(
                    "sink.brokers",
                    format!(
                        "marker topic {} belongs to a different job named `{}`; to start from scratch, \
                         submit the job with a new `name` and a new `checkpoint.path`",
                        self.markers, self.job
                    ),
                ));
            }
            Some(marker) => marker.batch,
            None => 0,
        };
        Ok(producer)
    }
}

impl From<KafkaFault> for Trouble {
    fn from(fault: KafkaFault) -> Self {
        if fault.transient { Self::Passing(fault.to_string()) } else { Self::refused("sink", fault.message) }
    }
}

/// Returns the message key for the row in `line`.
fn key(columns: &[String], line: &[u8]) -> Result<Vec<u8>, Trouble> {
    let row: Map<String, Value> = serde_json::from_slice(line)
        .map_err(|error| Trouble::refused("checkpoint.path", error.to_string()))?;
    let mut values: Vec<Value> =
        columns.iter().map(|name| row.get(name).cloned().unwrap_or_default()).collect();
    let key = if values.len() == 1 { values.remove(0) } else { Value::Array(values) };
    Ok(match key {
        Value::String(text) => text.into_bytes(),
        other => other.to_string().into_bytes(),
    })
}

/// Creates the marker topic if it does not exist.
async fn make_markers(kafka: &Kafka, markers: &str) -> Result<(), Trouble> {
    // Compact aggressively: only the last marker is needed.
    let topic = NewTopic::new(markers, 1, -1)
        .map_err(KafkaFault::from)?
        .with_config("cleanup.policy", "compact")
        .with_config("min.cleanable.dirty.ratio", "0.1")
        .with_config("segment.ms", "3600000");
    let made = kafka.admin().create_topics([topic], CreateTopicsOptions::default()).await;
    match made.map_err(KafkaFault::from)?.remove(markers) {
        // A user who may not create topics can use one that was created beforehand.
        Some(Err(KrafkaError::Broker {
            code:
                ErrorCode::TopicAlreadyExists
                | ErrorCode::TopicAuthorizationFailed
                | ErrorCode::ClusterAuthorizationFailed,
            ..
        })) => Ok(()),
        Some(Err(error)) => Err(KafkaFault::from(error).into()),
        _ => Ok(()),
    }
}

/// Reads the newest marker.
async fn read_marker(kafka: &Kafka, markers: &str) -> Result<Option<Marker>, Trouble> {
    let consumer = kafka
        .consumer_without_group()
        .isolation_level(IsolationLevel::ReadCommitted)
        .auto_offset_reset(AutoOffsetReset::Earliest)
        .enable_auto_commit(false)
        .max_poll_records(10_000)
        .max_buffered_records(20_000)
        .metrics_push(false);
    let read = async {
        // Read up to the high watermark: the newest marker may follow an open transaction.
        let ends = offsets(&kafka.admin(), markers, &[0], OffsetSpec::Latest, false).await?;
        let end = ends.get(&0).copied().unwrap_or_default();
        let consumer = consumer.build().await?;
        consumer.assign(markers, vec![0]).await?;
        let (mut at, mut newest) = (0, None);
        while at < end {
            newest = consumer.poll(POLL).await?.pop().and_then(|record| record.value).or(newest);
            let position = consumer.position(markers, 0).await;
            at = position.and_then(|next| u64::try_from(next).ok()).unwrap_or(at);
        }
        Ok::<_, KafkaFault>(newest)
    };
    let silent = |_| {
        Trouble::Passing(format!("timed out reading marker topic {markers}; check this user's read access"))
    };
    let newest = timeout(PATIENCE, read).await.map_err(silent)??;
    let strange = |error: serde_json::Error| Trouble::refused("sink.brokers", format!("{markers}: {error}"));
    newest.map(|marker| serde_json::from_slice(&marker).map_err(strange)).transpose()
}
