//! Survey of a sparse partition: the driver fetches ahead to find the offsets that hold messages.
//!
//! A batch that is planned by offsets is nearly empty where compaction or aborted transactions have left few messages.
//! Wider ranges by extrapolation would overflow an executor where the messages are dense again, and a plan is never
//! split. A survey is exact, at the price of fetching the data twice.

use futures::future::try_join_all;
use krafka::Kafka;
use tokio::time::Instant;

use super::MAX_CONCURRENT_PARTITIONS;
use super::backlog::PartitionBacklog;
use crate::connectors::kafka::{KafkaFault, PartitionCursor};

/// The messages at the start of a partition's backlog.
#[derive(Debug, Default)]
pub(super) struct Survey {
    /// The offset of each message.
    pub(super) offsets: Vec<u64>,
    /// The offset up to which there are no others.
    pub(super) end: u64,
    pub(super) bytes: u64,
}

/// Surveys each backlog for as many messages as its share, and all of them for about `max_bytes`. After `deadline`, a
/// partition gets only one fetch.
pub(super) async fn survey_backlogs(
    kafka: &Kafka,
    topic: &str,
    backlogs: &mut [PartitionBacklog],
    max_bytes: u64,
    deadline: Instant,
) -> Result<(), KafkaFault> {
    let mut active = Vec::new();
    let mut total_share = 0;
    for backlog in backlogs {
        if backlog.share > 0 {
            total_share += backlog.share;
            active.push(backlog);
        }
    }

    let count = active.len() as u64;
    for backlogs in active.chunks_mut(MAX_CONCURRENT_PARTITIONS) {
        let mut surveys = Vec::new();
        for backlog in backlogs {
            // Half is divided equally, because a few messages may be large.
            let own_bytes = max_bytes / count / 2 + max_bytes.saturating_mul(backlog.share) / total_share / 2;
            surveys.push(survey_partition(kafka, topic, backlog, own_bytes, deadline));
        }
        try_join_all(surveys).await?;
    }
    Ok(())
}

async fn survey_partition(
    kafka: &Kafka,
    topic: &str,
    backlog: &mut PartitionBacklog,
    max_bytes: u64,
    deadline: Instant,
) -> Result<(), KafkaFault> {
    let mut cursor =
        PartitionCursor::new(topic, backlog.partition, backlog.start..backlog.start + backlog.readable);
    let survey = backlog.survey.insert(Survey::default());
    loop {
        let before = cursor.offset();
        for message in cursor.read(kafka).await? {
            let count = survey.offsets.len() as u64;
            let is_full = count >= backlog.share || (count > 0 && survey.bytes + message.bytes() > max_bytes);
            // A faulty producer can give several messages one offset, and a batch cannot end between them.
            if is_full && survey.offsets.last() != Some(&message.offset) {
                survey.end = message.offset;
                return Ok(());
            }
            survey.offsets.push(message.offset);
            survey.bytes += message.bytes();
        }

        survey.end = cursor.offset();
        if survey.end == backlog.start {
            return Err(KafkaFault::transient(format!(
                "the brokers have no data at offset {before} of {}",
                backlog.name
            )));
        }
        if cursor.is_done() || survey.end == before || Instant::now() >= deadline {
            return Ok(());
        }
    }
}
