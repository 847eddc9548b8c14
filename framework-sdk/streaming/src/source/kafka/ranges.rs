//! Kafka range reader: reads exactly one planned offset range, in chunks.

use std::time::Duration;

use krafka::KrafkaError;
use krafka::consumer::{AutoOffsetReset, Consumer, ConsumerRecord, IsolationLevel};
use tepui_sdk::backoff::Backoff;
use tokio::runtime::Handle;
use tokio::time::Instant;
use tracing::debug;

use super::message::Message;
use super::partition_of;
use crate::job::{KafkaTopic, OnGap};
use crate::kafka::{KafkaFault, connect};
use crate::source::SourceError;
use crate::source::position::Range;

/// Maximum number of messages per chunk.
const PIECE: i32 = 10_000;
/// Initial poll timeout. It is short because planned offsets already exist, and doubles after each poll without
/// progress.
const POLL: Duration = Duration::from_secs(2);
/// How long to retry an unresponsive cluster before the slot fails.
const PATIENCE: Duration = Duration::from_secs(60);
const RETRY_MIN: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_secs(2);

/// Reads ranges of one topic.
pub(crate) struct KafkaRanges {
    job: String,
    topic: KafkaTopic,
    consumer: Option<Consumer>,
    /// The consumer's current partition and offset.
    at: Option<(i32, u64)>,
}

impl KafkaRanges {
    pub(crate) fn new(job: &str, topic: &KafkaTopic) -> Self {
        Self { job: job.to_owned(), topic: topic.clone(), consumer: None, at: None }
    }

    /// Returns the next messages of `range` from offset `at`, and advances `at` past them. There may be none, because
    /// not every offset holds a message. Blocking: call it from a runtime's blocking thread.
    ///
    /// # Errors
    /// If the messages can no longer be read.
    pub(crate) fn read(&mut self, range: &Range, at: &mut u64) -> Result<Vec<Message>, SourceError> {
        let strange = || SourceError::Changed {
            file: range.file.clone(),
            detail: "not a valid partition name".to_owned(),
        };
        let partition = partition_of(&range.file).ok_or_else(strange)?;
        Handle::current().block_on(async {
            let (began, mut backoff) = (Instant::now(), Backoff::new(RETRY_MIN, RETRY_MAX));
            let (before, mut poll) = (*at, POLL);
            loop {
                match self.piece(partition, range, at, poll).await {
                    Ok(piece) if *at > before => return Ok(piece),
                    // A client that has seen errors keeps increasing its backoff, so use a new one.
                    Ok(_) if began.elapsed() < PATIENCE => {
                        self.consumer = None;
                        poll *= 2;
                    }
                    Ok(_) => {
                        let message = format!(
                            "timed out fetching offset {at} of {}; check this user's read access",
                            range.file
                        );
                        return Err(KafkaFault { message, transient: true }.into());
                    }
                    // This is longer than any leader election, so the topic was recreated or truncated.
                    Err(Trouble::Gap) if began.elapsed() >= PATIENCE => {
                        let detail = format!("offset {at} was planned but no longer exists");
                        return Err(SourceError::Changed { file: range.file.clone(), detail });
                    }
                    Err(Trouble::Gap) => self.over_the_gap(partition, range, at).await?,
                    Err(Trouble::Fault(fault)) if fault.transient && began.elapsed() < PATIENCE => {
                        debug!(partition = range.file, reason = fault.message, "fetch failed; retrying");
                        self.consumer = None;
                        tokio::time::sleep(backoff.next(rand::random())).await;
                    }
                    Err(Trouble::Fault(fault)) => {
                        self.consumer = None;
                        return Err(fault.into());
                    }
                }
                if *at >= range.end {
                    return Ok(Vec::new());
                }
            }
        })
    }

    async fn piece(
        &mut self,
        partition: i32,
        range: &Range,
        at: &mut u64,
        poll: Duration,
    ) -> Result<Vec<Message>, Trouble> {
        let topic = self.topic.topic.clone();
        if self.consumer.is_none() {
            self.at = None;
            let kafka = connect(&self.topic.cluster, &self.job).await?;
            let consumer = kafka
                .consumer_without_group()
                .isolation_level(IsolationLevel::ReadCommitted)
                .auto_offset_reset(AutoOffsetReset::None)
                .enable_auto_commit(false)
                .max_poll_records(PIECE)
                .max_buffered_records(2 * PIECE)
                .metrics_push(false);
            self.consumer = Some(consumer.build().await?);
        }
        let Some(consumer) = &self.consumer else { return Ok(Vec::new()) };
        if self.at != Some((partition, *at)) {
            self.at = None;
            consumer.assign(&topic, vec![partition]).await?;
            consumer.seek(&topic, partition, i64::try_from(*at).unwrap_or(i64::MAX)).await?;
        }
        let records = match consumer.poll(poll).await {
            Err(KrafkaError::NoOffset { .. }) => return Err(Trouble::Gap),
            records => records?,
        };
        // Offsets without a message may follow the last message.
        let last = records.last().map(|record| offset(record) + 1);
        let position = consumer.position(&topic, partition).await.and_then(|next| u64::try_from(next).ok());
        let next = last.max(position).unwrap_or(*at);
        self.at = Some((partition, next));
        *at = next.min(range.end);
        Ok(records.into_iter().filter(|record| offset(record) < range.end).map(Message::from).collect())
    }

    /// Handles an out-of-range offset. It was either deleted, or a lagging broker does not have it yet.
    async fn over_the_gap(&mut self, partition: i32, range: &Range, at: &mut u64) -> Result<(), SourceError> {
        self.at = None;
        let Some(consumer) = &self.consumer else { return Ok(()) };
        let ends = consumer.fetch_watermarks(&self.topic.topic, partition).await.map_err(KafkaFault::from)?;
        let first = u64::try_from(ends.0).unwrap_or_default();
        if first <= *at {
            tokio::time::sleep(RETRY_MAX).await;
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

enum Trouble {
    /// The offset is out of the partition's range.
    Gap,
    Fault(KafkaFault),
}

impl<E: Into<KafkaFault>> From<E> for Trouble {
    fn from(error: E) -> Self {
        Self::Fault(error.into())
    }
}

fn offset(record: &ConsumerRecord) -> u64 {
    u64::try_from(record.offset).unwrap_or_default()
}
