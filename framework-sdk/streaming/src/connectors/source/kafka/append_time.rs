//! `LogAppendTime` timestamps. The broker stores its time only in the header of a record batch, as `maxTimestamp`, and
//! leaves the producer's times in the records. The client library returns the latter and drops the header, so the
//! batches are fetched again through its protocol layer, which is stable because its version is pinned.

use bytes::Bytes;
use krafka::__private::kafka_metadata;
use krafka::__private::protocol::{
    ApiKey, FetchPartitionRequest, FetchRequest, FetchResponse, FetchTopicRequest, RecordBatchHeader,
};
use krafka::{ConsumerRecord, Kafka, TimestampType};

use crate::connectors::kafka::KafkaFault;

/// Brokers return the first batch even if it is larger.
const MAX_FETCH_BYTES: i32 = 1 << 20;

/// Gives the broker's time to those of `records` that have one. They are of one partition, in order.
pub(super) async fn apply_append_times(
    kafka: &Kafka,
    records: &mut [ConsumerRecord],
) -> Result<(), KafkaFault> {
    let mut batches = Bytes::new();
    for record in records.iter_mut().filter(|record| record.timestamp_type == TimestampType::LogAppendTime) {
        if seek_batch(&mut batches, record.offset).is_none() {
            batches = fetch_batches(kafka, record).await?;
        }

        // The leader has changed, or the record was deleted. Reading it again settles both.
        let missing = || KafkaFault {
            message: format!("failed to fetch the append time of offset {}", record.offset),
            transient: true,
        };
        record.timestamp = seek_batch(&mut batches, record.offset).ok_or_else(missing)?.max_timestamp;
    }
    Ok(())
}

/// Drops the batches before `offset`, and returns the header of the one that holds it.
fn seek_batch(batches: &mut Bytes, offset: i64) -> Option<RecordBatchHeader> {
    loop {
        let header = RecordBatchHeader::peek(batches).ok()?;
        if header.last_offset() >= offset {
            return (header.base_offset <= offset).then_some(header);
        }
        // The last batch of a response may be truncated.
        *batches = batches.slice(header.total_size().min(batches.len())..);
    }
}

/// Fetches record batches, starting with that of `record`. Returns none if the broker reports an error.
async fn fetch_batches(kafka: &Kafka, record: &ConsumerRecord) -> Result<Bytes, KafkaFault> {
    let mut partition = FetchPartitionRequest::default();
    partition.partition = record.partition;
    partition.fetch_offset = record.offset;
    partition.partition_max_bytes = MAX_FETCH_BYTES;

    let mut topic = FetchTopicRequest::default();
    topic.topic = record.topic.to_string();
    topic.partitions.push(partition);

    let mut request = FetchRequest::default();
    request.max_bytes = MAX_FETCH_BYTES;
    request.topics.push(topic);

    let leader = kafka_metadata(kafka).get_leader_connection(&record.topic, record.partition).await?;
    let mut response = leader.send_request(ApiKey::Fetch, 11, |body| request.encode_v11(body)).await?;
    let topic = FetchResponse::decode_v11(&mut response)?.responses.pop();
    Ok(topic.and_then(|mut topic| topic.partitions.pop()?.records).unwrap_or_default())
}
