//! Kafka range reader: reads exactly one planned offset range, in chunks.

use std::time::Duration;

use krafka::consumer::{AutoOffsetReset, Consumer, ConsumerRecord, IsolationLevel};
use krafka::{Kafka, KrafkaError};
use tepui_sdk::backoff::Backoff;
use tokio::runtime::Handle;
use tokio::time::Instant;
use tracing::debug;

use super::append_time::apply_append_times;
use super::message::Message;
use super::parse_partition;
use crate::connectors::kafka::{KafkaFault, connect};
use crate::connectors::source::SourceError;
use crate::language::job::{KafkaTopic, OnGap, Taken};
use crate::storage::position::Range;

/// Maximum number of messages per chunk.
const MAX_CHUNK_MESSAGES: i32 = 10_000;
/// Initial poll timeout. It is short because planned offsets already exist, and doubles after each poll without
/// progress.
const INITIAL_POLL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to retry an unresponsive cluster before the slot fails.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const MIN_RETRY_DELAY: Duration = Duration::from_millis(50);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(2);

/// Reads ranges of one topic.
pub(crate) struct KafkaRangeReader {
    job: String,
    topic: KafkaTopic,
    consumer: Option<(Consumer, Kafka)>,
    /// The consumer's current partition and offset.
    position: Option<(i32, u64)>,
}

impl KafkaRangeReader {
    pub(crate) fn new(job: &str, topic: &KafkaTopic) -> Self {
        Self { job: job.to_owned(), topic: topic.clone(), consumer: None, position: None }
    }

    /// Returns the next messages of `range` from offset `at`, and advances `at` past them. There may be none, because
    /// not every offset holds a message. Blocking: call it from a runtime's blocking thread.
    ///
    /// # Errors
    /// If the messages can no longer be read.
    pub(crate) fn read(&mut self, range: &Range, at: &mut u64) -> Result<Vec<Message>, SourceError> {
        let invalid_name = || SourceError::Changed {
            file: range.file.clone(),
            detail: "not a valid partition name".to_owned(),
        };
        let partition = parse_partition(&range.file).ok_or_else(invalid_name)?;

        Handle::current().block_on(async {
            let start = Instant::now();
            let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
            let before = *at;
            let mut poll_timeout = INITIAL_POLL_TIMEOUT;
            loop {
                match self.fetch_chunk(partition, range, at, poll_timeout).await {
                    Ok(messages) if *at > before => return Ok(messages),
                    // A client that has seen errors keeps increasing its backoff, so use a new one.
                    Ok(_) if start.elapsed() < RETRY_TIMEOUT => {
                        self.consumer = None;
                        poll_timeout *= 2;
                    }
                    Ok(_) => {
                        let message = format!(
                            "timed out fetching offset {at} of {}; check this user's read access",
                            range.file
                        );
                        return Err(KafkaFault { message, transient: true }.into());
                    }
                    // This is longer than any leader election, so the topic was recreated or truncated.
                    Err(FetchError::OutOfRange) if start.elapsed() >= RETRY_TIMEOUT => {
                        let detail = format!("offset {at} was planned but no longer exists");
                        return Err(SourceError::Changed { file: range.file.clone(), detail });
                    }
                    Err(FetchError::OutOfRange) => self.handle_gap(partition, range, at).await?,
                    Err(FetchError::Kafka(error)) if error.transient && start.elapsed() < RETRY_TIMEOUT => {
                        debug!(partition = range.file, reason = error.message, "fetch failed; retrying");
                        self.consumer = None;
                        tokio::time::sleep(backoff.next(rand::random())).await;
                    }
                    Err(FetchError::Kafka(error)) => {
                        self.consumer = None;
                        return Err(error.into());
                    }
                }

                if *at >= range.end {
                    return Ok(Vec::new());
                }
            }
        })
    }

    async fn fetch_chunk(
        &mut self,
        partition: i32,
        range: &Range,
        at: &mut u64,
        poll_timeout: Duration,
    ) -> Result<Vec<Message>, FetchError> {
        let topic = self.topic.topic.clone();
        if self.consumer.is_none() {
            self.position = None;
            let kafka = connect(&self.topic.cluster, &self.job).await?;
            let consumer = kafka
                .consumer_without_group()
                .isolation_level(IsolationLevel::ReadCommitted)
                .auto_offset_reset(AutoOffsetReset::None)
                .enable_auto_commit(false)
                .max_poll_records(MAX_CHUNK_MESSAGES)
                .max_buffered_records(2 * MAX_CHUNK_MESSAGES)
                .metrics_push(false);
            self.consumer = Some((consumer.build().await?, kafka));
        }
        let Some((consumer, kafka)) = &self.consumer else { return Ok(Vec::new()) };

        if self.position != Some((partition, *at)) {
            self.position = None;
            consumer.assign(&topic, vec![partition]).await?;
            consumer.seek(&topic, partition, i64::try_from(*at).unwrap_or(i64::MAX)).await?;
        }

        let mut records = match consumer.poll(poll_timeout).await {
            Err(KrafkaError::NoOffset { .. }) => return Err(FetchError::OutOfRange),
            records => records?,
        };

        // Offsets without a message may follow the last message.
        let last = records.last().map(|record| offset(record) + 1);
        let position = consumer.position(&topic, partition).await.and_then(|next| u64::try_from(next).ok());
        let next = last.max(position).unwrap_or(*at);
        records.retain(|record| offset(record) < range.end);
        if self.topic.taken.contains(&Taken::Timestamp) {
            apply_append_times(kafka, &mut records).await?;
        }

        self.position = Some((partition, next));
        *at = next.min(range.end);
        Ok(records.into_iter().map(Message::from).collect())
    }

    /// Handles an out-of-range offset. It was either deleted, or a lagging broker does not have it yet.
    async fn handle_gap(&mut self, partition: i32, range: &Range, at: &mut u64) -> Result<(), SourceError> {
        self.position = None;
        let Some((consumer, _)) = &self.consumer else { return Ok(()) };
        let watermarks =
            consumer.fetch_watermarks(&self.topic.topic, partition).await.map_err(KafkaFault::from)?;
        let first = u64::try_from(watermarks.0).unwrap_or_default();
        if first <= *at {
            tokio::time::sleep(MAX_RETRY_DELAY).await;
            return Ok(());
        }

        if self.topic.on_gap == OnGap::Fail {
            return Err(SourceError::Gap {
                partition: range.file.clone(),
                from: *at,
                to: first.min(range.end),
            });
        }
        *at = first.min(range.end);
        Ok(())
    }
}

enum FetchError {
    /// The offset is out of the partition's range.
    OutOfRange,
    Kafka(KafkaFault),
}

impl<E: Into<KafkaFault>> From<E> for FetchError {
    fn from(error: E) -> Self {
        Self::Kafka(error.into())
    }
}

fn offset(record: &ConsumerRecord) -> u64 {
    u64::try_from(record.offset).unwrap_or_default()
}
