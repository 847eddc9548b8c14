//! Partition cursor: fetches record batches from a partition's leader, and yields their committed messages.
//!
//! It uses the client library's protocol layer, which is stable because its version is pinned. The library's consumer
//! waits out its timeout at offsets that hold no message, and drops the batch header that holds `LogAppendTime`.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use krafka::error::{ErrorCode, KrafkaError};
use krafka::{ConsumerRecord, Kafka, ProtocolErrorKind, TimestampType};

use super::KafkaFault;
use super::internal::{
    AbortedTransaction, ApiKey, FetchPartitionRequest, FetchRequest, FetchResponse, FetchTopicRequest,
    RecordBatch, RecordBatchHeader, kafka_metadata,
};
use crate::connectors::source::kafka::Message;

/// Brokers return the first batch even if it is larger.
const MAX_FETCH_BYTES: i32 = 1 << 20;
/// How long a broker holds a request for which it has no data.
const MAX_WAIT_MS: i32 = 500;
const READ_COMMITTED: i8 = 1;
/// A read ends with the batch that reaches one of these limits, because compressed batches expand.
const MAX_READ_MESSAGES: usize = 10_000;
const MAX_READ_BYTES: u64 = 4 << 20;
const MIN_THROTTLE_MS: u32 = 50;
const MAX_THROTTLE_MS: u32 = 10_000;

/// Why a read failed.
#[derive(Debug)]
pub(crate) enum FetchError {
    /// The offset is out of the partition's range.
    OutOfRange,
    Kafka(KafkaFault),
}

impl From<KrafkaError> for FetchError {
    fn from(error: KrafkaError) -> Self {
        Self::Kafka(error.into())
    }
}

impl From<FetchError> for KafkaFault {
    fn from(error: FetchError) -> Self {
        match error {
            FetchError::OutOfRange => Self::transient("the offset to fetch no longer exists"),
            FetchError::Kafka(fault) => fault,
        }
    }
}

/// Reads a range of offsets in one partition, with `read_committed` isolation.
pub(crate) struct PartitionCursor {
    topic: Arc<str>,
    partition: i32,
    /// The offsets that are not read yet.
    unread: std::ops::Range<u64>,
    /// What is left of the last response.
    batches: Bytes,
    /// The aborted transactions in `batches` that have not begun yet, last first.
    aborted: Vec<AbortedTransaction>,
    /// The producers whose current transaction is aborted.
    aborting: BTreeSet<i64>,
}

impl PartitionCursor {
    pub(crate) fn new(topic: &str, partition: i32, offsets: std::ops::Range<u64>) -> Self {
        Self {
            topic: topic.into(),
            partition,
            unread: offsets,
            batches: Bytes::new(),
            aborted: Vec::new(),
            aborting: BTreeSet::new(),
        }
    }

    /// Returns the next offset to read.
    pub(crate) fn offset(&self) -> u64 {
        self.unread.start
    }

    pub(crate) fn is_done(&self) -> bool {
        self.unread.is_empty()
    }

    /// Returns whether this is what a new cursor with these arguments would read.
    pub(crate) fn is_at(&self, partition: i32, offsets: &std::ops::Range<u64>) -> bool {
        self.partition == partition && self.unread == *offsets
    }

    /// Returns the next messages, with at most one request. There may be none, because not every offset holds one. The
    /// offset stays the same if the broker has no data yet. After an error, the cursor must not be used again.
    pub(crate) async fn read(&mut self, kafka: &Kafka) -> Result<Vec<Message>, FetchError> {
        if !self.is_done() && !matches!(self.peek_header(), Ok(Some(_))) {
            Box::pin(self.fetch(kafka)).await?;
        }

        self.decode().map_err(|error| FetchError::Kafka(self.explain_decode_error(&error)))
    }

    /// Another fetch would return the same bytes.
    fn explain_decode_error(&self, error: &KrafkaError) -> KafkaFault {
        let place = format!("offset {} of {}-{}", self.offset(), self.topic, self.partition);
        KafkaFault::permanent(format!(
            "failed to decode the record batch at {place}: {error}; it is damaged, too large, or older than the \
             message format of Kafka 0.11"
        ))
    }

    async fn fetch(&mut self, kafka: &Kafka) -> Result<(), FetchError> {
        let request =
            build_fetch(&self.topic, [(&self.partition, &self.offset())], MAX_FETCH_BYTES, MAX_WAIT_MS);
        let leader = kafka_metadata(kafka).get_leader_connection(&self.topic, self.partition).await?;
        let mut response = leader.send_request(ApiKey::Fetch, 11, |body| request.encode_v11(body)).await?;
        let mut response = FetchResponse::decode_v11(&mut response)?;

        let found = response.responses.pop().and_then(|mut topic| topic.partitions.pop());
        match found.as_ref().map_or(response.error_code, |found| found.error_code) {
            ErrorCode::None => {}
            ErrorCode::OffsetOutOfRange => return Err(FetchError::OutOfRange),
            code => {
                let message = format!("failed to fetch {}-{}", self.topic, self.partition);
                return Err(KrafkaError::broker(code, message).into());
            }
        }

        // A client above its quota gets a response without partitions.
        let Some(found) = found else {
            let wait_ms = response.throttle_time_ms.unsigned_abs().clamp(MIN_THROTTLE_MS, MAX_THROTTLE_MS);
            tokio::time::sleep(Duration::from_millis(wait_ms.into())).await;
            return Ok(());
        };
        self.load(found.records.unwrap_or_default(), found.aborted_transactions);
        Ok(())
    }

    /// Each response lists all aborted transactions that overlap it, also those that began earlier.
    fn load(&mut self, batches: Bytes, mut aborted: Vec<AbortedTransaction>) {
        aborted.sort_unstable_by_key(|transaction| Reverse(transaction.first_offset));
        self.batches = batches;
        self.aborted = aborted;
        self.aborting.clear();
    }

    /// Returns the header of the next batch, if that is complete. The last one of a response may be truncated.
    fn peek_header(&self) -> Result<Option<RecordBatchHeader>, KrafkaError> {
        match RecordBatchHeader::peek(&self.batches) {
            Ok(header) if header.total_size() <= self.batches.len() => Ok(Some(header)),
            Ok(_) | Err(KrafkaError::Protocol { kind: ProtocolErrorKind::TruncatedFrame, .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn decode(&mut self) -> Result<Vec<Message>, KrafkaError> {
        let mut messages = Vec::new();
        let mut bytes = 0;
        while !self.is_done() && messages.len() < MAX_READ_MESSAGES && bytes < MAX_READ_BYTES {
            let Some(header) = self.peek_header()? else { break };
            let last_offset = header.base_offset.saturating_add(header.last_offset_delta.into());
            if let Some(batch) = self.take_batch(&header, last_offset)? {
                bytes += self.collect_messages(batch, &mut messages);
            }

            // Compaction keeps a batch's last offset, also if it removes that message.
            let next = u64::try_from(last_offset).map_or(0, |last| last + 1);
            self.unread.start = next.clamp(self.unread.start, self.unread.end);
        }
        Ok(messages)
    }

    /// Consumes the next batch, and returns it unless it is aborted or a transaction marker.
    fn take_batch(
        &mut self,
        header: &RecordBatchHeader,
        last_offset: i64,
    ) -> Result<Option<RecordBatch>, KrafkaError> {
        while let Some(begun) = self.aborted.pop_if(|transaction| transaction.first_offset <= last_offset) {
            self.aborting.insert(begun.producer_id);
        }

        let is_marker = header.attributes.is_control_batch;
        if !is_marker && header.attributes.is_transactional && self.aborting.contains(&header.producer_id) {
            self.batches.advance(header.total_size());
            return Ok(None);
        }

        let batch = RecordBatch::decode(&mut self.batches)?;
        if !is_marker {
            check_offsets(&batch)?;
            return Ok(Some(batch));
        }

        // A marker's key is a version and a type of two bytes each. Type 0 is an abort.
        let key = batch.records.first().and_then(|marker| marker.key.as_deref());
        if matches!(key, Some([_, _, 0, 0, ..])) {
            self.aborting.remove(&header.producer_id);
        }
        Ok(None)
    }

    /// Adds the unread messages of `batch`, and returns their size, including that of their headers.
    fn collect_messages(&self, batch: RecordBatch, messages: &mut Vec<Message>) -> u64 {
        let mut bytes = 0;
        messages.reserve(batch.records.len());
        for record in batch.records {
            let offset = batch.base_offset.saturating_add(record.offset_delta.into());
            if !u64::try_from(offset).is_ok_and(|offset| self.unread.contains(&offset)) {
                continue;
            }

            let mut found = ConsumerRecord::new(
                Arc::clone(&self.topic),
                self.partition,
                offset,
                record.key,
                record.value,
            );
            // A broker stores its time only in the batch header, and leaves the producer's times in the records.
            found.timestamp = match batch.attributes.timestamp_type {
                TimestampType::LogAppendTime => batch.max_timestamp,
                _ => batch.base_timestamp.saturating_add(record.timestamp_delta),
            };
            for header in record.headers {
                found.headers.push((String::from_utf8_lossy(&header.key).into_owned(), header.value));
            }

            let message = Message::from(found);
            bytes += message.bytes();
            messages.push(message);
        }
        bytes
    }
}

/// Builds a request for the committed messages of a topic, from an offset for each partition.
pub(crate) fn build_fetch<'a>(
    name: &str,
    offsets: impl IntoIterator<Item = (&'a i32, &'a u64)>,
    max_bytes: i32,
    max_wait_ms: i32,
) -> FetchRequest {
    let mut topic = FetchTopicRequest::default();
    topic.topic = name.to_owned();
    for (&number, &offset) in offsets {
        let mut partition = FetchPartitionRequest::default();
        partition.partition = number;
        partition.fetch_offset = i64::try_from(offset).unwrap_or(i64::MAX);
        partition.partition_max_bytes = max_bytes;
        topic.partitions.push(partition);
    }

    let mut request = FetchRequest::default();
    request.isolation_level = READ_COMMITTED;
    request.max_wait_ms = max_wait_ms;
    request.min_bytes = 1;
    request.max_bytes = max_bytes;
    request.topics.push(topic);
    request
}

/// Plans divide a partition by offsets, so a message that is out of order could be lost or repeated.
fn check_offsets(batch: &RecordBatch) -> Result<(), KrafkaError> {
    let deltas = batch.records.iter().map(|record| record.offset_delta);
    if batch.records.is_empty() || [0].into_iter().chain(deltas).chain([batch.last_offset_delta]).is_sorted()
    {
        return Ok(());
    }
    Err(KrafkaError::protocol_kind(
        ProtocolErrorKind::InvalidValue,
        "its offsets are out of order".to_owned(),
    ))
}

/// Reads `offsets` from the record batches of one response, given the producer and first offset of each `aborted`
/// transaction. Returns the offsets of the messages, and the next one to read. For the fuzzer; not a stable API.
///
/// # Errors
/// If a batch cannot be decoded.
pub fn read_record_batches(
    batches: &[u8],
    aborted: &[(i64, i64)],
    offsets: std::ops::Range<u64>,
) -> Result<(Vec<u64>, u64), String> {
    let aborted =
        aborted.iter().map(|&(producer_id, first_offset)| AbortedTransaction { producer_id, first_offset });
    let mut cursor = PartitionCursor::new("t", 0, offsets);
    cursor.load(Bytes::copy_from_slice(batches), aborted.collect());

    let mut found = Vec::new();
    loop {
        let messages = cursor.decode().map_err(|error| error.to_string())?;
        if messages.is_empty() {
            return Ok((found, cursor.offset()));
        }
        found.extend(messages.iter().map(|message| message.offset));
    }
}

#[cfg(test)]
mod tests {
    use krafka::Compression;
    use krafka::testing::FakeBroker;
    use proptest::prelude::*;

    use super::*;
    use crate::connectors::kafka::internal::{Record, crc32c};

    /// Returns a batch that spans ten offsets, of which compaction has left those at `deltas`.
    fn batch(base_offset: i64, deltas: &[i32]) -> RecordBatch {
        let mut batch = RecordBatch::new();
        batch.base_offset = base_offset;
        batch.last_offset_delta = 9;
        for delta in deltas {
            batch.add_record(Record::new(None, Some("v".into())).with_offset_delta(*delta));
        }
        batch
    }

    fn of_producer(producer_id: i64, mut batch: RecordBatch) -> RecordBatch {
        batch.producer_id = producer_id;
        batch.attributes.is_transactional = true;
        batch
    }

    fn marker(producer_id: i64, offset: i64, kind: u8) -> RecordBatch {
        let mut batch = of_producer(producer_id, batch(offset, &[]));
        batch.attributes.is_control_batch = true;
        batch.add_record(Record::new(Some(vec![0, 0, 0, kind].into()), None));
        batch
    }

    fn encode(batches: &[RecordBatch]) -> Vec<u8> {
        batches.iter().flat_map(|batch| batch.encode().unwrap()).collect()
    }

    fn read(log: &[u8], aborted: &[(i64, i64)], offsets: std::ops::Range<u64>) -> (Vec<u64>, u64) {
        read_record_batches(log, aborted, offsets).unwrap()
    }

    #[test]
    fn offsets_without_messages_are_passed_up_to_the_end_of_the_range() {
        let log = encode(&[batch(0, &[1, 5]), batch(10, &[]), batch(1000, &[0, 7])]);
        assert_eq!(read(&log, &[], 0..2000), (vec![1, 5, 1000, 1007], 1010));
        assert_eq!(read(&log, &[], 2..1007), (vec![5, 1000], 1007));
        assert_eq!(read(&log, &[], 6..500), (vec![], 500));
        assert_eq!(
            read(&log[..log.len() - 1], &[], 0..2000),
            (vec![1, 5], 20),
            "a truncated batch is unread"
        );
    }

    #[test]
    fn only_the_aborted_transactions_of_a_producer_are_hidden() {
        let log = encode(&[
            of_producer(1, batch(10, &[0])),
            of_producer(2, batch(20, &[0])),
            marker(2, 30, 1),
            of_producer(1, batch(40, &[0])),
            marker(1, 50, 0),
            of_producer(1, batch(60, &[0])),
            marker(1, 70, 1),
            of_producer(2, batch(80, &[0])),
            batch(90, &[0]),
        ]);
        assert_eq!(read(&log, &[(2, 80), (1, 3)], 10..100), (vec![20, 60, 90], 100));
    }

    #[test]
    fn a_response_that_expands_is_decoded_in_parts() {
        let large = |base_offset| {
            let mut batch = batch(base_offset, &[]).with_compression(Compression::Zstd);
            batch.add_record(Record::new(None, Some(vec![0; 3 << 20].into())));
            batch
        };
        let mut cursor = PartitionCursor::new("t", 0, 0..30);
        cursor.load(encode(&[0, 10, 20].map(large)).into(), Vec::new());
        assert_eq!((cursor.decode().unwrap().len(), cursor.offset()), (2, 20));
    }

    #[tokio::test]
    async fn a_batch_that_cannot_be_read_is_not_retried() {
        let broker = FakeBroker::start().await.unwrap();
        let kafka = broker.kafka().connect().await.unwrap();
        let mut old_format = encode(&[batch(10, &[0])]);
        old_format[16] = 1;

        for (second, expected) in [
            (old_format, "magic"),
            (encode(&[batch(10, &[5, 1])]), "out of order"),
            (encode(&[batch(10, &[10])]), "out of order"),
            (encode(&[batch(10, &[-1])]), "out of order"),
        ] {
            let mut cursor = PartitionCursor::new("t", 0, 0..20);
            cursor.load([encode(&[batch(0, &[0])]), second].concat().into(), Vec::new());
            let fault = KafkaFault::from(cursor.read(&kafka).await.unwrap_err());
            assert!(!fault.transient && fault.message.contains("at offset 10 of t-0"), "{fault}");
            assert!(fault.message.contains(expected), "{fault}");
        }
    }

    proptest! {
        #[test]
        fn a_damaged_batch_with_a_valid_checksum_gives_ordered_offsets_or_an_error(
            codec in 0..5_u8,
            damage in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
        ) {
            let mut log = encode(&[batch(0, &[1, 4, 5, 8]).with_compression(Compression::from_u8(codec).unwrap())]);
            for (index, byte) in damage {
                *index.get_mut(&mut log) = byte;
            }
            let checksum = crc32c(&log[21..]);
            log[17..21].copy_from_slice(&checksum.to_be_bytes());

            if let Ok((offsets, next)) = read_record_batches(&log, &[], 3..25) {
                prop_assert!(offsets.is_sorted() && offsets.iter().all(|offset| (3..next).contains(offset)));
                prop_assert!((3..=25).contains(&next));
            }
        }
    }
}
