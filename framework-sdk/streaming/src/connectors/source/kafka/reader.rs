//! Kafka range reader: reads exactly one planned offset range, in chunks.

use std::time::Duration;

use krafka::admin::OffsetSpec;
use tepui_sdk::backoff::Backoff;
use tokio::time::Instant;
use tracing::debug;

use super::message::Message;
use super::parse_partition;
use crate::connectors::kafka::{
    ClientRuntime, Connection, FetchError, KafkaFault, PartitionCursor, list_offsets,
};
use crate::connectors::source::{FileHints, RangeReader, RawRecords, SourceError};
use crate::language::job::{KafkaTopic, OnGap};
use crate::storage::position::Range;

/// How long to retry an unresponsive cluster before the slot fails.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const MIN_RETRY_DELAY: Duration = Duration::from_millis(50);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(2);

/// Reads ranges of one topic.
pub(crate) struct KafkaRangeReader {
    fetcher: RangeFetcher,
    /// Started by the first read.
    runtime: Option<ClientRuntime>,
}

struct RangeFetcher {
    job: String,
    topic: KafkaTopic,
    connection: Option<Connection>,
    /// The rest of the range that is being read.
    cursor: Option<PartitionCursor>,
    /// The number of skipped offsets that are not reported yet.
    deleted: u64,
}

impl RangeReader for KafkaRangeReader {
    fn read_next(&mut self, range: &Range, at: &mut u64, _: FileHints) -> Result<RawRecords, SourceError> {
        self.read(range, at).map(RawRecords::Messages)
    }

    fn take_deleted(&mut self) -> u64 {
        std::mem::take(&mut self.fetcher.deleted)
    }

    fn has_estimated_counts(&self) -> bool {
        true
    }
}

impl KafkaRangeReader {
    pub(crate) fn new(job: &str, topic: &KafkaTopic) -> Self {
        let fetcher = RangeFetcher {
            job: job.to_owned(),
            topic: topic.clone(),
            connection: None,
            cursor: None,
            deleted: 0,
        };
        Self { fetcher, runtime: None }
    }

    /// Returns the next messages of `range` from offset `at`, and advances `at` past them. There may be none, because
    /// not every offset holds a message. Blocking.
    ///
    /// # Errors
    /// If the messages can no longer be read.
    pub(crate) fn read(&mut self, range: &Range, at: &mut u64) -> Result<Vec<Message>, SourceError> {
        let invalid_name = || SourceError::Changed {
            file: range.file.clone(),
            detail: "not a valid partition name".to_owned(),
        };
        let partition = parse_partition(&range.file).ok_or_else(invalid_name)?;

        let runtime = match self.runtime.take() {
            Some(runtime) => runtime,
            None => ClientRuntime::start()?,
        };
        self.runtime.insert(runtime).block_on(Box::pin(self.fetcher.read(partition, range, at)))
    }
}

impl RangeFetcher {
    async fn read(
        &mut self,
        partition: i32,
        range: &Range,
        at: &mut u64,
    ) -> Result<Vec<Message>, SourceError> {
        let start = Instant::now();
        let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
        let before = *at;
        loop {
            let fault = match self.fetch_chunk(partition, range, at).await {
                Ok(messages) if *at > before => return Ok(messages),
                Ok(_) => KafkaFault::transient(format!(
                    "the brokers have no data at offset {at} of {}",
                    range.file
                )),
                // This is longer than any leader election, so the topic was recreated or truncated.
                Err(FetchError::OutOfRange) if start.elapsed() >= RETRY_TIMEOUT => {
                    let detail = format!("offset {at} was planned but no longer exists");
                    return Err(SourceError::Changed { file: range.file.clone(), detail });
                }
                Err(FetchError::OutOfRange) => match self.find_first_offset(partition).await {
                    Ok(first) if first > *at => return self.skip_gap(range, at, first).map(|()| Vec::new()),
                    // A lagging broker does not have the offset yet.
                    Ok(_) => {
                        self.connection = None;
                        tokio::time::sleep(MAX_RETRY_DELAY).await;
                        continue;
                    }
                    Err(fault) => fault,
                },
                Err(FetchError::Kafka(fault)) => fault,
            };

            // A new client also finds the partition's current leader.
            self.connection = None;
            if !fault.transient || start.elapsed() >= RETRY_TIMEOUT {
                return Err(fault.into());
            }
            debug!(partition = range.file, reason = fault.message, "fetch failed; retrying");
            tokio::time::sleep(backoff.next(rand::random())).await;
        }
    }

    async fn fetch_chunk(
        &mut self,
        partition: i32,
        range: &Range,
        at: &mut u64,
    ) -> Result<Vec<Message>, FetchError> {
        let connection = Connection::ensure(&mut self.connection, &self.topic.cluster, &self.job);
        let kafka = connection.await.map_err(FetchError::Kafka)?;

        let unread = *at..range.end;
        let mut cursor = match self.cursor.take() {
            Some(cursor) if cursor.is_at(partition, &unread) => cursor,
            _ => PartitionCursor::new(&self.topic.topic, partition, unread),
        };
        let messages = cursor.read(kafka).await?;

        *at = cursor.offset();
        if !cursor.is_done() {
            self.cursor = Some(cursor);
        }
        Ok(messages)
    }

    async fn find_first_offset(&mut self, partition: i32) -> Result<u64, KafkaFault> {
        let admin = Connection::ensure(&mut self.connection, &self.topic.cluster, &self.job).await?.admin();
        let firsts =
            list_offsets(&admin, &self.topic.topic, &[partition], OffsetSpec::Earliest, false).await?;
        Ok(firsts.get(&partition).copied().unwrap_or_default())
    }

    /// Handles the deletion of the offsets from `at` to `first`.
    fn skip_gap(&mut self, range: &Range, at: &mut u64, first: u64) -> Result<(), SourceError> {
        let to = first.min(range.end);
        if self.topic.on_gap == OnGap::Fail {
            return Err(SourceError::Gap { partition: range.file.clone(), from: *at, to });
        }
        self.deleted += to - *at;
        *at = to;
        Ok(())
    }
}
