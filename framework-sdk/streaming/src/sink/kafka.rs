//! The exactly-once Kafka sink: each batch is one transaction, in which there is also the job's marker, a message in a topic of
//! its own that says which batch it was.
//!
//! The transactional id is the same for all drivers of a job. So a driver that takes over first ends what another one has left
//! open, then reads the last marker, and knows whether the newest batch has arrived. One that comes back late takes the id
//! away from its successor for a moment, reads the same marker, and has nothing to do; the successor takes it back.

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

/// Begins the name of the topic with a job's markers. Jobs do not share one: the open transaction of a job would hold back the markers of
/// all others.
const MARKERS: &str = "tepui-stream-commit-";
/// A batch whose driver is gone is given up by the brokers after this time.
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(5 * 60);
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(2 * 60);
/// Messages on their way.
const WINDOW: usize = 10_000;
const POLL: Duration = Duration::from_millis(500);
/// For reading the last marker.
const PATIENCE: Duration = Duration::from_secs(60);

/// The way to one topic.
pub(crate) struct KafkaPublisher {
    job: String,
    markers: String,
    target: KafkaTarget,
    staging: Place,
    producer: Option<TransactionalProducer>,
    /// The newest batch that has arrived, as far as this driver knows.
    arrived: u64,
    /// Off only in tests that have to fail.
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

    /// Sends the last committed batch, so that only the commit is missing; `false` if there is nothing to send, or it has arrived.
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
                // Another driver may have published the batch since the marker was read, and have removed the staged files.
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
        // After any failure a producer is built anew, which gives up what was sent.
        self.producer = Some(producer);
        Ok(true)
    }

    /// Lets what was sent take effect.
    pub(crate) async fn commit(&mut self, register: &Register) -> Result<(), Trouble> {
        let lost = || Trouble::Passing("the transaction is gone".to_owned());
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

    /// Takes the job's transactional id, which ends what others have left open under it; then reads how far they came.
    async fn open(&mut self, register: &Register) -> Result<TransactionalProducer, Trouble> {
        let kafka = connect(&self.target.cluster, &self.job).await?;
        // Brokers may make topics on the way, with too few partitions for anybody's taste.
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
                        "the topic {} of this cluster is that of another job `{}`; to begin the job afresh, submit it under \
                         another `name`, with another `checkpoint.path`",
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

/// Returns the key of the row that `line` holds.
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

/// Makes the topic of markers, if it is not there.
async fn make_markers(kafka: &Kafka, markers: &str) -> Result<(), Trouble> {
    // Only the last marker is kept, soon.
    let topic = NewTopic::new(markers, 1, -1)
        .map_err(KafkaFault::from)?
        .with_config("cleanup.policy", "compact")
        .with_config("min.cleanable.dirty.ratio", "0.1")
        .with_config("segment.ms", "3600000");
    let made = kafka.admin().create_topics([topic], CreateTopicsOptions::default()).await;
    match made.map_err(KafkaFault::from)?.remove(markers) {
        // Whoever may not make topics may use one that somebody else has made.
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
        // Up to the very end, open transactions or not: what is behind them may be the newest.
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
        Trouble::Passing(format!("the topic {markers} cannot be read to its end; may this user read it?"))
    };
    let newest = timeout(PATIENCE, read).await.map_err(silent)??;
    let strange = |error: serde_json::Error| Trouble::refused("sink.brokers", format!("{markers}: {error}"));
    newest.map(|marker| serde_json::from_slice(&marker).map_err(strange)).transpose()
}
